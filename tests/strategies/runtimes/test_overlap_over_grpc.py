"""With real peers, the models of ``overlap`` travel while the train function runs."""

from __future__ import annotations

import socket
import subprocess
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.errors import PeerError, PeerUnreachable
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.subprocess import _send
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, ModelId, RunContext
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.runtimes.shared_peer import SharedPeer
from support import reference
from support.apps import (
    Calls,
    Crash,
    deployed,
    initial,
    local_update,
    play,
    quadratic_app,
    to_vector,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("whole_segments")]

NODES, ROUNDS, WAIT_S = 3, 6, 60.0
CLOSE = {"rtol": 1e-11, "atol": 1e-11}
X0 = to_vector(initial("float64"))


@pytest.fixture(autouse=True)
def children(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Record the processes that a test starts, and check that they and its threads have ended."""
    started = []

    class Recorded(subprocess.Popen[bytes]):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            started.append(self)

    monkeypatch.setattr(subprocess, "Popen", Recorded)
    yield started
    assert all(process.returncode is not None for process in started)
    assert not [one for one in threading.enumerate() if "mixing" in one.name]


@pytest.fixture
def await_mixing(monkeypatch: pytest.MonkeyPatch) -> Callable[[int, int], None]:
    """Return a hook with which a training and the mixing before it each wait for the other."""
    mix, keys = Exchange.mix, [(node, t) for node in range(NODES) for t in range(2, ROUNDS + 1)]
    begun, mixed = ({key: threading.Event() for key in keys} for _ in range(2))

    def mix_in_training(self: Exchange, slot: int, round: int, **options: bool) -> Any:
        if not (options.get("trains") and round):
            return mix(self, slot, round, **options)
        assert begun[slot, round + 1].wait(WAIT_S)
        result = mix(self, slot, round, **options)
        mixed[slot, round + 1].set()
        return result

    def before_train(node: int, round: int) -> None:
        assert "mixing" not in threading.current_thread().name
        if round > 1:
            begun[node, round].set()
            assert mixed[node, round].wait(WAIT_S)

    monkeypatch.setattr(Exchange, "mix", mix_in_training)
    return before_train


@pytest.mark.parametrize(
    ("in_parts", "options"),
    [
        (False, {"topology": "auto", "momentum": 0.9, "private": ["b"]}),
        (True, {"topology": "complete", "codec": "update:int4", "weighting": "examples"}),
    ],
)
@pytest.mark.usefixtures("equal_lines")
def test_the_whole_mixing_runs_during_the_training_with_the_numbers_of_one_process(
    in_parts: bool,
    options: dict[str, Any],
    hosts: list[PeerHost],
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 8)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    options = {"overlap": True, "evaluate_every": 2, **options}
    alone, calls = Calls(), Calls()
    with monkeypatch.context() as patch:  # a codec rounds parts otherwise than whole models
        setup = SharedPeer.peer_setup
        patch.setattr(
            SharedPeer, "peer_setup", lambda *args: replace(setup(*args), in_parts=in_parts)
        )
        grid = {"max_workers": NODES}
        app = quadratic_app(alone)
        one = play(Gossip(**options), app, NODES, ROUNDS, initial("float64"), grid=grid)
    hook = request.getfixturevalue("await_mixing")
    result = deployed(
        Gossip(rounds_per_message=3, **options), hosts, calls, ROUNDS, before_train=hook
    )
    assert not result.failures and not result.missing_models
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(one.arrays), **CLOSE)
    for ours, theirs in ((calls.given, alone.given), (calls.evaluated, alone.evaluated)):
        assert ours.keys() == theirs.keys()
        np.testing.assert_allclose([ours[key] for key in theirs], [*theirs.values()], **CLOSE)


def test_a_crash_ends_the_wait_of_its_thread_and_the_node_returns(
    hosts: list[PeerHost], monkeypatch: pytest.MonkeyPatch
) -> None:
    mix, has_ended = Exchange.mix, threading.Event()

    def mix_and_tell(self: Exchange, slot: int, round: int, **options: bool) -> Any:
        try:
            return mix(self, slot, round, **options)
        except PeerError:
            has_ended.set()
            raise

    def before_train(node: int, round: int) -> None:
        if (node, round) == (0, 1):  # so node 1 still waits for this model when it crashes
            assert has_ended.wait(WAIT_S)
        if (node, round) == (1, 2):
            raise Crash

    monkeypatch.setattr(Exchange, "mix", mix_and_tell)
    strategy, calls = Gossip("complete", overlap=True, momentum=0.5, rounds_per_message=2), Calls()
    result = deployed(strategy, hosts, calls, ROUNDS, before_train=before_train)
    assert list(result.failures) == [1]
    assert (1, ROUNDS) in calls.trained
    missing = {(slot, 2, 1) for slot in range(NODES)}
    z = reference.overlap(result.plan, X0, local_update, ROUNDS, 0.5, missing)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), **CLOSE)


def test_a_killed_child_costs_only_its_node(
    hosts: list[PeerHost], children: list[subprocess.Popen[bytes]]
) -> None:
    all_train = threading.Barrier(NODES, lambda: children[0].kill(), WAIT_S)

    def before_train(node: int, round: int) -> None:
        if round == 2:
            all_train.wait()

    strategy = Gossip("complete", overlap=True, rounds_per_message=3)
    result = deployed(strategy, hosts, None, 3, before_train=before_train)
    ((reason, *_),) = result.failures.values()
    assert "the process that exchanges this node's models has ended" in reason
    assert {one.holder for one in result.missing_models} == set(result.failures)


def test_the_child_passes_on_all_kinds_of_arrays_and_errors() -> None:
    model = {
        "strided": np.arange(6.0).reshape(2, 3).T,
        "swapped": np.arange(3, dtype=">i4"),
        "scalar": np.array(True),
        "empty": np.empty((0, 2), np.float16),
        "complex": np.array([1j], np.complex64),
    }
    with PeerHost() as host:
        context, id = RunContext("t", bytes(32), 0, "s", (host.address,), 1, 2), ModelId(1, 0, 0)
        with connect(host.local_address, context, overlaps=True) as link:
            link.publish(id, model, ())
            (fetched,) = link.fetch([id], FetchTimeouts())
            assert link.traffic.bytes_published > 0
            assert link.probe([]) == []
    np.testing.assert_equal(fetched, model)
    with pytest.raises(PeerUnreachable, match="does not answer"):
        connect(host.local_address, context, timeout_s=0.1, overlaps=True)


def test_an_empty_last_array_does_not_fail_a_call_that_was_answered_at_once() -> None:
    mine, theirs = socket.socketpair()

    def send_to_a_quick_reader(data: bytes) -> None:
        mine.sendall(data)
        theirs.close()

    with mine, theirs:
        line = Mock(sendall=Mock(side_effect=send_to_a_quick_reader))
        _send(line, "publish", {"empty": np.empty((0, 2))})
    assert line.sendall.call_count == 1


def test_a_default_timeout_of_the_users_sockets_does_not_concern_the_child(
    request: pytest.FixtureRequest,
) -> None:
    model = {"w": np.arange(1e6)}  # more than a socket's buffer takes
    with PeerHost() as host:
        before = socket.getdefaulttimeout()
        request.addfinalizer(lambda: socket.setdefaulttimeout(before))
        socket.setdefaulttimeout(WAIT_S)
        context, id = RunContext("t", bytes(32), 0, "s", (host.address,), 1, 2), ModelId(1, 0, 0)
        with connect(host.local_address, context, overlaps=True) as link:
            link.publish(id, model, ())
            np.testing.assert_equal(link.fetch([id], FetchTimeouts()), [model])
