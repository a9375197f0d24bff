"""Without ``--store``, a peer finds its own folder again, and old models do not pile up."""

import os
from contextlib import contextmanager

import numpy as np
import pytest

from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import ModelId, RunContext
from flwr_gossip.tools.cli.flags import PeerOptions
from support.proxies import free_port

FIRST = ModelId(1, 0, 0)
ANY_PORT = PeerOptions("127.0.0.1:0")


@pytest.fixture(autouse=True)
def stores(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path / "gossip" / "stores"


@contextmanager
def site(name):
    with ANY_PORT.host(["--node-config", f"peer-name={name!r}"]) as host:
        yield host


def publish(host, training, checkpoint=-1):
    context = RunContext(training, bytes(32), 0, "s", (host.address,), checkpoint=checkpoint)
    with connect(host.local_address, context) as client:
        client.publish(FIRST, {"w": np.ones(3)}, readers=[], keep=True)


def held(host):
    """Return the trainings whose model the peer has."""
    return {
        name for name in host.mailbox.trainings.states if FIRST in host.mailbox.stored_ids(name)
    }


def test_a_peer_with_a_fixed_port_keeps_its_models_and_key_in_any_directory(stores, monkeypatch):
    options = PeerOptions(f"127.0.0.1:{free_port()}")
    with options.host() as host:
        publish(host, "t")
        certificate = host.info.certificate
    monkeypatch.chdir(stores)
    with options.host(["--max-retries", "3"]) as again:
        assert (held(again), again.info.certificate) == ({"t"}, certificate)
        assert again.mailbox.trainings.store.folder.stat().st_mode & 0o077 == 0


def test_sites_without_a_fixed_port_find_their_stores_in_any_order():
    with site("lima") as lima, site("oslo") as oslo:
        publish(lima, "of lima")
        publish(oslo, "of oslo")
    with site("oslo") as oslo, site("lima") as lima:
        assert (held(lima), held(oslo)) == ({"of lima"}, {"of oslo"})


def test_the_same_command_in_another_directory_is_another_site(stores, monkeypatch):
    with site("lima") as host:
        publish(host, "t")
    monkeypatch.chdir(stores)
    with site("lima") as other:
        assert not held(other)


def test_peers_with_the_very_same_command_share_no_store():
    with ANY_PORT.host() as first, ANY_PORT.host() as second:
        publish(first, "first")
        publish(second, "second")
        assert first.info.certificate != second.info.certificate
    with ANY_PORT.host() as first, ANY_PORT.host() as second:
        assert (held(first), held(second)) == ({"first"}, {"second"})


def test_an_unused_store_loses_only_old_runs_without_a_checkpoint(stores):
    with site("running") as running:
        publish(running, "old")
        with site("changed") as host:
            publish(host, "old")
            publish(host, "checkpointed", checkpoint=1)
            for folder in stores.glob("*/*/"):
                os.utime(folder, (0, 0))
            publish(host, "recent")
        assert len(list(stores.glob("*/*/*.model"))) == 4
        with site("new"):
            assert len(list(stores.glob("*/*/*.model"))) == 3
    with site("changed") as host:
        assert held(host) == {"checkpointed", "recent"}


def test_a_home_that_cannot_hold_the_store_is_an_error_that_names_the_option(stores):
    stores.parent.mkdir()
    stores.touch()
    with pytest.raises(ValueError, match=r"--store is .*stores', which cannot be used"):
        ANY_PORT.host().start()
