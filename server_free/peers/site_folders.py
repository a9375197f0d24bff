"""Maps a SuperNode to the folder of its automatic peer, even after its Flower node id has changed.

With ``gossip-peer="auto"``, the ClientApp starts a peer itself, and finds it again through this
folder. A SuperNode gets a new node id when it is registered again, and without authentication at
each start. Flower tells a ClientApp nothing else about its SuperNode, so this module reads that
process's command line. A site is recognized by its SuperLink, its key file and its identity
(``peer-name``, or else ``partition-id``).

A folder is named after the site's first node id, and its file ``SITE`` records the owner. The
folder passes to another node id only after the owner's process has ended.

If several SuperNodes on one machine match in all three, each keeps the folder that it had with the
same command line and working directory. If these have changed too, it gets a new folder. To give it
an old folder, rename that folder to the new node id.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
from argparse import ArgumentError, ArgumentParser
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from itertools import count
from logging import INFO, WARNING
from pathlib import Path
from typing import NamedTuple

import msgspec

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.files import FolderLock, private_folder, to_json, write_atomic
from flwr_gossip.server_free.migrations.formats import SITE_CLAIM
from flwr_gossip.server_free.support.logs import log

SITE = "site.json"

_PROGRAM = "flower-supernode"
_PROC = Path("/proc")
_WAIT_S = 60.0

_AMBIGUOUS = (
    "gossip: this site cannot be told from another SuperNode of this machine, so it takes none of "
    "%s, and gets an empty peer in %s. Give each SuperNode a peer-name in its node-config."
)


class SiteClaim(msgspec.Struct, frozen=True):
    """A description of a SuperNode, as its ClientApp observes it; stored in the file ``SITE``.

    Attributes
    ----------
    node_id : int
        Its Flower node id.
    name : str
        A digest of the SuperLink, key file and identity, or "" if the SuperNode's process was not
        found, as with ``--isolation process``. Then only the node id counts.
    pid, started : int, str
        The SuperNode's process id, and its start time, which guards against reuse of that id.
    command : str
        A digest of its command line and its working directory.
    """

    node_id: int
    name: str = ""
    pid: int = 0
    started: str = ""
    command: str = ""
    format: int = SITE_CLAIM.number

    @property
    def is_alive(self) -> bool:
        """True while the SuperNode's process runs."""
        process = _process(self.pid) if self.pid > 0 else None
        return process is not None and process.started == self.started


def this_site(node_id: int, node_config: Mapping[str, object]) -> SiteClaim:
    """Describe the SuperNode that has started this process."""
    supernode = _supernode()
    if supernode is None:
        return SiteClaim(node_id)
    parser = ArgumentParser(add_help=False, exit_on_error=False)
    parser.add_argument("--superlink")
    parser.add_argument("--auth-supernode-private-key", dest="key")
    try:
        options, _ = parser.parse_known_args(supernode.command[1:])
    except ArgumentError:
        return SiteClaim(node_id)
    identity = node_config.get("peer-name") or node_config.get("partition-id")
    name = hashlib.sha256(to_json([options.superlink, options.key, identity])).hexdigest()
    # Two SuperNodes that run side by side differ at least in the port for their ClientApps.
    words = [*supernode.command, _working_directory(supernode.pid)]
    command = hashlib.sha256(os.fsencode("\0".join(words))).hexdigest()
    return SiteClaim(node_id, name[:32], supernode.pid, supernode.started, command[:32])


def claim_folder(parent: Path, site: SiteClaim) -> tuple[Path, list[Path]]:
    """Claim a folder in ``parent`` for the site; return it and the site's abandoned folders.

    Raises ``OSError`` or ``ValueError`` if ``parent`` cannot be used.
    """
    private_folder(parent, "its folder")
    lock = FolderLock(parent.parent, _WAIT_S)  # else two SuperNodes could take the same folder
    try:
        owners = {path: _owner(path) for path in _newest_first(parent)}
        available = [path for path, owner in owners.items() if _may_take(site, path, owner)]
        same_id = [
            path for path, owner in owners.items() if owner and owner.node_id == site.node_id
        ]
        named = [path for path in available if path.name == str(site.node_id)]
        same_command = [
            p for p in available if (owner := owners[p]) and owner.command == site.command
        ]
        # Without a matching command, a folder is unambiguous only if no other SuperNode has had the
        # same ``name``.
        namesakes = [path for path, owner in owners.items() if owner and owner.name == site.name]
        sole = available if len(namesakes) == 1 else []
        folder = next(iter([*same_id, *named, *same_command, *sole]), None) or _new_folder(
            parent, site.node_id
        )
        if available and folder not in owners:
            log(WARNING, _AMBIGUOUS, ", ".join(map(str, available)), folder)
        private_folder(folder, "its folder")
        if owners.get(folder) != site:
            _write_claim(folder, site, owners.get(folder))
        return folder, [path for path in same_command if path != folder]
    finally:
        lock.release()


