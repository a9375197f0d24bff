"""A node that was away when a run ended gets the final model from the peers of other nodes."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from safetensors.numpy import load_file

from flwr_gossip.server_free.arrays.models import Model, content_digest, with_metadata
from flwr_gossip.server_free.peers import late_models
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.late_models import AwaitedModel, final_metadata, signed_text
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext, final_id
from flwr_gossip.server_free.runs.saved_models import ModelInfo, list_models
from flwr_gossip.server_free.sites.membership import Membership
from support.patience import wait_until
from support.proxies import free_port

KEY = b"k" * 32
MODEL = {"w": np.arange(3.0), "head": np.empty(0)}
"""The second layer is private, so it is empty in the models that nodes exchange."""
LATE = 2


class Run:
    """A run of three nodes that has ended. Node 2 was away, and the others are started later."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder, self._stack = folder, stack
        self._server = Ed25519PrivateKey.generate()
        self.addresses = tuple(f"127.0.0.1:{free_port()}" for _ in range(3))

    def context(self, node: int) -> RunContext:
        return RunContext("t", KEY, node, "", self.addresses)

    def start_late(self) -> Path:
        """Start the peer of the node that was away; return the file that says what it awaits."""
        self.folder.mkdir()
        key = self._server.public_key().public_bytes_raw()
        AwaitedModel(self.context(LATE), "77", key).write(self.folder)
        (path,) = self.folder.iterdir()
        host = PeerHost(self.addresses[LATE], save_models=str(self.folder))
        self._stack.enter_context(host)
        return path

    def start_other(self, node: int, model: Model = MODEL) -> None:
        """Start the peer of another node, which offers ``model`` as the one that was signed."""
        host = self._stack.enter_context(PeerHost(self.addresses[node]))
        signature = self._server.sign(signed_text("Gossip", 9, content_digest(MODEL)))
        with connect(host.local_address, self.context(node)) as link:
            offered = with_metadata(model, **final_metadata("Gossip", 9, signature))
            link.publish(final_id(node), offered, ())

    def await_model(self) -> tuple[Path, ModelInfo]:
        """Return the saved model, as soon as it is there."""
        wait_until(lambda: list_models(self.folder))
        (saved,) = list_models(self.folder).items()
        return saved


@pytest.fixture
def run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[Run]:
    caplog.set_level(logging.INFO, "flwr")
    for name in ("FIRST_S", "IDLE_S", "MAX_PAUSE_S"):
        monkeypatch.setattr(late_models, name, 0.1)
    with ExitStack() as stack:
        yield Run(tmp_path / "models", stack)


@pytest.mark.slow
def test_it_asks_until_another_node_can_be_reached(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    awaited = run.start_late()
    assert awaited.stat().st_mode & 0o777 == 0o600  # it has the key of the run
    wait_until(lambda: "no final model of run 77 for node 2 yet" in caplog.text)
    run.start_other(0)
    path, info = run.await_model()
    assert (info.strategy, info.run, info.round) == ("Gossip", "77", 9)
    assert info.digest == content_digest(MODEL)
    saved = load_file(path)
    assert saved.keys() == {"w"}
    np.testing.assert_array_equal(saved["w"], MODEL["w"])
    wait_until(lambda: not awaited.exists())
    assert "saved the final model of run 77 for node 2, without its private layers" in caplog.text


@pytest.mark.slow
def test_a_lying_node_cannot_plant_another_model(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    run.start_other(1, {**MODEL, "w": np.ones(3)})
    run.start_late()
    wait_until(lambda: "refused a model of run 77 for node 2 from node 1: it is" in caplog.text)
    assert not list_models(run.folder)
    run.start_other(0)
    assert run.await_model()[1].digest == content_digest(MODEL)


def test_it_passes_the_model_on_to_the_next_late_node(run: Run) -> None:
    run.start_other(0)
    run.start_late()
    run.await_model()
    context = run.context(1)
    with PeerHost() as own, connect(own.local_address, context) as link:

        def fetched() -> bool:
            (answer,) = link.fetch([final_id(LATE)], late_models.NO_WAIT)
            return isinstance(answer, dict) and content_digest(answer) == content_digest(MODEL)

        wait_until(fetched)


def test_it_gives_up_after_a_week(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    awaited = run.start_late()
    os.utime(awaited, (0.0, time.time() - late_models.MAX_AGE_S - 60.0))
    wait_until(lambda: not awaited.exists())
    wait_until(lambda: "gave up on a final model that no node had" in caplog.text)


def test_it_works_with_self_made_keys(run: Run, tmp_path: Path) -> None:
    server = Ed25519PrivateKey.generate()
    signature = server.sign(signed_text("Gossip", 9, content_digest(MODEL)))
    offered = with_metadata(MODEL, **final_metadata("Gossip", 9, signature))
    late = PeerHost(own_key=str(tmp_path / "key"), save_models=str(run.folder))
    with PeerHost(own_key=True) as other:
        with late:
            members = Membership(1, (other.info.certificate, late.info.certificate))
        context = RunContext("t", KEY, 0, "", (other.address, late.address), members=members)
        with connect(other.local_address, context) as link:
            link.publish(final_id(0), offered, ())
        key = server.public_key().public_bytes_raw()
        AwaitedModel(replace(context, node=1), "77", key).write(run.folder)
        with PeerHost(own_key=str(tmp_path / "key"), save_models=str(run.folder)):
            assert run.await_model()[1].digest == content_digest(MODEL)
