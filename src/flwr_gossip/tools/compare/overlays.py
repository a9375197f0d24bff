"""Lets a trial of ``compare`` read all files, and discards what it writes outside its own folder.

The trial's process enters a mount namespace of its own. There it builds a second root folder, in
which an overlay covers each file system, and moves into it. What can have no overlay, such as a
single mounted file, is read-only. The kernel enforces both, also for C code and for root. No other
process sees these mounts, and they end with the trial.

This needs Linux 5.12, and either root's rights or user namespaces. Run as a program, this file
tests whether the machine has them.
"""

from __future__ import annotations

import ctypes
import os
import re
import subprocess
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir, mkdtemp

_TEST_S = 60.0
_ROOT = Path("/")
KERNEL_FOLDERS = {Path("/dev"), Path("/proc"), Path("/sys")}
"""These stop working if they are covered or copied."""

# From <sched.h> and <sys/mount.h>.
_CLONE_NEWNS, _CLONE_NEWUSER = 0x20000, 0x10000000
_MS_BIND, _MS_REC, _MS_PRIVATE = 0x1000, 0x4000, 0x40000
_SYS_MOUNT_SETATTR, _AT_FDCWD, _AT_RECURSIVE, _MOUNT_ATTR_RDONLY = 442, -100, 0x8000, 1


@cache
def obstacle() -> str:
    """Return why :func:`enter` does not work on this machine; "" if it does."""
    if sys.platform != "linux":
        return "that needs Linux"
    with new_changes() as changes:
        command = [sys.executable, "-P", "-S", __file__, changes]
        try:
            test = subprocess.run(
                command, capture_output=True, text=True, timeout=_TEST_S, check=False
            )
        except subprocess.TimeoutExpired:
            return f"a test of the mounts has not ended within {_TEST_S:g} s"
    if test.returncode:
        return f"this system or container allows no mount namespace ({test.stderr.strip()})"
    return ""


def new_changes() -> TemporaryDirectory[str]:
    """Return a folder for :func:`enter`, which another process must delete after the trial."""
    return TemporaryDirectory(prefix="flwr-gossip-changes-", ignore_cleanup_errors=True)


def enter(changes: Path, own: Path, project: Path) -> None:
    """Send all that this process and its children write outside ``own`` to the folder ``changes``.

    ``project`` is the folder of the original project. The process must have a single thread, as
    after a fork. Raises ``OSError`` if the kernel refuses.
    """
    directory, own = Path.cwd(), own.resolve()
    has_user_namespace = _enter_namespace()
    lines = Path("/proc/self/mountinfo").read_bytes().splitlines()
    names = [re.sub(rb"\\(\d{3})", lambda m: bytes([int(m[1], 8)]), x.split()[4]) for x in lines]
    points = {Path(os.fsdecode(name)) for name in names}
    if has_user_namespace:
        # Its overlays refuse to write below a folder of another owner, such as /var/tmp in /var.
        usual = (gettempdir(), "/var/tmp", os.path.expanduser("~"), project.parent)
        points |= {Path(os.path.realpath(folder)) for folder in usual}
    # Renaming a folder needs redirect_dir, which the kernel allows only to the machine's own root.
    root = _NewRoot(
        changes, points, ["userxattr"] if has_user_namespace else ["redirect_dir=on", ""]
    )
    root.cover(_ROOT)
    root.cover(Path("/dev/shm").resolve())
    # An overlay shows a socket, such as that of the app's database, but cannot connect to it.
    for name in set(re.findall(rb"(?m) (/.*)$", Path("/proc/net/unix").read_bytes())):
        socket = Path(os.path.realpath(os.fsdecode(name)))
        with suppress(OSError):  # it is gone, or another user's
            if socket.is_socket():
                root.keep(socket)
    root.keep(own)
    os.chroot(root.place(_ROOT))
    os.chdir(directory)


def _enter_namespace() -> bool:
    """Enter a private mount namespace; return True if that took a user namespace."""
    user, group, has_user_namespace = os.geteuid(), os.getegid(), False
    try:
        _call("unshare", _CLONE_NEWNS)
    except PermissionError:
        _call("unshare", _CLONE_NEWNS | _CLONE_NEWUSER)
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
        has_user_namespace = True
    _mount("none", _ROOT, "", _MS_REC | _MS_PRIVATE)  # else the machine gets our mounts
    return has_user_namespace


