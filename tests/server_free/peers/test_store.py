"""The store: what a peer finds on disk after a restart, and what it must not find."""

from __future__ import annotations

import json
import logging
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import decode, encode
from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.peers.auth import fingerprint
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.server import store as store_module
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.server.training_state import StoredModel
from flwr_gossip.server_free.peers.types import INITIAL, ModelId, NotComing, Ready

KEY, OTHER_KEY = b"k" * 32, b"o" * 32
ARRAYS = {
    "w": np.arange(6, dtype=np.float32).reshape(2, 3),
    "steps": np.array(7, np.int64),
    "empty": np.zeros((0, 2), np.float16),
}
MODEL = encode(ARRAYS, chunk_bytes=8)


def at(round: int, node: int = 0) -> ModelId:
    return ModelId(round, slot=0, node=node)


@contextmanager
def opened(folder: Path, **options: int) -> Iterator[Mailbox]:
    """Open a mailbox on a folder, as a restarted peer does."""
    box = Mailbox(store=Store(folder), **options)
    box.memory.restore()
    try:
        yield box
    finally:
        box.trainings.disk.close()


def files(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*/*") if path.is_file())


def test_a_restart_restores_everything(tmp_path: Path) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY, addresses=("a:1", "b:1"))
        box.put("t", INITIAL, MODEL)
        for round in (1, 2, 3):
            box.put("t", at(round), MODEL, readers=[7, 8])
    with opened(tmp_path) as box:
        assert box.stored_ids("t") == (INITIAL, at(1), at(2), at(3))
        assert (box.key("t"), box.addresses("t")) == (KEY, ("a:1", "b:1"))
        assert box.trainings.nbytes == 4 * MODEL.nbytes
        answer = box.peek("t", at(2), 7)
        assert isinstance(answer, Ready)
        model = decode(answer.model)
        for name, array in ARRAYS.items():
            np.testing.assert_array_equal(model[name], array)
            assert (model[name].dtype, model[name].shape) == (array.dtype, array.shape)
        box.put("t", at(3), encode(ARRAYS), readers=[7])  # a publication that is repeated
        assert isinstance(box.peek("t", at(3), 7), Ready)
        with pytest.raises(PeerError, match="other content"):
            box.put("t", at(3), encode({"w": np.ones(3)}))


def test_the_rules_for_dropping_models_hold_after_a_restart(tmp_path: Path) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        for number, segment in enumerate("ab", start=1):
            box.attach("t", 0, segment)
            box.put("t", at(number), MODEL, keep=True)
        box.put("t", at(3), MODEL, readers=[7])
    with opened(tmp_path) as box:
        box.attach("t", 0, "b")
        assert box.stored_ids("t") == (at(1), at(2), at(3))
        box.put("t", at(4), MODEL, readers=[7])
        box.put("t", at(5), MODEL, readers=[7])
        box.attach("t", 0, "c")
        box.put("t", at(6), MODEL, readers=[7])
        assert box.stored_ids("t") == tuple(at(round) for round in (2, 3, 4, 5, 6))
        box.peek("t", at(6), 7)
        box.delivered("t", at(6), 7)
        assert box.stored_ids("t") == (at(2), at(5), at(6))
        assert box.peek("t", at(4), 7) == NotComing(
            "dropped", "it has published round 6 and no longer has it"
        )
    with opened(tmp_path) as box:
        assert box.stored_ids("t") == (at(2), at(5), at(6))


def test_a_resumed_run_leaves_no_file_of_a_later_round(tmp_path: Path) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        for round in (1, 2, 3):
            box.put("t", at(round), MODEL, readers=[7])
    with opened(tmp_path) as box:
        box.open("t", OTHER_KEY, resumed=2, run_no=1)
    with opened(tmp_path) as box:
        assert box.stored_ids("t") == (at(1), at(2))
        with pytest.raises(PeerError, match="another run has taken up training 't'"):
            box.open("t", KEY)  # a client of the older run finds the peer again
        assert box.key("t") == OTHER_KEY
        assert isinstance(box.peek("t", at(2), 7), Ready)


def test_a_write_that_was_overtaken_by_a_resumed_run_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Store.write

    def write_late(self: Store, training: str, stored: StoredModel) -> None:
        box.open("t", OTHER_KEY, run_no=1)
        write(self, training, stored)

    with opened(tmp_path) as box:
        box.open("t", KEY)
        monkeypatch.setattr(Store, "write", write_late)
        with pytest.raises(PeerError, match="another run has taken up training 't'"):
            box.put("t", at(1), MODEL, run=fingerprint(KEY))
        assert (box.stored_ids("t"), box.trainings.nbytes) == ((), 0)
    assert not list(tmp_path.glob("*/*.model"))


def test_nothing_is_left_of_a_training_that_is_closed_while_a_model_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Store.write

    def write_late(self: Store, training: str, stored: StoredModel) -> None:
        box.trainings.close("t")
        write(self, training, stored)

    with opened(tmp_path) as box:
        box.open("t", KEY)
        monkeypatch.setattr(Store, "write", write_late)
        with pytest.raises(PeerError, match="training 't' is not registered"):
            box.put("t", at(1), MODEL)
    assert not [path for path in tmp_path.iterdir() if path.is_dir()]


@pytest.mark.parametrize(
    "training", ["../../escape", "/etc/passwd", "a\0b", "x" * 5000, "é\U0001f600"]
)
def test_names_cannot_escape_the_folder_and_other_users_cannot_read_it(
    tmp_path: Path, training: str
) -> None:
    folder = tmp_path / "deep" / "store"
    with opened(folder) as box:
        box.open(training, KEY)
        box.put(training, at(1, node=3), MODEL)
    written = {path.relative_to(tmp_path) for path in tmp_path.rglob("*") if path.is_file()}
    assert len(written) == 3
    for path in written:
        name = r"deep/store/(\.lock|[0-9a-f]{32}/(training\.json|r00000001-s0-n3\.model))"
        assert re.fullmatch(name, str(path))
        assert (tmp_path / path).stat().st_mode & 0o777 == 0o600
    for path in folder.rglob("*"):
        assert path.is_file() or path.stat().st_mode & 0o777 == 0o700
    with opened(folder) as box:
        assert box.stored_ids(training) == (at(1, node=3),)


@pytest.mark.parametrize(
    "damage", ["cut", "flip", "header", "empty", "grow", "rename", "json", "number"]
)
def test_a_damaged_file_is_skipped_and_logged(
    tmp_path: Path, damage: str, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        box.put("t", at(1), MODEL, readers=[7])
        box.put("t", at(2), MODEL, readers=[7])
    (victim,) = tmp_path.glob("*/r00000001*")
    content = bytearray(victim.read_bytes())
    if damage == "rename":
        victim.rename(victim.with_name("r00000009-s0-n0.model"))
    else:
        changed = {
            "cut": content[:-3],
            "flip": content[:-3] + bytes([content[-3] ^ 1]) + content[-2:],
            "header": content[:60] + bytes([content[60] ^ 1]) + content[61:],
            "empty": b"",
            "number": re.sub(rb"model \d+", b"model 2", content, count=1),
            "grow": content + b"more",
            "json": json.dumps({"tensors": []}).encode(),
        }
        victim.write_bytes(changed[damage])
    with caplog.at_level(logging.WARNING, "flwr"), opened(tmp_path) as box:
        assert box.stored_ids("t") == (at(2),)
    if damage != "rename":
        assert f"{victim} is skipped" in caplog.text


def test_a_damaged_record_affects_only_its_training(tmp_path: Path) -> None:
    with opened(tmp_path) as box:
        for training in "tu":
            box.open(training, KEY)
            box.put(training, at(1), MODEL)
    record = next(path for path in tmp_path.glob("*/training.json") if '"t"' in path.read_text())
    record.write_text(record.read_text().replace('"t"', '"u"'))
    with opened(tmp_path) as box:
        assert (box.stored_ids("t"), box.stored_ids("u")) == ((), (at(1),))
        box.open("t", KEY)
        box.put("t", at(1), MODEL)


def test_half_written_files_are_deleted(tmp_path: Path) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        box.put("t", at(1), MODEL)
    (model,) = tmp_path.glob("*/*.model")
    half = model.with_name(f"{model.name}.01234567.part")
    half.write_bytes(model.read_bytes()[:50])
    with opened(tmp_path) as box:
        assert box.stored_ids("t") == (at(1),)
        assert not half.exists()


def test_closed_and_old_trainings_are_deleted_from_disk(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as box:
        for training in ("closed", "old", "new"):
            box.open(training, KEY)
            box.put(training, at(1), MODEL)
        box.trainings.close("closed")
    assert len(files(tmp_path)) == 4
    (old,) = (
        path.parent for path in tmp_path.glob("*/training.json") if '"old"' in path.read_text()
    )
    week_ago = time.time() - 8 * 24 * 3600
    os.utime(old, (week_ago, week_ago))
    with caplog.at_level(logging.INFO, "flwr"), opened(tmp_path) as box:
        assert (box.stored_ids("old"), box.stored_ids("new")) == ((), (at(1),))
        assert len(files(tmp_path)) == 2
    assert "loaded 1 models" in caplog.text
    assert f"models from {old}" not in caplog.text


def test_files_of_the_user_are_left_alone(tmp_path: Path) -> None:
    own = [tmp_path / "downloads" / "data.part", tmp_path / ("a" * 32) / "notes.part"]
    own.append(tmp_path / "download.model.part")
    for path in own:
        path.parent.mkdir(0o700, exist_ok=True)
        path.touch()
        os.utime(path.parent, (0, 0))
    with opened(tmp_path):
        assert sorted(tmp_path.rglob("*.part")) == sorted(own)


def test_the_models_of_a_checkpoint_leave_the_memory_but_not_the_disk(tmp_path: Path) -> None:
    with opened(tmp_path, max_bytes=2 * MODEL.nbytes) as box:
        for training in "tu":
            box.open(training, KEY, final=True, checkpoint=0)
            for id in (INITIAL, at(1)):
                box.put(training, id, MODEL)
        assert (box.stored_ids("t"), box.stored_ids("u")) == ((), (INITIAL, at(1)))
        box.open("t", OTHER_KEY, resumed=1, run_no=1, checkpoint=1)
        assert (box.stored_ids("t"), box.stored_ids("u")) == ((INITIAL, at(1)), ())
    before = {path: path.read_bytes() for path in files(tmp_path)}
    assert len(before) == 6
    with (
        opened(tmp_path, max_bytes=MODEL.nbytes) as box,
        pytest.raises(MailboxFull, match="Raise the limit"),
    ):
        box.open("u", OTHER_KEY, resumed=1, run_no=1, checkpoint=1)
    assert {path: path.read_bytes() for path in files(tmp_path)} == before


@pytest.mark.parametrize("is_written", [True, False])
def test_evicting_the_only_copy_of_a_checkpoint_s_model_is_warned_of(
    tmp_path: Path, is_written: bool, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path, max_bytes=MODEL.nbytes) as box:
        box.open("t", KEY, final=True, checkpoint=1)
        with pytest.MonkeyPatch.context() as patch:
            if not is_written:
                patch.setattr(Store, "write", lambda *arguments: None)
            box.put("t", at(1), MODEL)
        box.open("u", KEY)
        box.put("u", at(1), MODEL)
        assert box.stored_ids("t") == ()
    assert ("run t to free memory, although they are not" in caplog.text) != is_written


def test_without_a_store_the_models_of_a_checkpoint_go_last_and_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    box = Mailbox(2 * MODEL.nbytes)
    for training, checkpoint in (("t", 0), ("u", -1), ("v", -1)):
        box.open(training, KEY, final=True, checkpoint=checkpoint)
        box.put(training, at(1), MODEL)
    assert (box.stored_ids("t"), box.stored_ids("u"), caplog.text) == ((at(1),), (), "")
    box.put("v", at(2), MODEL)
    assert "dropped the models of run t to free memory" in caplog.text


def test_models_that_do_not_fit_into_memory_stay_on_disk(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        for node in range(3):
            box.put("t", at(1, node), MODEL)
    limit = 2 * MODEL.nbytes
    with caplog.at_level(logging.WARNING, "flwr"), opened(tmp_path, max_bytes=limit) as box:
        assert box.stored_ids("t") == (at(1, 0), at(1, 1))
        assert "limit is reached. Raise the limit" in caplog.text
    with opened(tmp_path) as box:
        assert len(box.stored_ids("t")) == 3


def test_the_initial_and_the_newest_models_are_loaded_first(tmp_path: Path) -> None:
    ids = [INITIAL, *map(at, range(1, 5))]
    with opened(tmp_path) as box:
        box.open("t", KEY)
        for id in ids:
            box.put("t", id, MODEL, readers=[1])
    with opened(tmp_path, max_bytes=3 * MODEL.nbytes) as box:
        assert box.stored_ids("t") == (INITIAL, at(3), at(4))


@pytest.mark.parametrize("host", [PeerHost, InProcessPeer])
def test_two_hosts_on_one_store(tmp_path: Path, host: type[PeerHost] | type[InProcessPeer]) -> None:
    with host(store=Store(tmp_path)) as first:
        first.mailbox.open("t", KEY)
        first.mailbox.put("t", INITIAL, encode(ARRAYS))
        says = (
            f"{tmp_path} is in use by process {os.getpid()}. Every peer needs a folder of its own"
        )
        with pytest.raises(PeerError, match=re.escape(says)):
            host(store=Store(tmp_path)).start()
    with host(store=Store(tmp_path)) as second:
        assert second.mailbox.stored_ids("t") == (INITIAL,)


@pytest.mark.parametrize("method", ["models", "_folders"])
@pytest.mark.parametrize("host", [PeerHost, InProcessPeer])
def test_a_host_that_cannot_read_its_store_unlocks_it(
    tmp_path: Path,
    host: type[PeerHost] | type[InProcessPeer],
    method: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        box.put("t", at(1), MODEL)

    def fail(*_: object) -> None:
        raise OSError("Input/output error")

    failing = host(store=Store(tmp_path))
    with monkeypatch.context() as patch:
        patch.setattr(Store, method, fail)
        with pytest.raises(OSError, match="Input/output error"):
            failing.start()
    with host(store=Store(tmp_path)) as other:
        assert other.mailbox.stored_ids("t") == (at(1),)
    with failing:  # the disk works again
        assert failing.mailbox.stored_ids("t") == (at(1),)


def test_folders_that_cannot_be_used(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ValueError, match=r"store is '.*/file', which cannot be used"):
        Store(tmp_path / "file").open()
    shared = tmp_path / "shared"
    shared.mkdir()
    shared.chmod(0o777)
    with pytest.raises(ValueError, match=f"other users can write.*chmod 700 {shared}"):
        Store(shared).open()


def test_a_model_that_cannot_be_written_is_served_from_memory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with opened(tmp_path) as box:
        box.open("t", KEY)
        box.put("t", at(1), MODEL, readers=[7])
        (folder,) = tmp_path.glob("*/")
        folder.rename(tmp_path / "away")
        folder.touch()  # a file in place of the training's folder
        box.put("t", at(2), MODEL)
        assert box.stored_ids("t") == (at(1), at(2))
        assert isinstance(box.peek("t", at(2), 7), Ready)
    assert re.search(r"a model of \d+ bytes was not saved, since .* cannot be written", caplog.text)


def test_a_slow_disk_does_not_delay_the_registration_of_a_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peer calls this in its event loop, which also sends the heartbeats."""
    written, real = threading.Event(), store_module.write_atomic

    def slow(*arguments: Any, **options: Any) -> None:
        assert written.wait(60.0)
        real(*arguments, **options)

    monkeypatch.setattr(store_module, "write_atomic", slow)
    with opened(tmp_path) as box:
        box.open("t", KEY)
        box.detach(box.attach("t", 0, "s"))
        written.set()
    with opened(tmp_path) as box:
        assert box.key("t") == KEY
