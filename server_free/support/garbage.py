"""Runs Python's garbage collector after calls of the user's functions, within a time budget.

Such functions may leave models in reference cycles, as with Opacus. Flower frees them by ending the
process after each message, but our clients stay loaded. Python's collector counts objects, not
bytes, so it lets many models pile up, also on a GPU.

Collections take about 1% of the functions' time, or up to 10% if these take more than 50 ms and
leave such cycles. Large libraries are best imported at the top of the app's file. If a function
imports them during the run, each collection has to search them too, so collections are rarer and
more old models remain.

If a local update takes less than a second, a few old models may remain. Beginning it with
``gc.collect()`` prevents that.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter, thread_time

_FROZEN_BY_PYTHON = 2000
"""A higher freeze count means that other code has called ``gc.freeze``.

Python 3.12 counts its few hundred immortal objects as frozen. A call of ``gc.freeze`` freezes about
5,000 even before the first import.
"""

_LONG_CALL_S = 0.05
_SHARE = 0.01
_EAGER_SHARE = 0.1
_EAGER_TRIES = 3
_MANY_MODULES = 100

_num_modules: list[int] = []  # the size of sys.modules at each of our freezes still in effect


@contextmanager
def frozen_imports() -> Iterator[None]:
    """Apply ``gc.freeze`` in the block, so that collections skip existing objects, mostly modules.

    Enter it before the user's functions run, since a frozen cycle is not freed.
    """
    if gc.get_freeze_count() > _FROZEN_BY_PYTHON:  # other code manages the freeze
        yield
        return
    _freeze()
    try:
        yield
    finally:
        _num_modules.clear()
        gc.unfreeze()


def freeze_new_imports() -> None:
    """Extend the freeze of :func:`frozen_imports` if large libraries were imported since.

    A freeze also pins the models that are in use, so it must not happen for each simulated node.
    """
    if _num_modules and len(sys.modules) > _num_modules[-1] + _MANY_MODULES:
        _freeze()


def _freeze() -> None:
    _num_modules.append(len(sys.modules))
    gc.collect()
    gc.freeze()


class Collector:
    """Spends a share of the time of the user's calls on full collections.

    Each call earns credit, and each collection costs its CPU time. Long calls earn the larger
    share, until several collections in a row have found nothing. There is no lock: a race between
    threads only shifts a collection.
    """

    def __init__(self) -> None:
        self._credit_s = -0.01  # a few short calls need no collection, whose cost is unknown yet
        self._cost_s = 0.0  # of the latest collection
        self._num_fruitless = 0
        self._counted_until = 0.0

    @contextmanager
    def after_call(self) -> Iterator[None]:
        """Collect after the block, which calls the user's code, if the budget allows it."""
        started_at = perf_counter()
        try:
            yield
        finally:
            self._collect(started_at, perf_counter())

    def _collect(self, started_at: float, ended_at: float) -> None:
        share, is_long = _SHARE, ended_at - started_at >= _LONG_CALL_S
        if is_long:
            gc.collect(1)  # this is cheap, and young garbage is no reason for full collections
            if self._num_fruitless < _EAGER_TRIES:
                share = _EAGER_SHARE
        # A collection stops all threads, so calls that overlap count once.
        self._credit_s += share * (ended_at - max(started_at, self._counted_until))
        self._counted_until = ended_at
        # A short call must earn the cost in advance, or each evaluation would repeat the collection
        # that followed its training.
        if self._credit_s > (0 if is_long else self._cost_s):
            cpu_s = thread_time()
            self._num_fruitless = 0 if gc.collect() else self._num_fruitless + 1
            self._cost_s = thread_time() - cpu_s
            # Drop leftover credit, or short calls would spend what a long call has earned.
            self._credit_s = min(0.0, self._credit_s - self._cost_s)


collector = Collector()
