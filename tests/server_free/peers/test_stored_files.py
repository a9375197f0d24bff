"""The file that a client writes becomes the stored model, whatever fails on the way."""

from __future__ import annotations

import errno
import os
import shutil
import threading
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.server_free.peers import shared_memory
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server import local_service
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, ModelId, RunContext

FIRST, SECOND = ModelId(1, 0, 0), ModelId(2, 0, 0)
MODEL = {"w": np.random.default_rng(0).random(70_001), "n": np.array(7)}
PATIENT = FetchTimeouts(silence_s=60, start_s=60, ceiling_s=60)


def link_to(host):
    return connect(host.local_address, RunContext("t", b"k" * 32, 0, "s", (host.address,)))


def after_restart(folder, model=MODEL):
    """Return the ids that a new peer finds, once it has served them unchanged."""
    with PeerHost(store=Store(folder)) as host, link_to(host) as link:
        ids = list(host.mailbox.stored_ids("t"))
        np.testing.assert_equal(link.fetch(ids, PATIENT), [model] * len(ids))
    assert not list(folder.rglob("*.part"))
    return ids


def no_space(*arguments):
    raise OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture
def written(monkeypatch):
    """The path and the inode of each file that a client opens."""
    found, open_empty = [], shared_memory._open_empty

    def noted(path, owner):
        found.append((Path(path), os.stat(path).st_ino))
        return open_empty(path, owner)

    monkeypatch.setattr(shared_memory, "_open_empty", noted)
    return found


@pytest.mark.parametrize("num_scalars", [0, 2000])
def test_a_model_is_written_only_once(tmp_path, written, num_scalars):
    model = MODEL | {str(number): np.array(True) for number in range(num_scalars)}
    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        for _ in range(2):  # as after a broken connection
            link.publish(FIRST, model, [1])
        [stored] = tmp_path.rglob("*.model*")
        assert (stored.stat().st_ino, stored.stat().st_mode & 0o777) == (written[0][1], 0o600)
    assert after_restart(tmp_path, model) == [FIRST]


def test_a_message_of_a_secure_sum_never_touches_the_store(tmp_path, written):
    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        link.publish(ModelId(1, 0, 0, Kind.MASKED), MODEL, [1])
        [(path, _)] = written
        assert tmp_path not in path.parents
        assert not list(tmp_path.rglob("*.model*"))


def test_a_crash_at_any_step_leaves_the_whole_model_or_nothing(tmp_path, monkeypatch):
    folder, remains = tmp_path / "store", []

    def copying(step):
        def copy_first(*arguments):
            remains.append(shutil.copytree(folder, tmp_path / str(len(remains))))
            return step(*arguments)

        return copy_first

    with PeerHost(store=Store(folder)) as host, link_to(host) as link:
        link.publish(FIRST, MODEL, [1])
        with monkeypatch.context() as patch:
            for owner, name in [(shared_memory, "_write_chunks"), (os, "pwrite"), (os, "fsync")]:
                patch.setattr(owner, name, copying(getattr(owner, name)))
            link.publish(SECOND, MODEL, [1], keep=True)
    # The file reaches the disk before it gets its name, and the name after that.
    assert list(map(after_restart, remains)) == [[FIRST]] * 3 + [[FIRST, SECOND]]


@pytest.mark.parametrize("step", ["_write_chunks", "pwrite", "fsync"])
def test_a_full_disk_costs_only_the_stored_copy(tmp_path, monkeypatch, caplog, step):
    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        host.mailbox.trainings.disk.flush()
        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", no_space)
            patch.setattr(os if hasattr(os, step) else shared_memory, step, no_space)
            link.publish(FIRST, MODEL, [1], keep=True)
        np.testing.assert_equal(link.fetch([FIRST], PATIENT), [MODEL])
        assert host.mailbox.trainings.disk.failed_writes == 1
        assert "No space left on device. The run goes on" in caplog.text
        assert "Free some space there." in caplog.text and "--store" not in caplog.text
        link.publish(SECOND, MODEL, [1])
        assert not list(tmp_path.rglob("*.part"))
    assert after_restart(tmp_path) == [SECOND]


@pytest.mark.parametrize("step", ["write", "pwrite"])
def test_a_file_whose_write_fails_on_closing_is_not_used(tmp_path, monkeypatch, step):
    """As with a quota on NFS. The lock of the store is written with pwrite too."""
    lost, close = set(), os.close

    def lose(file, data, *offset):
        lost.add(os.fstat(file).st_ino)
        return len(data)

    def report(file):
        inode = os.fstat(file).st_ino
        close(file)
        if inode in lost:
            lost.remove(inode)
            no_space()

    with monkeypatch.context() as patch:
        patch.setattr(os, step, lose)
        patch.setattr(os, "close", report)
        with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
            link.publish(FIRST, MODEL, [1])
    assert after_restart(tmp_path) == [FIRST]


@pytest.mark.parametrize("cause", ["long header", "deleted name"])
def test_a_file_that_cannot_be_moved_is_copied(tmp_path, monkeypatch, written, cause):
    store = Store(tmp_path)
    with PeerHost(store=store) as host, link_to(host) as link, monkeypatch.context() as patch:
        if cause == "long header":
            patch.setattr(local_service, "_head_room", lambda header: 8)
        else:  # as when the client dies while the peer waits for the disk
            patch.setattr(store, "flush", lambda: written[0][0].unlink())
        link.publish(FIRST, MODEL, [1])
    assert after_restart(tmp_path) == [FIRST]


def test_a_model_that_the_disk_does_not_return_is_missing(tmp_path, monkeypatch):
    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        link.publish(FIRST, MODEL, [1])
        monkeypatch.setattr(os, "pread", no_space)
        assert link.fetch([FIRST], PATIENT)[0].kind == "damaged"


def test_a_model_outside_the_cache_is_read_beside_the_event_loop(tmp_path, monkeypatch):
    threads, pread = set(), os.pread

    def noted(*arguments):
        threads.add(threading.current_thread().name)
        return pread(*arguments)

    with PeerHost(store=Store(tmp_path)) as host, link_to(host) as link:
        link.publish(FIRST, MODEL, [1])
        monkeypatch.setattr(os, "preadv", Mock(side_effect=BlockingIOError))
        monkeypatch.setattr(os, "pread", noted)
        np.testing.assert_equal(link.fetch([FIRST], PATIENT), [MODEL])
    assert threads == {"flwr-gossip-call_0"}
