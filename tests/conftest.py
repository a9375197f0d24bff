"""Settings of all tests: selection, order, shared fixtures, and a place for run folders."""

from __future__ import annotations

import ast
import gc
import logging
import os
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import typer.testing
from hypothesis import settings

from flwr_gossip.server_free.support.offline_ray import offline_ray_variables
from running_clock import RunningClock

settings.register_profile("tests", deadline=None, max_examples=50)  # a busy machine may be slow
settings.load_profile("tests")

TESTS = Path(__file__).parent
LONGEST_FIRST = (
    "integration/test_small_deployment.py",
    "integration/test_secure_deployment.py",
    "integration/test_deployment.py",
    "integration/test_simulation.py",
    "integration/test_faults.py",
    "integration/test_machines.py",
    "integration/test_formulas.py",
    "integration/test_closed_sites.py",
    "strategies/control/test_outages.py",
    "integration/test_old_projects.py",
    "integration/test_own_rules_deployed.py",
    "integration/test_sharded.py",
    "integration/test_dependencies.py",
    "benchmarks/test_hostile.py",
    "compatibility/test_stored_data.py",
    "compatibility/test_failed_resumes.py",
    "test_awkward_federations.py",
    "examples/test_hospitals.py",
    "strategies/bridge/test_kept_strategies.py",
    "test_packaging.py",
    "addons/resume/test_resume.py",
    "strategies/test_saved_models.py",
    "strategies/test_over_grpc.py",
    "tools/rehearsal/test_rehearsal.py",
    "server_free/peers/test_peer_clients.py",
    "server_free/peers/test_grpc.py",
    "test_options.py",
    "test_imports.py",
    "test_docs.py",
    "test_readme.py",
)
"""The slowest files. If they started last, they would run alone at the end."""

LANES = {
    **dict.fromkeys(
        [
            "test_secure_deployment",
            "test_machines",
            "test_commands",
            "test_formulas",
            "test_dependencies",
            "test_unattended",
            "test_old_projects",
            "test_own_rules_deployed",
        ],
        "supernodes",
    ),
    **dict.fromkeys(["test_deployment", "test_sharded"], "simulation"),
}
"""Files whose integration tests run one after another. The servers of Flower and Ray poll all the
time, so if many of them slow each other down, they also use more processor time."""

EVERY_CASE = (
    "compatibility/test_old_programs.py",
    "compatibility/test_old_results.py",
    "compatibility/test_stored_data.py",
    "integration/",
    "strategies/test_average_every.py",
    "strategies/test_own_rounds.py",
    "strategies/test_own_rules.py",
    "test_awkward_federations.py",
    "test_docs.py",
    "test_readme.py",
)
"""What ``--brief`` does not shorten: the promises to users, and cases that share a deployment."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--quick",
        action="store_true",
        help="leave out the slow tests, unless tests are selected by path, -k, -m or --lf",
    )
    parser.addoption(
        "--brief",
        action="store_true",
        help="leave out the slow cases of a test but its first one, except in EVERY_CASE",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "slow_but_first: all cases but the first one are slow")
    gc.set_threshold(20_000)  # with the default, collections take a twentieth of the time
    # Ray lowers the priority of its workers, so beside other tests they would hardly run.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    # For sitecustomize.py, which lets Flower's programs start faster.
    paths = [str(TESTS / "startup"), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    os.environ.update(offline_ray_variables())


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the imported modules out of the garbage collector.

    Otherwise it searches them many times during their import, and whenever an ``InProcessGrid``
    opens, which takes longer than most of the runs in the tests.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()
        # Each grid asks whether anything is frozen, and Python would count a million objects.
        gc.get_freeze_count = cache(gc.get_freeze_count)


def is_in_brief(item, first_case):
    name = item.path.relative_to(TESTS).as_posix()
    return item is first_case or name.startswith(EVERY_CASE)


def deselect(config, items, is_left_out):
    """Remove the slow tests for which ``is_left_out`` is true."""
    gone = {item for item in items if item.get_closest_marker("slow") and is_left_out(item)}
    config.hook.pytest_deselected(items=list(gone))
    items[:] = [item for item in items if item not in gone]


@pytest.hookimpl(tryfirst=True)  # before -m and xdist read the marks
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply ``--quick``, move the longest files to the front, and group tests for the workers."""
    first: dict[object, pytest.Item] = {}
    for item in items:
        is_first = first.setdefault(item.function, item) is item
        if item.get_closest_marker("slow_but_first") and not is_first:
            item.add_marker(pytest.mark.slow)
    by_path = config.args_source is config.ArgsSource.ARGS
    by_option = any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf"))
    if config.getoption("quick") and not (by_path or by_option):
        deselect(config, items, lambda item: True)
    if config.getoption("brief"):
        deselect(config, items, lambda item: not is_in_brief(item, first[item.function]))
    rank = {TESTS / name: place for place, name in enumerate(LONGEST_FIRST)}
    items.sort(key=lambda item: rank.get(item.path, len(rank)))
    for item in items:
        # A group runs in one worker, so its fixtures are set up once.
        group = item.nodeid.split("::")[0]
        if "simulation" in item.fixturenames:
            group = "simulation"
        elif item.get_closest_marker("integration"):
            group = LANES.get(item.path.stem, group)
        item.add_marker(pytest.mark.xdist_group(group))


@pytest.fixture
def running_clock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningClock]:
    """Let time pass only while this process runs; see :mod:`running_clock`."""
    file = tmp_path_factory.mktemp("clock") / "tick"
    with closing(RunningClock(file)) as clock, pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "monotonic", clock)
        patch.setenv(f"RUNNING_CLOCK_OF_{os.getpid()}", str(file))  # for sitecustomize.py
        yield clock


