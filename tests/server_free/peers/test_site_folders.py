"""The folder of an automatic peer follows its site, and never passes to another one."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from flwr_gossip.server_free.peers import site_folders
from flwr_gossip.server_free.peers.site_folders import SITE, SiteClaim, claim_folder, this_site

LINK = ("--superlink", "a:8000", "--auth-supernode-private-key", "site.key")
RUNNING = {}


@pytest.fixture
def parent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    if sys.platform == "linux" and not os.path.isdir("/proc/self"):  # Linux's ps needs it too
        monkeypatch.setattr(site_folders, "_process", RUNNING.get)
    return tmp_path / "peers"


@contextmanager
def supernode(
    folder: Path, node_id: int, options: tuple[str, ...] = LINK, partition: int = 0
) -> Iterator[SiteClaim]:
    """Run a script of a SuperNode's name with a child, and yield what a grandchild observes."""
    script = folder / "flower-supernode"
    script.write_text("sh -c 'echo $$; read line'; true\n")
    pipe = subprocess.PIPE
    with subprocess.Popen(["sh", script, *options], stdin=pipe, stdout=pipe) as process:
        child = int(process.stdout.readline())
        found = site_folders._Process(process.pid, 0, "1", ["sh", str(script), *options])
        RUNNING[child] = RUNNING[process.pid] = found
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "getppid", lambda: child)
            patch.setattr(site_folders, "_supernode", site_folders._supernode.__wrapped__)
            site = this_site(node_id, {"partition-id": partition})
        assert site.pid == process.pid
        yield site
    del RUNNING[process.pid]


def name_of(parent: Path, site: SiteClaim) -> str:
    return claim_folder(parent, site)[0].name


@pytest.mark.parametrize("has_proc", [True, False])
def test_a_site_keeps_its_folder_under_a_new_node_id(
    parent: Path, has_proc: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_proc:
        if not shutil.which("ps"):
            pytest.skip("needs ps")
        monkeypatch.setattr(site_folders, "_PROC", parent / "none")
    with supernode(parent.parent, 11) as first:
        assert first.is_alive
        assert name_of(parent, first) == "11"
    assert not first.is_alive
    with supernode(parent.parent, 12, ("--port", "1", "--superlink=a:8000", *LINK[2:])) as second:
        assert claim_folder(parent, second) == (parent / "11", [])
    assert (parent / "11" / SITE).stat().st_mode & 0o077 == 0


@pytest.mark.parametrize(
    "other",
    [
        {"partition": 1},
        {"options": ("--superlink", "b:8000", *LINK[2:])},
        {"options": (*LINK[:3], "other.key")},
    ],
    ids=["site", "federation", "key"],
)
def test_the_folder_of_another_site_is_never_taken(parent: Path, other: dict) -> None:
    for node_id, options, folder in [(1, {}, "1"), (2, other, "2"), (3, other, "2"), (4, {}, "1")]:
        with supernode(parent.parent, node_id, **options) as site:
            assert claim_folder(parent, site) == (parent / folder, [])


def test_two_supernodes_that_run_at_once_never_share(parent: Path) -> None:
    with supernode(parent.parent, 1) as first:
        assert name_of(parent, first) == "1"
    with supernode(parent.parent, 2) as second, supernode(parent.parent, 1) as again:
        assert name_of(parent, second) == "1"
        assert claim_folder(parent, again) == (parent / "1-2", [])
        assert claim_folder(parent, second) == (parent / "1", [])


def test_two_supernodes_with_one_name_do_not_swap(parent: Path, caplog) -> None:
    left, right, third = [(*LINK[:2], "--port", port) for port in "123"]
    with supernode(parent.parent, 1, left) as one, supernode(parent.parent, 2, right) as other:
        assert [name_of(parent, one), name_of(parent, other)] == ["1", "2"]
    for node_id, options, folder in [(3, left, "1"), (4, right, "2"), (5, left, "1")]:
        with supernode(parent.parent, node_id, options) as site:
            assert claim_folder(parent, site) == (parent / folder, [])
    assert "cannot be told" not in caplog.text
    with supernode(parent.parent, 6, third) as site:
        assert claim_folder(parent, site) == (parent / "6", [])
    assert "cannot be told from another SuperNode" in caplog.text


def test_a_later_process_with_the_same_number_is_not_the_supernode(parent: Path) -> None:
    with supernode(parent.parent, 1) as site:
        assert not msgspec.structs.replace(site, started="0").is_alive


def test_without_a_supernode_only_the_node_id_counts(parent: Path) -> None:
    found = [name_of(parent, this_site(node_id, {"partition-id": 0})) for node_id in (1, 2, 1)]
    assert found == ["1", "2", "1"]


def test_the_folder_of_an_earlier_release_is_found_by_its_node_id(parent: Path) -> None:
    for node_id in (1, 2):
        (parent / str(node_id)).mkdir(mode=0o700, parents=True)
    parent.chmod(0o700)
    assert [name_of(parent, SiteClaim(node_id, "site")) for node_id in (1, 3)] == ["1", "1"]


def test_an_operator_can_give_a_folder_to_a_site_by_its_name(parent: Path) -> None:
    claim_folder(parent, SiteClaim(1, "before"))[0].rename(parent / "2")
    assert [name_of(parent, SiteClaim(node_id, "moved")) for node_id in (2, 3)] == ["2", "2"]


@pytest.mark.parametrize(
    "content", [b'{"node_id": 1, "na', b"[]", json.dumps({"format": 99, "node_id": 1}).encode()]
)
def test_a_damaged_claim_leaves_the_folder_to_its_node_id(
    parent: Path, content: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    (claim_folder(parent, SiteClaim(1, "site"))[0] / SITE).write_bytes(content)
    assert name_of(parent, SiteClaim(1, "site")) == "1"
    assert f"{parent / '1' / SITE} is ignored" in caplog.text
    assert name_of(parent, SiteClaim(2, "site")) == "1"


def test_with_an_unreadable_command_only_the_node_id_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    process = Mock(command=["flower-supernode", "--superlink"])
    monkeypatch.setattr(site_folders, "_supernode", lambda: process)
    assert this_site(7, {}) == SiteClaim(7)


def test_a_site_keeps_its_folder_on_a_full_disk(
    parent: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(site_folders, "write_atomic", Mock(side_effect=OSError))
    assert name_of(parent, SiteClaim(7)) == name_of(parent, SiteClaim(7)) == "7"
    assert "cannot be written" in caplog.text and "ignored" not in caplog.text
