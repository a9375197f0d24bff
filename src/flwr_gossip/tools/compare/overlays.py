"""Starts a program that can read some real folders and files, but cannot change them.

The copy of a project links to what is too large to copy, such as ``../data``. A process with the
trials gets a mount namespace of its own, in which an overlay covers each target of such a link.
What a trial writes there goes to the scratch folder. A target that can have no overlay, such as a
single file or a folder with further mounts, is read-only. The kernel enforces both, also for C code
and for root. No other process sees these mounts, and they end with this one.

This needs Linux 5.12, and either root's rights or user namespaces. It is a program of its own,
since only a process with a single thread can enter a user namespace.
"""

from __future__ import annotations

import ctypes
import json
import os
import re
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp

_TARGETS = "linked.json"

# From <sched.h> and <sys/mount.h>.
_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = 442, -100, 0x8000, 1


def note_targets(scratch: Path, targets: Sequence[Path]) -> None:
    """Record the resolved paths that :func:`command` covers."""
    (scratch / _TARGETS).write_text(json.dumps(sorted(set(map(str, targets)))))


def command(scratch: Path, writable: Sequence[Path] = ()) -> list[str]:
    """Return the words to put before a program's command; alone, they only test the mounts.

    ``scratch`` and the ``writable`` folders stay as they are, even inside a target.
    """
    folders = [str(folder.resolve()) for folder in (scratch, *writable)]
    return [sys.executable, "-P", __file__, json.dumps(folders)]


def _cover(scratch: Path, writable: Sequence[Path]) -> None:
    targets = {Path(name) for name in json.loads((scratch / _TARGETS).read_text())}
    options = _enter_namespace()
    lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
    points = [re.sub(rb"\\(\d{3})", lambda m: bytes([int(m[1], 8)]), x.split()[4]) for x in lines]
    # An overlay would hide the mounts below it.
    with_mounts = {parent for point in points for parent in Path(os.fsdecode(point)).parents}
    # Opened first, since the names may be covered by the time that they are needed.
    originals = {folder: _handle(folder) for folder in writable}
    changes = Path(mkdtemp(prefix="changes-", dir=originals[scratch]))
    for path in sorted(targets.union(writable)):  # a folder comes before its content
        if path in originals:
            _mount(originals[path], path, "", _MS_BIND | _MS_REC)
        elif path in with_mounts or not _overlay(path, changes, options):
            with suppress(FileNotFoundError):  # it was deleted after the copy was made
                _make_read_only(path)
    os.chdir(Path.cwd())  # into the new mounts


def _enter_namespace() -> str:
    """Enter a mount namespace, and return the options that overlays need in it."""
    user, group, options = os.geteuid(), os.getegid(), ""
    try:
        _call("unshare", _CLONE_NEWNS)
    except PermissionError:
        _call("unshare", _CLONE_NEWNS | _CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
        options = ",userxattr"
    _mount("none", Path("/"), "", _MS_REC | _MS_PRIVATE)  # else the machine gets our mounts
    return options


def _overlay(folder: Path, changes: Path, options: str) -> bool:
    """Cover a folder with an overlay; return False if it is no folder, or the kernel refuses."""
    try:
        lower = os.open(folder, os.O_PATH | os.O_DIRECTORY)
    except OSError:
        return False
    try:
        upper, work = mkdtemp(dir=changes), mkdtemp(dir=changes)
        layers = f"lowerdir=/proc/self/fd/{lower},upperdir={upper},workdir={work}"
        _mount("overlay", folder, "overlay", 0, layers + options)
    except OSError:
        return False
    finally:
        os.close(lower)
    return True


def _make_read_only(path: Path) -> None:
    _mount(str(path), path, "", _MS_BIND | _MS_REC)
    attributes = (ctypes.c_uint64 * 4)(_MOUNT_ATTR_RDONLY)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _call("syscall", _SYS_MOUNT_SETATTR, _AT_FDCWD, bytes(path), _AT_RECURSIVE, attributes, size)


def _handle(folder: Path) -> str:
    return f"/proc/self/fd/{os.open(folder, os.O_PATH)}"


def _mount(source: str, target: Path, kind: str, flags: int, options: str = "") -> None:
    names = os.fsencode(source), os.fsencode(target), kind.encode()
    _call("mount", *names, ctypes.c_ulong(flags), options.encode())


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    _folders = [Path(name) for name in json.loads(sys.argv[1])]
    try:
        _cover(_folders[0], _folders)
    except OSError as error:
        sys.exit(error.strerror)
    if sys.argv[2:]:
        os.execv(sys.argv[2], sys.argv[2:])  # which drops the rights of a user namespace
