"""A site writes each mean to its disk once, and a crash at any step loses nothing."""

import errno
import os
import shutil
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.stored_means import MeanMatcher
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, ModelId, RunContext

PATIENT = FetchTimeouts(silence_s=60, start_s=60, ceiling_s=60)
WEIGHTS = np.random.default_rng(0).random(500_001, np.float32)
MEAN = {"odd": np.array([True, False, True]), "w": WEIGHTS, "none": np.zeros(0), "n": np.array(7)}
FIRST, AGAIN = ModelId(1, 5, 0, Kind.ORDERED), ModelId(2, 5, 0, Kind.ORDERED)
REPEATS = {
    AGAIN: MEAN,
    ModelId(2, 0, 0, Kind.BASE): {"odd": MEAN["odd"][:1], "w": WEIGHTS[:150_001]},
    ModelId(2, 1, 0, Kind.BASE): {"odd": MEAN["odd"][1:], "w": WEIGHTS[150_001:300_000]},
    ModelId(2, 2, 0, Kind.BASE): {"w": WEIGHTS[300_000:], "n": MEAN["n"]},
}


def link_to(host):
    return connect(host.local_address, RunContext("t", b"k" * 32, 0, "s", (host.address,)))


def publish(host, models):
    with link_to(host) as link:
        for id, model in models.items():
            link.publish(id, model, (), keep=True)


def served(host):
    """Return all models, read by a new client, which has no copy of its own."""
    ids = list(host.mailbox.stored_ids("t"))
    with link_to(host) as link:
        return dict(zip(ids, map(dict, link.fetch(ids, PATIENT)), strict=True))


def after_restart(folder):
    with PeerHost(store=Store(folder)) as host:
        return served(host)


def means_on_disk(folder):
    sizes = {path.stat().st_ino: path.stat().st_size for path in folder.rglob("*.model*")}
    return round(sum(sizes.values()) / WEIGHTS.nbytes)


@pytest.mark.parametrize("restarts", [False, True])
def test_the_repeats_of_a_mean_take_no_space_and_outlive_it(tmp_path, restarts):
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, {FIRST: MEAN} if restarts else {FIRST: MEAN} | REPEATS)
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, REPEATS if restarts else {})
        assert means_on_disk(tmp_path) == 1
        host.mailbox.trainings.disk.remove("t", [FIRST])
        np.testing.assert_equal(served(host), {FIRST: MEAN} | REPEATS)
    np.testing.assert_equal(after_restart(tmp_path), REPEATS)


def test_the_last_repeat_takes_the_bytes_with_it(tmp_path):
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, {FIRST: MEAN} | REPEATS)
        host.mailbox.trainings.disk.remove("t", [FIRST, *REPEATS])
        assert not list(tmp_path.rglob("*.model*"))


@pytest.mark.parametrize("index", [0, 250_000, -1])
def test_a_mean_that_differs_in_one_number_is_written(tmp_path, index):
    other = MEAN | {"w": WEIGHTS.copy()}
    other["w"][index] += 1
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, {FIRST: MEAN, AGAIN: other})
    assert means_on_disk(tmp_path) == 2
    np.testing.assert_equal(after_restart(tmp_path), {FIRST: MEAN, AGAIN: other})


def test_a_file_system_without_hard_links_gets_copies(tmp_path, monkeypatch):
    with PeerHost(store=Store(tmp_path)) as host:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EPERM, "no links")))
        publish(host, {FIRST: MEAN} | REPEATS)
    assert means_on_disk(tmp_path) == 3
    np.testing.assert_equal(after_restart(tmp_path), {FIRST: MEAN} | REPEATS)


def test_a_crash_at_any_step_leaves_the_whole_repeat_or_nothing(tmp_path, monkeypatch):
    folder, remains = tmp_path / "store", []

    def copying(step):
        def copy_first(*arguments, **options):
            remains.append(shutil.copytree(folder, tmp_path / str(len(remains))))
            return step(*arguments, **options)

        return copy_first

    with PeerHost(store=Store(folder)) as host, link_to(host) as link:
        link.publish(FIRST, MEAN, (), keep=True)
        with monkeypatch.context() as patch:
            for name in ("link", "fsync", "replace", "unlink"):
                patch.setattr(os, name, copying(getattr(os, name)))
            link.publish(AGAIN, MEAN, (), keep=True)
            host.mailbox.trainings.disk.remove("t", [AGAIN])
    counts = []
    for copy in remains:
        models = after_restart(copy)
        np.testing.assert_equal(list(models.values()), [MEAN] * len(models))
        assert len(list(copy.rglob("*.model*"))) == 2 * len(models) - 1  # no leftovers
        counts.append(len(models))
    assert (counts[0], max(counts), counts[-1]) == (1, 2, 1)


@pytest.mark.parametrize("damage", ["deleted", "truncated", "changed"])
def test_a_repeat_whose_bytes_are_damaged_is_skipped(tmp_path, caplog, damage):
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, {FIRST: MEAN, AGAIN: MEAN})
    [data] = tmp_path.rglob("*.data")
    content = data.read_bytes()
    data.unlink()
    if damage != "deleted":
        data.write_bytes(content[:-9] + b"changed!!" * (damage == "changed"))
    assert list(after_restart(tmp_path)) == [FIRST]
    assert "is skipped" in caplog.text


@pytest.mark.parametrize("starts", [[0], [0, 2**40, 0, 0]])
def test_wrong_positions_are_refused(tmp_path, monkeypatch, starts):
    with PeerHost(store=Store(tmp_path)) as host:
        publish(host, {FIRST: MEAN})
        monkeypatch.setattr(MeanMatcher, "starts", Mock(return_value=starts))
        with pytest.raises(PeerError, match="tensors"):
            publish(host, {AGAIN: MEAN})
        assert list(served(host)) == [FIRST]