class _NewRoot:
    """A root folder under construction. It starts empty, so a path that is missed stays unchanged.

    Each of the ``points`` gets an overlay of its own, with the first of the ``options`` that works.
    """

    def __init__(self, changes: Path, points: Collection[Path], options: Sequence[str]) -> None:
        self._changes = changes
        self._points = points
        self._options = options
        self._root = Path(mkdtemp(dir=changes))
        if not self._overlay(self._root, self._root):
            # Some file systems cannot hold an overlay's changes, such as NFS and a container's own.
            _mount("tmpfs", changes, "tmpfs", 0)
            self._root.mkdir()
            if not self._overlay(self._root, self._root):
                raise OSError("the kernel refuses overlays")

    def place(self, path: Path) -> Path:
        """Return the place of an absolute path in the new root."""
        return self._root / path.relative_to(_ROOT)

    def keep(self, path: Path) -> None:
        """Show a path as it is."""
        _mount(str(path), self.place(path), "", _MS_BIND | _MS_REC)

    def cover(self, path: Path) -> None:
        """Show a path and all below it, so that nothing there can be changed."""
        if not (os.path.exists(path) and os.path.exists(self.place(path))):
            return  # it is gone, hidden by another mount, or closed to this user
        if path in KERNEL_FOLDERS:
            self.keep(path)
            return
        below = {point for point in self._points if path in point.parents}
        if not self._overlay(path, self.place(path)):
            # In a user namespace, a folder with mounts below it can have no overlay.
            if below and os.access(path, os.R_OK):
                self._cover_entries(path)
                return
            self._make_read_only(path)
        for point in below:
            if below.isdisjoint(point.parents):  # its turn covers those below it
                self.cover(point)

    def _cover_entries(self, folder: Path) -> None:
        """Put a new folder in this one's place, and cover each of its entries there."""
        _mount(mkdtemp(dir=self._changes), self.place(folder), "", _MS_BIND)
        for path in folder.iterdir():
            if os.path.islink(path):
                with suppress(FileNotFoundError):
                    self.place(path).symlink_to(path.readlink())
                continue
            if os.path.isdir(path):
                self.place(path).mkdir()
            else:
                self.place(path).touch()
            self.cover(path)

    def _overlay(self, folder: Path, place: Path) -> bool:
        """Mount an overlay of a folder; return False if it is no folder, or the kernel refuses."""
        handles = []  # since an option cannot hold every name
        try:
            for layer in (folder, mkdtemp(dir=self._changes), mkdtemp(dir=self._changes)):
                handles.append(os.open(layer, os.O_PATH | os.O_DIRECTORY))
            lower, upper, work = (f"/proc/self/fd/{handle}" for handle in handles)
            # Without "volatile", the end of each overlay would wait for all writes to its disk.
            layers = f"lowerdir={lower},upperdir={upper},workdir={work},volatile"
            for option in self._options:
                with suppress(OSError):
                    _mount("overlay", place, "overlay", 0, f"{layers},{option}")
                    return True
            return False
        except OSError:
            return False
        finally:
            for handle in handles:
                os.close(handle)

    def _make_read_only(self, path: Path) -> None:
        try:
            self.keep(path)
        except FileNotFoundError:  # another program has just deleted it
            return
        attributes = (ctypes.c_uint64 * 4)(_MOUNT_ATTR_RDONLY)
        size = ctypes.c_size_t(ctypes.sizeof(attributes))
        place = bytes(self.place(path))
        _call("syscall", _SYS_MOUNT_SETATTR, _AT_FDCWD, place, _AT_RECURSIVE, attributes, size)


def _mount(source: str, target: Path, kind: str, flags: int, options: str = "") -> None:
    names = os.fsencode(source), os.fsencode(target), kind.encode()
    _call("mount", *names, ctypes.c_ulong(flags), options.encode())


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


if __name__ == "__main__":
    _changes = Path(sys.argv[1])
    os.chdir(_ROOT)
    try:
        enter(Path(mkdtemp(dir=_changes)), _changes, _changes)
    except OSError as error:
        sys.exit(error.strerror or str(error))
