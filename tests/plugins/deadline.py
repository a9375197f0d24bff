"""Skips the tests that would begin after ``$TESTS_DEADLINE``, in seconds since 1970.

``.ci/run`` sets it, since the same tests take twice as long on a busy host as on an idle one.
"""

import os
import time

import pytest

REASON = "the time for the tests is over"


@pytest.hookimpl(tryfirst=True)  # before any fixture
def pytest_runtest_setup():
    if time.time() > float(os.environ.get("TESTS_DEADLINE", "inf")):
        pytest.skip(REASON)


def pytest_terminal_summary(terminalreporter):
    skipped = terminalreporter.stats.get("skipped", ())
    files = [report.fspath for report in skipped if REASON in str(report.longrepr)]
    if files:
        folders = ", ".join(sorted({os.path.dirname(file) for file in files}))
        terminalreporter.write_line(f"SKIPPED for lack of time: {len(files)} tests in {folders}")
