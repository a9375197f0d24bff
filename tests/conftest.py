"""Settings of all tests: selection, order, shared fixtures, and a place for run folders."""

from __future__ import annotations

import ast
import gc
import logging
import os
import re
import sys
import threading
import time
from collections.abc import Generator, Iterator
from contextlib import closing
from dataclasses import replace
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import settings

from flwr_gossip.server_free.support.offline_ray import offline_ray_variables
from running_clock import RunningClock

pytest_plugins = ["plugins.cpu_times", "plugins.deadline", "plugins.hangs"]
collect_ignore = ["stress"]  # scripts, and links to the folders that they import

settings.register_profile("tests", deadline=None, max_examples=50)  # a busy machine may be slow
settings.load_profile("tests")

TESTS = Path(__file__).parent
HAS_PARSER_BUG = sys.version_info < (3, 11, 8) or (3, 12) <= sys.version_info < (3, 12, 2)


def pytest_configure(config: pytest.Config) -> None:
    gc.set_threshold(20_000)  # with the default, collections take a twentieth of the time
    # Ray lowers the priority of its workers, so beside other tests they would hardly run.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    # For sitecustomize.py, which lets Flower's programs start faster.
    paths = [str(TESTS / "startup"), os.environ.get("PYTHONPATH")]
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    os.environ.update(offline_ray_variables())
    # Some tests fork, or call ray.init, while threads of others use gRPC, whose fork handlers then
    # crash some children. It reads the variable once, so subprocesses keep the default.
    with patch.dict(os.environ, GRPC_ENABLE_FORK_SUPPORT="0", GRPC_VERBOSITY="error"):
        import_module("grpc").insecure_channel("127.0.0.1:1").close()
    if len(os.environ.get("TMPDIR", "")) > 20:  # as on macOS; a socket's path has 103 bytes at most
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", "/tmp")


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
        # Each grid asks whether anything is frozen. The answer stays the same, but Python would
        # count a million objects for it.
        gc.get_freeze_count = cache(gc.get_freeze_count)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep ``make test`` from importing files that are slow as a whole; they may need torch."""
    if config.getoption("markexpr") != "not slow" or not collection_path.match("test_*.py"):
        return None
    marks = re.search(r"(?ms)^pytestmark = .*?\n\n", collection_path.read_text())
    return True if marks and "pytest.mark.slow" in marks[0] else None


@pytest.hookimpl(tryfirst=True)  # before xdist reads the marks
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start the deployments first, or they would run alone at the end; group tests by file."""
    items.sort(key=lambda item: item.path.parent.name != "integration")
    for item in items:
        # A group runs in one worker, so its fixtures are set up once.
        if not item.get_closest_marker("xdist_group"):
            item.add_marker(pytest.mark.xdist_group(item.nodeid.split("::")[0]))


@pytest.fixture
def hosts(request: pytest.FixtureRequest) -> Iterator[list[Any]]:
    """Run a real peer for each of the file's ``NODES``."""
    from support.apps import peers

    with peers(request.module.NODES) as started:
        yield started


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
    """Let time pass only while the event loop has nothing to do, and no other thread is behind.

    The loop's thread makes both ends of the TLS handshakes of all sites and the relay. On a busy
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
def initial_from_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the server send each initial model, so that the clients' bytes are those of rounds."""
    monkeypatch.setattr("flwr_gossip.strategies.planning.initial_model.MIN_PASSED_BYTES", 10**12)


@pytest.fixture
def patient_fetches() -> Iterator[None]:
    """Apply a short ``peer_timeout`` only to connections that fail; a slow peer gets a minute."""
    from support.patience import patient_with

    with patient_with(lambda fetch: not fetch._last_error):
        yield


@pytest.fixture
def impatient_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let Flower's messages take over soon from a lease that the ServerApp cannot call."""
    from flwr_gossip.server_free.peers.orders.inbox import OrderInbox

    # Not Terms.call_s, after which the ServerApp also takes a working line for silent.
    wait_for_call = OrderInbox.wait_for_call
    monkeypatch.setattr(OrderInbox, "wait_for_call", lambda desk, _: wait_for_call(desk, 0.3))