@pytest.fixture
def idle_clock(running_clock: RunningClock) -> Iterator[None]:
    """Let time pass only while the event loop has nothing to do.

    This one thread makes both ends of the TLS handshakes of all sites and the relay. On a busy
    machine that takes seconds, in which the sites would count each other as silent.
    """
    from flwr_gossip.server_free.peers.event_loop import LoopThread

    async def thread_id() -> int:
        return threading.get_ident()

    loop = LoopThread.acquire()
    running_clock.stand_still_for(loop.run(thread_id()))
    yield
    loop.release()


@pytest.fixture
def patient_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give peers a minute to answer a probe, since ``running_clock`` does not affect this limit."""
    for name in ("node_peers.PROBE_S", "probe.DIAGNOSE_S"):
        monkeypatch.setattr(f"flwr_gossip.server_free.peers.client.{name}", 60.0)


@pytest.fixture
def impatient_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let Flower's messages take over soon from a lease that the ServerApp cannot call."""
    from flwr_gossip.server_free.peers.orders.desk import Desk

    # Not Terms.call_s, after which the ServerApp also takes a working line for silent.
    wait_for_call = Desk.wait_for_call
    monkeypatch.setattr(Desk, "wait_for_call", lambda desk, _: wait_for_call(desk, 0.3))


@pytest.fixture
def early_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let few nodes average in parts from about 50 kB on, which keeps the tests' models small."""
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_SAVED_BYTES", 1 << 15)


@pytest.fixture
def no_charts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the charts out of a report, since they take most of its time."""
    page = import_module("flwr_gossip.tools.report.page")
    monkeypatch.setattr(page, "draw", lambda *arguments: None)
    monkeypatch.setattr(page, "as_svg", lambda figure, salt: "")


@pytest.fixture
def whole_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let members change only at a segment's planned end, so that no round depends on timing."""
    has_changes = "flwr_gossip.strategies.nodes.arrivals.Arrivals.has_changes"
    monkeypatch.setattr(has_changes, lambda arrivals: arrivals.look())


@pytest.fixture(scope="session", autouse=True)
def _equal_lines() -> Iterator[Callable[..., Any]]:
    """Keep the times of transfers from moving the work of exact averages; yield the real method.

    Under load, a busy node would count as one with a slow line, and send and receive other bytes.
    """
    from flwr_gossip.strategies.nodes.line_speeds import LineSpeeds

    speeds = LineSpeeds.speeds
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(LineSpeeds, "speeds", lambda lines: speeds(replace(lines, _rates={})))
        yield speeds


@pytest.fixture
def measured_lines(_equal_lines: Callable[..., Any], monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the work of exact averages follow the times of transfers, as it does for users."""
    monkeypatch.setattr("flwr_gossip.strategies.nodes.line_speeds.LineSpeeds.speeds", _equal_lines)


@pytest.fixture(autouse=True)
def _same_log_level() -> Iterator[None]:
    """Restore the level of Flower's logger, which ``flwr-gossip simulate --quiet`` changes."""
    logger = logging.getLogger("flwr")
    before = logger.level
    yield
    logger.setLevel(before)


@pytest.fixture(scope="session", autouse=True)
def _no_package_index() -> Iterator[None]:
    """Keep ``convert`` from asking a package index; test_resolution.py has one of its own."""
    from flwr_gossip.tools.convert.packaging import resolution

    unknown = resolution.Resolution(None, "this test has no package index.")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolution, "resolve", lambda text, with_us=True: unknown)
        yield


@pytest.fixture(scope="session", autouse=True)
def _package_zipped_once() -> Iterator[None]:
    """Let all calls of ``convert`` share the copy of this package, which costs most of a call."""
    from flwr_gossip.tools.convert.packaging import dependency

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependency, "_archive", cache(dependency._archive))
        yield


@pytest.fixture(scope="session", autouse=True)
def _commands_built_once() -> Iterator[None]:
    """Let all calls of ``CliRunner`` share the parser, which takes longer than most commands."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.testing, "_get_command", cache(typer.main.get_command))
        yield


@pytest.fixture(scope="session", autouse=True)
def _runs_thrown_away(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Write all run folders to a temporary folder, also those of processes that tests start."""
    folder = tmp_path_factory.mktemp("runs")
    before = os.environ.get("FLWR_GOSSIP_RUNS")
    os.environ["FLWR_GOSSIP_RUNS"] = str(folder)
    yield folder
    if before is None:
        del os.environ["FLWR_GOSSIP_RUNS"]
    else:
        os.environ["FLWR_GOSSIP_RUNS"] = before


@pytest.fixture(scope="session", autouse=True)
def _home_thrown_away(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep the keys and the final models of peers out of the user's own folder."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FLWR_HOME", str(tmp_path_factory.mktemp("flwr")))
        yield


@pytest.fixture(autouse=True, scope="session")
def _thread_safe_parser() -> Iterator[None]:
    """Let one thread at a time call ``ast.parse``, which numpy uses to read Flower's arrays.

    In early releases of CPython 3.11 and 3.12, concurrent calls can raise a ``SystemError``
    (python/cpython#106905). Many tests run clients in threads, where a deployment has processes.
    """
    lock, parse = threading.RLock(), ast.parse

    def locked(*args: Any, **kwargs: Any) -> Any:
        with lock:
            return parse(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ast, "parse", locked)
        yield
