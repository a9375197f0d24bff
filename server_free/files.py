"""File utilities: reading users' text files, atomic writes, folder locks and temporary folders.

:class:`Journal` is the crash-safe, append-only log in which checkpoints are recorded.
"""

from __future__ import annotations

import errno
import gzip
import json
import os
import re
import secrets
import shutil
import tempfile
import time
import zlib
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from .errors import CheckpointError, PlanError

FOR_ALL = 0o666
"""File mode that leaves the permissions to the umask."""

TEMPORARY = ".part"
"""Suffix of a file that is being written. Such files left by a crash may be deleted."""

LOCK_FILE = ".lock"
POLL_S = 0.05

_BINARY = getattr(os, "O_BINARY", 0)
"""Without this flag, Windows changes the line endings in all that is written."""


def to_json(record: Any) -> bytes:
    """Return a record as JSON, with null for NaN.

    File names may contain lone surrogates, which are not valid Unicode; U+FFFD replaces them.
    """
    try:
        return msgspec.json.encode(record, enc_hook=_builtin)
    except UnicodeEncodeError:
        builtins = msgspec.to_builtins(record, str_keys=True, enc_hook=_builtin)
        text = json.dumps(builtins, ensure_ascii=False)
        return re.sub("[\ud800-\udfff]", "\ufffd", text).encode()


def _builtin(value: Any) -> Any:
    """Convert a numpy scalar or array to Python numbers, and any other object to a string."""
    return getattr(value, "tolist", value.__str__)()


class FolderInUse(OSError):
    """Another process has locked the folder; the message has its process id."""


def read_text(path: str | os.PathLike[str], max_bytes: int = 1 << 26) -> str:
    """Return the text of a UTF-8 file of up to ``max_bytes``; unpack it if its name ends in .gz.

    Raises ``PlanError``, which names the file and the reason.
    """
    opener = gzip.open if Path(path).suffix.lower() == ".gz" else open
    content = bytearray()
    try:
        with opener(path, "rb") as file:
            while len(content) <= max_bytes and (chunk := file.read(1 << 20)):
                content += chunk
    except (OSError, EOFError, zlib.error, ValueError) as error:  # ValueError: a zero in the path
        reason = getattr(error, "strerror", None) or error
        raise PlanError(f"{Path(path)} cannot be read: {reason}.") from error
    if len(content) > max_bytes:
        raise PlanError(f"{path} is too large: the limit is {max_bytes:,} bytes of text.")
    if b"\0" in content:
        raise PlanError(
            f"{path} is not text in UTF-8: it may be UTF-16, a workbook or an archive. Save it as "
            'UTF-8, in a spreadsheet as "CSV UTF-8". The name of a gzipped file must end in .gz.'
        )
    try:
        return content.decode("utf-8-sig")  # editors may write a byte order mark
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise PlanError(
            f"{path} is not text in UTF-8: line {line} has another encoding. Save it as UTF-8, in "
            'a spreadsheet as "CSV UTF-8".'
        ) from error


def write_atomic(
    path: Path, parts: Iterable[bytes | memoryview], *, durable: bool = False, mode: int = 0o600
) -> None:
    """Write a file atomically: it appears under its name when it is complete.

    Parameters
    ----------
    path : Path
        The file, which is replaced if it exists.
    parts : Iterable[bytes | memoryview]
        The content.
    durable : bool (default: False)
        Whether the file must survive a power failure once this returns. Otherwise it survives a
        crash of this process only.
    mode : int (default: 0o600)
        File mode before the umask is applied; by default only this user has access.

    Raises
    ------
    OSError
        If it cannot be written. The old file is then unchanged.
    """
    temporary = path.with_name(f"{path.name}.{secrets.token_hex(4)}{TEMPORARY}")
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | _BINARY
    try:
        with open(os.open(temporary, flags, mode), "wb") as file:
            file.writelines(parts)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
    if durable:
        sync_name(path)