@pytest.fixture
def early_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let few nodes average in parts from about 50 kB on, which keeps the tests' models small."""
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_SAVED_BYTES", 1 << 15)


@pytest.fixture
def wide_model(no_small_arrays: None) -> Iterator[None]:
    """Let ``quadratic_app`` train a model that "bf16" and "fp16" round."""
    with import_module("support.apps").wide_matrix():
        yield


@pytest.fixture
def no_small_arrays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let codecs round even a tiny model, and its smallest arrays."""
    from flwr_gossip.server_free.arrays.roles import small_size

    monkeypatch.setattr(small_size, "__defaults__", (0, 0.0))


@pytest.fixture
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let groups average even a tiny model in parts."""
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_PART_BYTES", 1)
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_SAVED_BYTES", 0)


@pytest.fixture
def small_cells(small_parts: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Cut a model into three parts. More than three nodes then average in several levels."""
    from flwr_gossip.server_free.arrays import trees

    monkeypatch.setattr(trees, "MAX_SUBGROUP_SIZE", 3)
    trees.tree.cache_clear()
    yield
    trees.tree.cache_clear()


@pytest.fixture
def runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the default parent of this test's run folders."""
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    return tmp_path / "runs"


@pytest.fixture
def small_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep ``convert`` from packing this package; test_dependency.py does that."""
    from flwr_gossip.tools.convert.packaging import dependency

    monkeypatch.setattr(dependency, "_public_url", lambda: "")
    monkeypatch.setattr(dependency, "_setup_script", lambda: "# a copy\n")


@pytest.fixture
def no_charts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave the charts out of a report, since they take most of its time."""
    page = import_module("flwr_gossip.tools.report.page")
    monkeypatch.setattr(page, "draw", lambda *arguments: None)
    monkeypatch.setattr(page, "as_svg", lambda figure, salt: "")


@pytest.fixture
def whole_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ask absent nodes only between two segments, so that no round depends on timing."""
    watch = "flwr_gossip.strategies.nodes.arrivals.Arrivals.watch"
    monkeypatch.setattr(watch, lambda arrivals: arrivals.invite_if_due())


@pytest.fixture
def equal_lines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the times of transfers from moving the work of exact averages.

    Under load, a busy node would count as one with a slow line, and send and receive other bytes.
    """
    from flwr_gossip.strategies.nodes.link_speeds import LinkSpeeds

    speeds = LinkSpeeds.speeds
    monkeypatch.setattr(LinkSpeeds, "speeds", lambda lines: speeds(replace(lines, _rates={})))


@pytest.fixture
def only_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Time a planned run like a vectorized one: without orders, first model and final mean."""
    from flwr_gossip.server_free.simulation.network.app_timeline import AppTimeline, Network

    monkeypatch.setattr(Network, "server_latency", lambda _, nodes, round: 0.0 * nodes)
    monkeypatch.setattr(AppTimeline, "_send_initial", lambda *_: None)
    monkeypatch.setattr(AppTimeline, "way_back", lambda *_: (0.0, 0, 0))


@pytest.fixture(scope="module")
def offline_convert() -> Iterator[None]:
    """Keep ``convert`` from asking a package index, and from zipping this package for each call."""
    from flwr_gossip.tools.convert.packaging import dependency, origin, resolution

    unknown = resolution.Resolution(None, "this test has no package index.")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(resolution, "resolve", lambda text, with_us=True: unknown)
        patch.setattr(origin, "remote_url", lambda: "")  # it depends on the checkout
        patch.setattr(dependency, "_archive", cache(dependency._archive))
        yield


@pytest.fixture(autouse=True)
def _same_log_level() -> Iterator[None]:
    """Restore the level of Flower's logger, which ``flwr-gossip simulate --quiet`` changes."""
    logger = logging.getLogger("flwr")
    before = logger.level
    yield
    logger.setLevel(before)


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


@pytest.fixture(autouse=HAS_PARSER_BUG, scope="session")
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
