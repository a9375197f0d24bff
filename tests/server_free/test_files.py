"""Files survive a crash, and damaged ones are never taken for good ones."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from importlib.metadata import PackageNotFoundError
from inspect import unwrap
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import numpy as np
import pytest
from safetensors.numpy import load

from flwr_gossip.server_free import options
from flwr_gossip.server_free.errors import CheckpointError, PeerError, PlanError, RunError
from flwr_gossip.server_free.files import (
    LOCK_FILE,
    FolderInUse,
    FolderLock,
    Journal,
    private_folder,
    write_atomic,
)
from flwr_gossip.server_free.migrations.formats import STORE
from flwr_gossip.server_free.runs import saved_models, writer
from flwr_gossip.server_free.runs.reader import CONFIG, Tail, read_config
from flwr_gossip.server_free.runs.saved_models import (
    ModelInfo,
    has_whole_model,
    list_models,
    save_model,
)
from flwr_gossip.server_free.runs.server_config import server_run_config
from flwr_gossip.server_free.runs.single_file import read_single_file
from flwr_gossip.server_free.support import versions

MODEL = {"w": np.ones(2)}


def journal_of(path: Path, *rounds: int) -> bytes:
    journal = Journal(path)
    for round in rounds:
        journal.append({"round": round})
    return path.read_bytes()


@pytest.mark.parametrize("end", [b"", b"2222}", b"2223}\n"])
def test_a_journal_drops_the_line_that_a_crash_has_torn(tmp_path: Path, end: bytes) -> None:
    path = tmp_path / "torn"
    path.write_bytes(journal_of(path, 1, 2222).replace(b"2222}\n", end))
    assert journal_of(path, 3) == journal_of(tmp_path / "whole", 1, 3)


@pytest.mark.parametrize(("rounds", "line"), [((1, 2, 3), 2), ((2,), 1)])
def test_other_damage_to_a_journal_is_an_error(tmp_path: Path, rounds: Any, line: int) -> None:
    path = tmp_path / "journal"
    path.write_bytes(journal_of(path, *rounds).replace(b":2", b":7"))
    with pytest.raises(CheckpointError, match=f"damaged at line {line}"):
        Journal(path)


def test_journals_and_final_models_reach_the_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[os.stat_result] = []
    monkeypatch.setattr(os, "fsync", lambda file: synced.append(os.fstat(file)))
    folder = [tmp_path] if hasattr(os, "O_DIRECTORY") else []

    def check(*paths: Path) -> None:
        assert {(one.st_ino, one.st_size) for one in synced} >= {
            (one.stat().st_ino, one.stat().st_size) for one in paths
        }
        synced.clear()

    journal = Journal(path := tmp_path / "journal")
    journal.append({"round": 1})
    check(path)
    journal.replace([{"round": 2}])
    check(path, *folder)
    check(save_model(tmp_path, 0, MODEL, ModelInfo("Gossip", "run", 3, "digest")), *folder)


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path: Path) -> None:
    def parts() -> Iterator[bytes]:
        yield b"new"
        raise OSError("full")

    write_atomic(tmp_path / "file", [b"old"])
    with pytest.raises(OSError, match="full"):
        write_atomic(tmp_path / "file", parts())
    assert [one.read_bytes() for one in tmp_path.iterdir()] == [b"old"]


@pytest.mark.skipif(not hasattr(os, "geteuid"), reason="needs Unix permissions")
def test_private_files_are_for_their_user_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = private_folder(tmp_path / "store", "store")
    write_atomic(folder / "key", [b"secret"])
    Journal(folder / "journal")
    assert not any(one.stat().st_mode & 0o077 for one in (folder, *folder.iterdir()))
    monkeypatch.setattr(os, "geteuid", lambda: folder.stat().st_uid + 1)
    with pytest.raises(ValueError, match="other users can write"):
        private_folder(folder, "store")
    monkeypatch.setattr(os, "access", lambda *_: False)
    with pytest.raises(ValueError, match="read-only"):
        private_folder(folder, "store")


def test_saving_a_model_replaces_only_a_copy_of_it(tmp_path: Path) -> None:
    (tmp_path / "damaged.safetensors").write_bytes(b"half")
    for training, digest in ["ax", "ax", "ay", "bx"]:
        info = ModelInfo("Gossip", "run", 3, digest, training=training, is_whole=training == "a")
        save_model(tmp_path, 0, MODEL, info)
    assert sorted(one.training + one.digest for one in list_models(tmp_path).values()) == [
        "ax",
        "ay",
        "bx",
    ]
    assert has_whole_model(tmp_path, 0, "a", 3, "x")
    for other in [(1, "a", 3, "x"), (0, "b", 3, "x"), (0, "a", 4, "x"), (0, "a", 3, "z")]:
        assert not has_whole_model(tmp_path, *other)


def test_a_damaged_file_of_an_old_format_is_named() -> None:
    with pytest.raises(PeerError, match="the file is damaged: it has no 'key'"):
        STORE.upgrade({}, 1, "the file")


def test_an_unreadable_run_is_named(tmp_path: Path) -> None:
    (tmp_path / CONFIG).mkdir()
    for read in (read_config, read_single_file, lambda path: Tail(path).read()):
        with pytest.raises(RunError, match="cannot be read"):
            read(tmp_path)
    (tmp_path / "rows").write_text("no JSON\n")
    with pytest.raises(RunError, match="line 1"):
        read_single_file(tmp_path / "rows")


def test_two_runs_never_share_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    locks = [FolderInUse(), "lock", OSError(errno.EIO, "broken")]
    monkeypatch.setattr(writer, "FolderLock", Mock(side_effect=locks))
    assert writer._create_and_lock(tmp_path / "run") == (tmp_path / "run-2", "lock")
    with pytest.raises(OSError, match="broken"):
        writer._create_and_lock(tmp_path / "run")


def test_a_resumed_run_saves_only_where_it_was_found() -> None:
    for same in (True, "./old"):
        options.refuse({"resume": "old", "checkpoint": same})
    with pytest.raises(PlanError, match="where it found them"):
        options.refuse({"resume": "old", "checkpoint": "new"})


def test_an_unreadable_lock_does_not_mean_that_a_run_has_ended(tmp_path: Path) -> None:
    (tmp_path / LOCK_FILE).mkdir()
    assert writer.is_held(tmp_path) is None


def test_a_lock_that_is_refused_leaves_no_open_file(tmp_path: Path) -> None:
    with (
        patch.object(FolderLock, "_acquire", side_effect=FolderInUse),
        patch("os.close", wraps=os.close) as close,
        pytest.raises(FolderInUse),
    ):
        FolderLock(tmp_path)
    assert close.called


def test_a_site_works_without_the_default_folder_for_models(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "peer").touch()
    monkeypatch.setattr(saved_models, "sites_folder", lambda: tmp_path)
    monkeypatch.setattr(saved_models, "log", log := Mock())
    assert saved_models.default_models_folder("peer") is None and log.called


def test_a_copy_that_is_not_installed_has_a_version_for_its_files() -> None:
    with patch.object(versions, "_installed_version", side_effect=PackageNotFoundError):
        assert unwrap(versions.plugin_version)() == "unknown"


def test_a_saved_model_keeps_both_parts_of_complex_numbers(tmp_path: Path) -> None:
    saved_models.write_model(tmp_path / "model", {"w": np.array([1 + 2j])}, {})
    assert load((tmp_path / "model").read_bytes())["w"].tolist() == [[1, 2]]


def test_rows_that_are_lost_only_on_closing_are_reported_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer, "log", log := Mock())
    run = writer.RunWriter(tmp_path, server_run_config("FedAvg", {}, {}))
    with run._file:
        run._file = Mock(close=Mock(side_effect=OSError(errno.ENOSPC, "disk full")))
        run.close()
        run.close()
    assert [call.args[-1] for call in log.call_args_list] == ["disk full"]