def sync_name(path: Path) -> None:
    """Fsync the parent folder, so that a file's new name survives a power failure."""
    if hasattr(os, "O_DIRECTORY"):  # Windows cannot open folders
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def delete_unfinished(folder: Path) -> None:
    """Delete what a killed :func:`write_atomic` left in a folder; nobody may be writing there."""
    for path in folder.glob(f"*.{'[0-9a-f]' * 8}{TEMPORARY}"):
        path.unlink(missing_ok=True)


def flower_home() -> Path:
    """Return Flower's folder for this user, in which peers and relays keep their keys too."""
    return Path(os.environ.get("FLWR_HOME") or "~/.flwr").expanduser()


def private_folder(folder: Path, field: str) -> Path:
    """Return ``folder``; create it with access for this user only if it does not exist.

    Raises
    ------
    ValueError
        If it is no folder, this user cannot write in it, or other users can; ``field`` names it in
        the message.
    """
    if not hasattr(os, "geteuid"):
        raise ValueError(
            f"{field} is {str(folder)!r}, which needs the file locks and permissions of Linux or "
            "macOS. Leave it out, or use WSL on Windows"
        )
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.stat()
        if not os.access(folder, os.W_OK | os.X_OK):
            raise PermissionError(errno.EACCES, "it is read-only")
    except OSError as error:
        raise ValueError(
            f"{field} is {str(folder)!r}, which cannot be used: {error.strerror}. Give a folder "
            "that this user can write in"
        ) from None
    if status.st_uid != os.geteuid() or status.st_mode & 0o022:
        raise ValueError(
            f"{field} is {str(folder)!r}, where other users can write. Give a folder of your own, "
            f"or run: chmod 700 {folder}"
        )
    return folder


class FolderLock:
    """An exclusive lock on a folder. The system releases it when the process ends, even by a crash.

    A forked child does not inherit the lock. Otherwise a worker that outlives its parent would keep
    the folder locked, and the parent would seem to be alive.

    Parameters
    ----------
    folder : Path
        An existing folder.
    wait_s : float (default: 0.0)
        How long to wait for another process to release the lock.

    Raises
    ------
    FolderInUse
        If another process, or another lock in this process, still holds it.
    OSError
        If the system or the file system has no locks.
    """

    def __init__(self, folder: Path, wait_s: float = 0.0) -> None:
        self._file = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
        # Register before waiting: a child forked during the wait would otherwise share the lock.
        _watch_forks()
        _held_locks.add(self)
        try:
            self._acquire(folder, time.monotonic() + wait_s)
        except BaseException:
            self.release()
            raise

    def _acquire(self, folder: Path, deadline: float) -> None:
        try:
            import fcntl
        except ImportError:  # Windows
            raise OSError(errno.ENOLCK, "this system has no file locks") from None
        while True:
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    holder = os.pread(self._file, 20, 0).decode(errors="replace").strip()
                    raise FolderInUse(f"{folder} is in use by process {holder}") from None
            time.sleep(POLL_S)
        # The PID serves only the error above, and locking must work on a full disk.
        with suppress(OSError):
            os.ftruncate(self._file, 0)
            os.pwrite(self._file, f"{os.getpid()}\n".encode(), 0)

    def release(self) -> None:
        """Release the lock, if this process still has it."""
        with suppress(KeyError, OSError):  # NFS may report a failed write of the PID only on close.
            _held_locks.remove(self)
            os.close(self._file)


_held_locks: set[FolderLock] = set()


@cache
def _watch_forks() -> None:
    def leave_to_parent() -> None:
        for lock in list(_held_locks):
            lock.release()  # closes the child's copy, which leaves the parent's lock alone

    if hasattr(os, "register_at_fork"):  # Windows has no fork
        os.register_at_fork(after_in_child=leave_to_parent)


def delete_folder(folder: Path) -> None:
    """Delete a folder and its content as far as possible; never raises ``OSError``."""
    shutil.rmtree(folder, ignore_errors=True)


