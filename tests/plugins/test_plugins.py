"""The suite's own plugins, each with a small suite in another process."""

import json
import os
import subprocess
import sys

import pytest

from plugins.cpu_times import summary
from support.source_tree import ROOT

HANGING = """
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

def stuck_client():
    Event().wait()

@pytest.fixture
def pool():
    with ThreadPoolExecutor() as pool:
        pool.submit(stuck_client)
        yield

# With func_only, the short limits start late, so that a busy machine gets as far as the hang.
@pytest.mark.timeout(10, func_only=True)
@pytest.mark.xdist_group("a")
def test_cleanup_hangs():
    with ThreadPoolExecutor() as pool:
        pool.submit(stuck_client).result()

@pytest.mark.timeout(10, func_only=True)
@pytest.mark.xdist_group("b")
def test_teardown_hangs(pool):
    pytest.fail("which cancels pytest's timers")

@pytest.mark.parametrize("n", [pytest.param(g, marks=pytest.mark.xdist_group(g)) for g in "aabb"])
def test_later(n):
    pass
"""

WORKING = """
import subprocess, sys

WORK = "import time\\nend = time.process_time() + 0.3\\nwhile time.process_time() < end: pass"

def test_itself():
    exec(WORK)

def test_orphan(request):
    from plugins.cpu_times import Recorder
    import time

    plugins = request.config.pluginmanager.get_plugins()
    (recorder,) = (plugin for plugin in plugins if isinstance(plugin, Recorder))
    program = f"import os\\nif os.fork(): exit()\\n{WORK}\\nos.read(0, 1)"
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE):
        while recorder.sampled_s[request.node.nodeid] < 0.25:
            time.sleep(0.05)
"""


def run_suite(folder, source, *options):
    (folder / "test_it.py").write_text(source)
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", *options]
    return subprocess.run(
        command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=250
    )


@pytest.mark.slow
def test_a_hang_ends_with_its_stack_and_the_other_tests_go_on(tmp_path):
    plugins = ["-pxdist.plugin", "-ppytest_timeout", "-pplugins.hangs"]
    done = run_suite(tmp_path, HANGING, *plugins, "-n2", "--dist=loadgroup")
    assert done.returncode == 1
    assert done.stderr.count("in stuck_client") == 2
    for name in ("cleanup", "teardown"):
        assert f"crashed while running 'test_it.py::test_{name}_hangs" in done.stdout
    assert "4 passed" in done.stdout


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_the_cpu_time_of_a_test_includes_the_processes_that_it_starts(tmp_path):
    done = run_suite(tmp_path, WORKING, "-pplugins.cpu_times", "--cpu-times=times")
    assert done.returncode == 0, done.stdout
    times = dict(map(json.loads, (tmp_path / "times").read_text().splitlines()))
    assert len(times) == 2 and min(times.values()) >= 0.25


@pytest.mark.slow
def test_after_the_deadline_tests_are_skipped_and_counted(tmp_path):
    source = "import os\ndef test_a(): os.environ['TESTS_DEADLINE'] = '0'\ndef test_b(): assert 0"
    done = run_suite(tmp_path, source, "-pplugins.deadline")
    assert "1 passed, 1 skipped" in done.stdout
    assert "SKIPPED for lack of time: 1 tests" in done.stdout


def test_the_summary_has_all_folders_and_the_twenty_most_expensive_cases(tmp_path):
    rows = [[f"tests/a/test_x.py::test[{n}/2]", n] for n in range(25)]
    rows += 2 * [["tests/test_y.py::test", 20]]
    (tmp_path / "times").write_text("\n".join(map(json.dumps, rows)))
    folders, cases = (part.splitlines()[1:] for part in summary(tmp_path / "times").split("\n\n"))
    assert folders == ["  300.0  tests/a", "   40.0  tests"]
    assert [float(line.split()[0]) for line in cases] == [40, *range(24, 5, -1)]
