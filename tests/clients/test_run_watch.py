"""When a busy client takes its run for gone, and how its app is ended then."""

import math
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from flwr_gossip.clients.lease import run_watch, serving
from flwr_gossip.clients.lease.run_watch import RunGone, RunWatch, interrupting
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from support.apps import initial, over_grpc, peers, quadratic_app
from support.patience import wait_until

NEVER = math.inf


@pytest.mark.parametrize(
    ("told_at", "hung_up_at", "rounds_end_at", "gone_at"),
    [
        pytest.param(NEVER, NEVER, [], None, id="a long update in a live run or an outage"),
        pytest.param(100, NEVER, [], 102, id="an abort in a long update"),
        pytest.param(100, NEVER, range(1000), 102, id="an abort in quick rounds"),
        pytest.param(NEVER, 100, range(50), 120, id="a crash after a hang"),
        pytest.param(NEVER, 100, range(200), 219, id="a hang after a crash"),
        pytest.param(NEVER, 100, range(1000), None, id="a crash in quick rounds"),
        pytest.param(NEVER, 100, range(60, 1000, 60), None, id="a crash in slow rounds"),
        pytest.param(NEVER, 100, [60, 120], 240, id="a hang in slow rounds"),
        pytest.param(NEVER, 600, range(500, 520), 620, id="a long pause is forgotten"),
    ],
)
def test_the_time_at_which_a_run_is_gone(monkeypatch, told_at, hung_up_at, rounds_end_at, gone_at):
    now = 0
    monkeypatch.setattr(run_watch, "time", SimpleNamespace(monotonic=lambda: now))
    inbox = SimpleNamespace(ended_at=told_at, deserted_s=0)
    watch, verdicts = RunWatch(inbox, 20), []
    with watch.working():
        for now in range(1000):
            inbox.deserted_s = max(0, now - hung_up_at)
            if now in rounds_end_at:
                watch.count_round()
            if watch.why_gone():
                verdicts.append(now)
    assert verdicts == list(range(gone_at or 1000, 1000))


@pytest.mark.parametrize(("stalled_s", "is_gone"), [(1799, False), (1800, True)])
def test_a_new_lease_knows_that_rounds_are_long(monkeypatch, stalled_s, is_gone):
    now = 0
    monkeypatch.setattr(run_watch, "time", SimpleNamespace(monotonic=lambda: now))
    watch = RunWatch(SimpleNamespace(ended_at=NEVER, deserted_s=stalled_s), 20, round_s=900)
    with watch.working():
        now = stalled_s
        assert bool(watch.why_gone()) == is_gone


@pytest.mark.slow
def test_the_server_app_tells_new_leases_the_time_of_a_round(monkeypatch):
    def watch(inbox, patience_s, round_s):
        told.append(round_s)
        return RunWatch(inbox, patience_s, round_s)

    told = []
    monkeypatch.setattr(serving, "RunWatch", watch)
    with peers(2) as hosts, InProcessGrid(quadratic_app(), 2, **over_grpc(hosts)) as grid:
        Gossip(rounds_per_message=1, fraction_evaluate=0.0).start(grid, initial(), 3)
    assert told[0] == 0 < told[-1]


def test_a_client_between_two_messages_is_left_to_end_its_lease():
    assert not RunWatch(SimpleNamespace(ended_at=-NEVER, deserted_s=NEVER), 20).why_gone()


@pytest.fixture
def gone_run(monkeypatch):
    """Let this process seem to be a SuperNode's; return an event that ends the run."""
    is_gone = threading.Event()
    monkeypatch.setattr(run_watch, "is_under_supernode", lambda: True)
    monkeypatch.setattr(run_watch, "INTERRUPT_S", 0.0)
    monkeypatch.setattr(run_watch, "_POLL_S", 0.01)
    monkeypatch.setattr(run_watch, "KILL_S", 120.0)
    monkeypatch.setattr(
        run_watch, "process_tree", lambda pid: []
    )  # spare the tests' other children
    return SimpleNamespace(end=is_gone.set, why_gone=lambda: "over" * is_gone.is_set())


def test_an_app_that_hangs_is_interrupted_although_it_catches_errors(gone_run, caplog):
    with pytest.raises(RunGone, match="over"), interrupting(gone_run), suppress(Exception):
        gone_run.end()
        threading.Event().wait(120)
    assert "still busy in a run that is gone" in caplog.text


def test_an_app_in_a_live_run_is_not_interrupted_by_a_stray_signal(gone_run, caplog):
    with interrupting(gone_run):
        signal.raise_signal(signal.SIGURG)
    assert "still busy" not in caplog.text


STUBBORN_APP = """
import subprocess, time, types
from flwr_gossip.clients.lease import run_watch

run_watch.is_under_supernode, run_watch.INTERRUPT_S, run_watch.KILL_S = lambda: True, 0, 0.2
command = ["sh", "-c", "sleep 600 & echo $!; wait"]
child = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
print(child.pid, child.stdout.readline(), flush=True)
is_ready = False
with run_watch.interrupting(types.SimpleNamespace(why_gone=lambda: "over" * is_ready)):
    for _ in range(2):
        try:
            is_ready = True
            time.sleep(60)
        except BaseException:
            pass
"""


@pytest.mark.slow
@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="needs /proc")
def test_an_app_that_ignores_the_interruption_ends_with_its_descendants():
    def is_alive(pid):
        with suppress(OSError):
            return bool(Path("/proc", pid, "cmdline").read_bytes())
        return False

    app = subprocess.run(
        [sys.executable, "-c", STUBBORN_APP], capture_output=True, text=True, timeout=200
    )
    assert app.returncode == 1 and "ignores the interruption" in app.stderr
    child, grandchild = app.stdout.split()
    wait_until(lambda: not (is_alive(child) or is_alive(grandchild)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{"topology": "ring"}, {"topology": "complete"}, {"topology": "complete", "secure": True}],
    ids=str,
)
@pytest.mark.usefixtures("small_parts")
def test_healthy_sites_stop_waiting_for_a_hanging_one(monkeypatch, options):
    hangs, is_released, opened = threading.Event(), threading.Event(), []
    invite = OrderConnections.invite

    def noting(self, *arguments):
        opened.append(self)
        return invite(self, *arguments)

    def before_train(node, round):
        if (node, round) == (1, 3):
            hangs.set()
            is_released.wait(200)

    monkeypatch.setattr(OrderConnections, "invite", noting)
    earlier = set(serving._in_work)
    app = quadratic_app(before_train=before_train)
    strategy = Gossip(fraction_evaluate=0.0, **options)
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(own_key=True)) for _ in range(4)]
        grid = stack.enter_context(InProcessGrid(app, 4, **over_grpc(hosts)))
        pool = stack.enter_context(ThreadPoolExecutor(1))
        run = pool.submit(strategy.start, grid, initial("float64"), 20)
        try:
            wait_until(lambda: hangs.is_set() or (run.done() and run.result()))
            opened[0].close()  # as an abort does
            wait_until(lambda: len(serving._in_work.keys() - earlier) == 1)
        finally:
            is_released.set()