class TemporaryFolder:
    """A new temporary folder that only this user can enter.

    The owning process keeps it locked. If that process is killed, the next process to create a
    folder with the same ``base`` and ``prefix`` deletes it. Unlike a process id, the lock also
    tells whether an owner in another container is alive.

    Parameters
    ----------
    base : str | None (default: None)
        Where to create it, by default in the system's folder for temporary files.
    prefix : str (default: "flwr-gossip-")
        The beginning of its name.
    delete : callable (default: delete_folder)
        Deletes this folder at the end, and those of killed processes.

    Attributes
    ----------
    path : Path
        The folder.
    """

    def __init__(
        self,
        base: str | None = None,
        prefix: str = "flwr-gossip-",
        delete: Callable[[Path], None] = delete_folder,
    ) -> None:
        self._delete, self._lock = delete, ExitStack()
        parent = Path(base or tempfile.gettempdir())
        for file in parent.glob(f"{prefix}*.tmp/{LOCK_FILE}"):
            with suppress(OSError):  # its owner is alive, or another process has just deleted it
                # Another user could have put a link to one of our files in place of the lock.
                if hasattr(os, "geteuid") and file.parent.lstat().st_uid == os.geteuid():
                    FolderLock(file.parent).release()
                    delete(file.parent)
        new = Path(tempfile.mkdtemp(prefix=prefix, dir=parent))
        with suppress(OSError):  # a network file system without locks: nothing is ever swept there
            self._lock.callback(FolderLock(new).release)
        # Other processes look for this suffix, so they cannot find the folder before it is locked.
        self.path = new.rename(f"{new}.tmp")

    def close(self) -> None:
        """Delete the folder."""
        self._lock.close()  # first, because NFS keeps open files in their folder
        self._delete(self.path)


Record = dict[str, Any]


class Journal:
    """An append-only file of JSON records, each with a checksum.

    A last record that was truncated by a crash is ignored and overwritten.

    Parameters
    ----------
    path : Path
        The file. If it does not exist, it is created with access for this user only.

    Attributes
    ----------
    records : tuple of dict
        The records that were in the file when it was opened.

    Raises
    ------
    CheckpointError
        If a record before the last one is damaged.
    OSError
        If the file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
        self.records, self._end = _read_records(path)

    def append(self, record: Record) -> None:
        """Append a record, which survives a power failure once this returns.

        Raises
        ------
        OSError
            If it cannot be written. The next record then overwrites what was written of it.
        """
        line = _encode_record(record)
        with self._path.open("r+b") as file:
            file.truncate(self._end)  # a failed write may have left part of a record
            file.seek(self._end)
            file.write(line)
            file.flush()
            os.fsync(file.fileno())
        self._end += len(line)

    def replace(self, records: Iterable[Record]) -> None:
        """Replace all records atomically; raises ``OSError`` as :func:`write_atomic` does."""
        lines = [_encode_record(record) for record in records]
        write_atomic(self._path, lines, durable=True)
        self._end = sum(map(len, lines))


def _encode_record(record: Record) -> bytes:
    # Avoid msgspec, which writes NaN as null: a NaN metric must be read back as NaN.
    text = json.dumps(record, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


def _read_records(path: Path) -> tuple[tuple[Record, ...], int]:
    """Return the records and the offset at which the last one ends."""
    records, end, content = [], 0, path.read_bytes()
    for number, line in enumerate(content.splitlines(keepends=True), start=1):
        checksum, _, text = line.removesuffix(b"\n").partition(b" ")
        if not line.endswith(b"\n") or checksum != b"%08x" % zlib.crc32(text):
            # Only the last line can be torn. A complete but invalid first line may mean that this
            # is somebody else's file.
            if end + len(line) < len(content) or (number == 1 and line.endswith(b"\n")):
                raise CheckpointError(
                    f"{path} is damaged at line {number}: its CRC-32 differs. Restore it from a "
                    "copy, or start a new run with another folder."
                )
            break
        records.append(json.loads(text))
        end += len(line)
    return tuple(records), end
