"""Peers that are killed and started again on the same address and store: real processes."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from flwr_gossip.server_free.arrays.models import content_digest, with_metadata
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.local_calls import LocalPeerClient
from flwr_gossip.server_free.peers.late_models import AwaitedModel, final_metadata, signed_text
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import (
    FetchTimeouts,
    Missing,
    ModelId,
    RunContext,
    final_id,
)
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import Calls, initial, local_update, play, quadratic_app, to_vector
from support.proxies import free_port
from support.reference import dense

CLI = [sys.executable, "-m", "flwr_gossip.tools.cli.app", "peer", "--insecure"]
READY_S = 250.0
"""For a process that starts or ends, on a machine that may be busy."""
KEY = b"k" * 32


@dataclass
class Peer:
    """``flwr-gossip peer`` on an address and a store of its own, to be killed and started."""

    folder: Path
    keeps_store: bool = True
    saves: bool = False
    limit_blocks: int = 0
    address: str = field(default_factory=lambda: f"127.0.0.1:{free_port()}")
    process: subprocess.Popen[str] | None = None

    @property
    def store(self) -> Path:
        return self.folder / "store"

    @property
    def local_address(self) -> str:
        return f"unix:{self.folder}/peer.sock"

    def start(self) -> None:
        """Start it without waiting until it is ready."""
        command = [*CLI, "--listen", self.address, "--local", self.local_address]
        if not self.keeps_store:
            shutil.rmtree(self.store, ignore_errors=True)
        command += ["--store", str(self.store)]
        command += ["--save-models", str(self.folder)] if self.saves else []
        if self.limit_blocks:
            command = ["sh", "-c", f'ulimit -f {self.limit_blocks}; exec "$@"', "sh", *command]
        self.process = subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )

    def ready(self) -> None:
        """Wait until it reports that it is ready."""
        assert self.process is not None and self.process.stdout is not None
        assert self.process.stdout.readline().startswith("peer ready")

    def kill(self) -> None:
        """Kill it with no chance to clean up, as in a power failure."""
        assert self.process is not None
        self.process.kill()
        self.process.communicate(timeout=READY_S)

    def restart(self) -> None:
        self.kill()
        self.start()


MakePeer = Callable[..., Peer]
OPTIONS: Any = {"rounds_per_message": 5, "evaluate_every": 10, "peer_timeout": READY_S}


@pytest.fixture
def make_peer(tmp_path: Path) -> Iterator[MakePeer]:
    """Start peers and wait until they are ready; kill them all at the end."""
    peers: list[Peer] = []

    def make(**options: int) -> Peer:
        folder = tmp_path / str(len(peers))
        folder.mkdir()
        peers.append(Peer(folder, **options))
        peers[-1].start()
        peers[-1].ready()
        return peers[-1]

    yield make
    for peer in peers:
        if peer.process is not None and peer.process.poll() is None:
            peer.kill()


def member(node: int, segment: str, *addresses: str) -> RunContext:
    return RunContext("t", KEY, node, segment, addresses)


@pytest.mark.parametrize(
    ("strategy", "at_work"),
    [(Gossip("ring", **OPTIONS), True), (Teleportation(2, "ring", seed=3, **OPTIONS), False)],
    ids=["its client trains", "another trains"],
)
@pytest.mark.slow
def test_a_peer_that_is_killed_and_started_again_during_a_run(
    make_peer: MakePeer, strategy: Decentralized, at_work: bool
) -> None:
    rounds, nodes, victim = 10, 4, 2
    plan = strategy.plan(nodes, rounds)
    kills = {  # two in the first segment, one in the second
        next(
            (node, t)
            for t in range(start, rounds)
            for node in plan.active(t)
            if (node == victim) == at_work
        )
        for start in (2, 4, 7)
    }
    peer, calls = make_peer(), Calls()

    def before_train(node: int, round: int) -> None:
        if (node, round) in kills:
            peer.restart()

    with PeerHost() as a, PeerHost() as b, PeerHost() as c:
        local = [host.local_address for host in (a, b, peer, c)]
        grid = {"max_workers": nodes, "node_config": lambda node: {"gossip-peer": local[node]}}
        app = quadratic_app(calls, before_train=before_train)
        # Readers wait a quarter of ``timeout`` for a node that is at work.
        result = play(
            *(strategy, app, nodes, rounds, initial("float64")), grid=grid, timeout=4 * READY_S
        )
    assert not result.failures
    assert not result.missing_models
    expected = dense(plan, to_vector(initial("float64")), local_update, rounds)
    np.testing.assert_allclose(to_vector(result.arrays), expected.mean(axis=0), rtol=1e-12)


@pytest.mark.slow
def test_a_restarted_peer_serves_its_models_before_any_client_connects(make_peer: MakePeer) -> None:
    peer = make_peer()
    model = {"w": np.arange(1000.0)}
    with connect(peer.local_address, member(1, "s", "127.0.0.1:1", peer.address)) as link:
        link.publish(ModelId(1, 1, 1), model, readers=[0])
    peer.restart()
    with PeerHost() as own:
        reader = connect(own.local_address, member(0, "s", own.address, peer.address))
        with reader:
            (answer,) = reader.fetch([ModelId(1, 1, 1)], FetchTimeouts(silence_s=READY_S))
    assert not isinstance(answer, Missing)
    np.testing.assert_array_equal(answer["w"], model["w"])


@pytest.mark.slow
def test_after_the_loss_of_a_store_the_client_registers_and_publishes_again(
    make_peer: MakePeer,
) -> None:
    peer = make_peer(keeps_store=False)
    addresses = ("127.0.0.1:1", peer.address)
    with connect(peer.local_address, member(1, "s", *addresses), return_s=READY_S) as link:
        peer.restart()
        peer.ready()
        link.publish(ModelId(1, 1, 1), {"w": np.ones(3)}, readers=[0])
        peer.restart()
        peer.ready()
        link.report_missing({0: "gone"})
        assert isinstance(link.fetch([ModelId(1, 1, 1)], FetchTimeouts(ceiling_s=0.1))[0], Missing)


@pytest.mark.slow
def test_a_peer_that_is_restarted_while_a_client_connects(
    make_peer: MakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer = make_peer(keeps_store=False)
    attach, restarts = LocalPeerClient.attach, iter([peer.restart])

    async def attach_late(self: LocalPeerClient, *arguments: Any) -> Any:
        next(restarts, lambda: None)()
        return await attach(self, *arguments)

    monkeypatch.setattr(LocalPeerClient, "attach", attach_late)
    membership = member(1, "s", "127.0.0.1:1", peer.address)
    with connect(peer.local_address, membership, return_s=READY_S) as link:
        link.publish(ModelId(1, 1, 1), {"w": np.ones(3)}, readers=[0])


@pytest.mark.parametrize("keeps_store", [True, False])
@pytest.mark.slow
def test_a_peer_that_was_dead_when_the_run_ended_gets_the_final_model(
    make_peer: MakePeer, keeps_store: bool
) -> None:
    server, model = Ed25519PrivateKey.generate(), {"w": np.arange(1000.0)}
    peer = make_peer(keeps_store=keeps_store, saves=True)
    with PeerHost() as other:
        addresses = (other.address, peer.address)
        with connect(peer.local_address, member(1, "s", *addresses)) as link:
            key = server.public_key().public_bytes_raw()
            AwaitedModel(link.context, "77", key).write(Path(link.info.save_models))
            link.publish(ModelId(1, 1, 1), model, readers=[0])
        peer.kill()
        with connect(other.local_address, member(0, "s", *addresses)) as link:
            signature = server.sign(signed_text("Gossip", 1, content_digest(model)))
            final = with_metadata(model, **final_metadata("Gossip", 1, signature))
            link.publish(final_id(0), final, readers=())
        peer.start()
        peer.ready()
        assert peer.process is not None
        ends = time.monotonic() + READY_S
        while not (saved := list_models(peer.folder)):
            assert time.monotonic() < ends
            time.sleep(0.1)
        peer.process.terminate()
        _, logged = peer.process.communicate(timeout=READY_S)
    assert "saved the final model of run 77 for node 1" in logged
    assert [info.digest for info in saved.values()] == [content_digest(model)]


@pytest.mark.slow
def test_a_second_peer_is_refused_until_the_first_is_dead(make_peer: MakePeer) -> None:
    first = make_peer()
    assert first.process is not None
    command = [*CLI, "--listen", "127.0.0.1:0", "--store", str(first.store)]
    second = subprocess.run(command, capture_output=True, text=True, timeout=READY_S)
    says = f"error: store is '{first.store}': {first.store} is in use by process "
    assert (second.returncode, second.stdout) == (2, "")
    assert re.fullmatch(rf"flwr-gossip peer: {re.escape(says)}\d+\..*\n", second.stderr)
    first.kill()
    third = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    try:
        assert third.stdout is not None and third.stdout.readline().startswith("peer ready")
    finally:
        third.send_signal(signal.SIGTERM)
        third.communicate(timeout=READY_S)


@pytest.mark.slow
def test_with_a_full_disk_models_are_served_from_memory(make_peer: MakePeer, monkeypatch) -> None:
    peer = make_peer(limit_blocks=128)  # no file may have more than 64 kB
    full = Mock(side_effect=OSError(28, "No space left on device"))  # for the client as well
    monkeypatch.setattr("flwr_gossip.server_free.peers.shared_memory._write_chunks", full)
    small, large = {"w": np.arange(1000.0)}, {"w": np.zeros(100_000)}
    with connect(peer.local_address, member(0, "s", peer.address)) as link:
        link.publish(ModelId(1, 0, 0), small, readers=[1])
        link.publish(ModelId(2, 0, 0), large, readers=[1])
        first, second = link.fetch([ModelId(1, 0, 0), ModelId(2, 0, 0)], FetchTimeouts())
        assert not isinstance(first, Missing) and not isinstance(second, Missing)
        np.testing.assert_array_equal(first["w"], small["w"])
        np.testing.assert_array_equal(second["w"], large["w"])
    assert [path.name for path in peer.store.glob("*/*.model")] == ["r00000001-s0-n0.model"]