def _may_take(site: SiteClaim, folder: Path, owner: SiteClaim | None) -> bool:
    """Return whether a folder is the site's, and no other SuperNode uses it."""
    # Earlier releases wrote no ``SITE`` file. An operator can also assign a folder by renaming it.
    is_named = folder.name == str(site.node_id)
    if owner is None:
        return is_named
    is_same_site = bool(site.name) and owner.name == site.name
    is_own_process = (owner.pid, owner.started) == (site.pid, site.started)
    return (is_named or is_same_site) and (is_own_process or not owner.is_alive)


def _newest_first(parent: Path) -> list[Path]:
    mtimes = {}
    for entry in os.scandir(parent):
        with suppress(OSError):  # a peer may be deleting it
            if entry.is_dir():
                mtimes[Path(entry.path)] = entry.stat().st_mtime
    return sorted(mtimes, key=mtimes.__getitem__, reverse=True)


def _new_folder(parent: Path, node_id: int) -> Path:
    names = (f"{node_id}-{number}" if number > 1 else str(node_id) for number in count(1))
    return next(parent / name for name in names if not (parent / name).exists())


def _owner(folder: Path) -> SiteClaim | None:
    """Return the SuperNode that had a folder last, or None if that is unknown."""
    path = folder / SITE
    try:
        fields = msgspec.json.decode(path.read_bytes(), type=dict)
        return msgspec.convert(SITE_CLAIM.upgrade(fields, fields.get("format"), "it"), SiteClaim)
    except FileNotFoundError:
        return None
    except (OSError, PeerError, msgspec.MsgspecError, RecursionError) as error:
        template = "gossip: %s is ignored, so its folder belongs to the node id in its name: %s"
        log(WARNING, template, path, error)
        return None


def _write_claim(folder: Path, site: SiteClaim, previous: SiteClaim | None) -> None:
    if previous and previous.node_id != site.node_id:
        template = "gossip: this site was Flower node %d before, and keeps its peer in %s."
        log(INFO, template, previous.node_id, folder)
    try:
        write_atomic(folder / SITE, [to_json(site)], durable=True)
    except OSError as error:  # a running peer can work without its disk
        template = "gossip: %s cannot be written, so a new node id may get an empty peer: %s"
        log(WARNING, template, folder / SITE, error.strerror)


class _Process(NamedTuple):
    pid: int
    parent: int
    started: str
    command: list[str]


@cache
def _supernode() -> _Process | None:
    """Return the nearest ancestor of this process that is a SuperNode."""
    process = _process(os.getppid())
    while process is not None:
        # The SuperNode is a script, so its name may follow the interpreter and one option.
        if any(Path(word).name == _PROGRAM for word in process.command[:3]):
            return process
        process = _process(process.parent) if process.parent > 0 else None
    return None


def _working_directory(pid: int) -> str:
    try:
        return os.readlink(_PROC / f"{pid}/cwd")
    except OSError:  # as on macOS
        return ""


def _process(pid: int) -> _Process | None:
    """Return the process with this id; None if there is none, or it has ended."""
    try:
        if (_PROC / "self").exists():
            # Skip the program's name, which may contain any character; see proc(5).
            fields = (_PROC / f"{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
            state, parent, started = fields[0], fields[1], fields[19]
            command = os.fsdecode((_PROC / f"{pid}/cmdline").read_bytes()).split("\0")
        else:  # macOS
            ps = ["ps", "-ww", "-o", "state=,ppid=,lstart=,command=", "-p", str(pid)]
            env = {**os.environ, "LC_ALL": "C", "TZ": "UTC"}  # these change the start time's text
            output = subprocess.run(ps, capture_output=True, check=False, env=env).stdout
            state, parent, *words = os.fsdecode(output).split()
            started, command = " ".join(words[:5]), words[5:]
        return None if state.startswith("Z") else _Process(pid, int(parent), started, command)
    except (OSError, ValueError, IndexError):
        return None
