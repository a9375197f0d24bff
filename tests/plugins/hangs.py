"""Ends a test that hangs with the stacks of all threads, and lets the other tests go on.

pytest-timeout raises an exception in the test, so that it stops the programs that it has started.
That is not enough if its cleanup waits for the thread that hangs. So the whole process ends a
little later, and xdist starts another worker. ``timeout_method = "thread"`` would end it without
any cleanup, and xdist discards the stacks that this method prints.
"""

import faulthandler
import os

import pytest
from pytest_timeout import is_debugging
from xdist.scheduler import LoadGroupScheduling

CLEANUP_SHARE = 0.2
"""The time for the cleanup after a timeout, as a share of the timeout."""

_STDERR = pytest.StashKey[int]()
_LIMIT_S = pytest.StashKey[float]()


def pytest_configure(config):
    config.stash[_STDERR] = os.dup(2)  # during a test, pytest captures the original
    config.add_cleanup(lambda: os.close(config.stash[_STDERR]))


def pytest_timeout_set_timer(item, settings):
    item.stash[_LIMIT_S] = (1 + CLEANUP_SHARE) * settings.timeout
    _start_watchdog(item)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    _start_watchdog(item)  # pytest cancels all timers when a test fails
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


def _start_watchdog(item):
    if _LIMIT_S in item.stash and not is_debugging():
        stderr = item.config.stash[_STDERR]
        faulthandler.dump_traceback_later(item.stash[_LIMIT_S], file=stderr, exit=True)


class _WithoutRetries(LoadGroupScheduling):
    """xdist would give the test that ended a worker to the next one, until it gives up the run."""

    def remove_node(self, node):
        for group in self.assigned_work[node].values():
            for test, is_done in group.items():
                if not is_done:
                    group[test] = True
                    super().remove_node(node)
                    return test  # which xdist reports as failed
        return super().remove_node(node)


def pytest_xdist_make_scheduler(config, log):
    return _WithoutRetries(config, log) if config.getvalue("dist") == "loadgroup" else None
