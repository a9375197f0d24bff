"""Measures the CPU time of each test. No test fails for it.

``pytest --cpu-times=FILE`` appends to the file, and ``python tests/plugins/cpu_times.py FILE``
prints the sums by folder, and the most expensive cases. A shared fixture counts for the first test
that uses it. Other processes are sampled, only on Linux, which misses the last moments of each.
"""

import json
import os
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread

import pytest

SAMPLE_S = 0.25
NUM_CASES = 20
TEST_VARIABLE = "CPU_TIME_OF"


def pytest_addoption(parser):
    parser.addoption("--cpu-times", metavar="FILE", help="append each test's CPU time to FILE")


def pytest_configure(config):
    file = config.getoption("cpu_times")
    if file:
        config.pluginmanager.register(Stopwatch())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(Recorder(Path(file).resolve()))


class Stopwatch:
    """Adds the seconds of the test's own process to each report, and marks its children."""

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item):
        os.environ[TEST_VARIABLE] = short_name(item.nodeid)
        self.before = time.process_time()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.cpu_s = time.process_time() - self.before
        return report


class Recorder:
    """Writes the file. It samples ``/proc``, since nobody waits for most of Flower's processes."""

    def __init__(self, file):
        self.file = file
        self.own_s, self.sampled_s = Counter(), Counter()
        self.ended = Event()
        self.sampler = Thread(target=self.sample, daemon=True)
        self.sampler.start()

    def sample(self):
        earlier = process_ids()
        known = {}  # process id -> its test, and its seconds so far
        while not self.ended.wait(SAMPLE_S):
            living = {}
            for pid, parent, seconds in processes(process_ids() - earlier):
                test, before = known.get(pid, ("", 0.0))
                if seconds > before:
                    # Ray's workers overwrite their environment with their title.
                    test = test or started_by(pid) or known.get(parent, ("", 0.0))[0]
                    self.sampled_s[test] += seconds - before
                living[pid] = test, seconds
            known = living

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            self.own_s[short_name(report.nodeid)] += report.cpu_s

    def pytest_sessionfinish(self):
        self.ended.set()
        self.sampler.join()
        with self.file.open("a") as file:
            for test, own_s in self.own_s.items():
                print(json.dumps([test, round(own_s + self.sampled_s[test], 3)]), file=file)


def short_name(nodeid):
    """Return a test's name without xdist's group, and short enough for a variable."""
    name, at, group = nodeid.rpartition("@")
    return (name if at and "]" not in group else nodeid)[:300]


def process_ids():
    names = os.listdir("/proc") if os.path.isdir("/proc") else []
    return {int(name) for name in names if name.isdigit()}


def processes(pids):
    """Yield the id, the parent's id and the CPU seconds of each process."""
    for pid in pids:
        with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:  # it may have ended
            fields = file.read().rpartition(b")")[2].split()
            ticks = int(fields[11]) + int(fields[12])
            yield pid, int(fields[1]), ticks / os.sysconf("SC_CLK_TCK")


def started_by(pid):
    """Return the test that has started a process, or ""."""
    with suppress(OSError):  # it has ended, or is another user's
        for pair in Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0"):
            name, _, value = pair.partition("=")
            if name == TEST_VARIABLE:
                return value
    return ""


def summary(file):
    """Return the tables for a file. The runs of a case with several releases of Flower add up."""
    cases, folders = Counter(), Counter()
    for test, seconds in map(json.loads, file.read_text().splitlines()):
        cases[test] += seconds
        folders[os.path.dirname(test.partition("::")[0])] += seconds
    lines = [f"CPU seconds by test folder, {cases.total():.0f} in all:"]
    lines += [f"{seconds:7.1f}  {folder}" for folder, seconds in folders.most_common()]
    lines += ["", "The most expensive cases:"]
    lines += [f"{seconds:7.1f}  {test}" for test, seconds in cases.most_common(NUM_CASES)]
    return "\n".join(lines)


if __name__ == "__main__":
    print(summary(Path(sys.argv[1])))
