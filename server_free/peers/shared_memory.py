"""Shared memory through which clients pass large models to the peer on the same machine.

The peer creates an empty file, the client writes the model into it, and the peer serves the model
from that file. That saves sending the bytes through a socket.

The peer deletes the name of the file as soon as it is complete. The content stays until the file is
closed, so the system frees it even if the peer is killed.
"""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self, overload

from ..errors import WireError
from ..files import TemporaryFolder
from ..serialization import Chunk, StoredChunks

MEMORY = "/dev/shm"


class SharedFiles:
    """Creates the files into which clients write their models.

    Parameters
    ----------
    base : str | None (default: None)
        Where to create the folder for them. By default ``/dev/shm``, which is in memory, or the
        folder for temporary files if that does not exist.
    share : callable, optional
        Gives the group of the clients the permissions for a path, if they run under another user.
    """

    def __init__(
        self, base: str | None = None, share: Callable[[Path, int], None] | None = None
    ) -> None:
        import resource  # not at the top: Windows lacks it, and in-process runs import this module

        self._folder = TemporaryFolder(base or (MEMORY if os.access(MEMORY, os.W_OK) else None))
        self._share = share or (lambda path, mode: None)
        self._share(self._folder.path, 0o710)
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        # Each model keeps a file open; connections and the store need descriptors as well.
        self._max_open = 4096 if soft < 0 else soft // 4
        self._files: list[int] = []

    def create(self) -> SharedFile | None:
        """Return a new file, or None if too many are open or it cannot be created."""
        if len(self._files) >= self._max_open:
            return None
        path = self._folder.path / secrets.token_hex(16)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            file = _Descriptor(os.open(path, flags, 0o600), self._files)
            self._share(path, 0o620)
        except OSError:
            return None
        return SharedFile(path, file)

    def held_bytes(self) -> int:
        """Return the size of the open files, which is not in the memory of any process."""
        total = 0
        for number in tuple(self._files):
            with suppress(OSError):  # another thread has closed it
                total += os.fstat(number).st_size
        return total

    def close(self) -> None:
        """Delete the folder; open files stay readable until they are closed."""
        self._folder.close()


class _Descriptor:
    """An open file that is closed when its last user is gone.

    A mailbox may drop a model while it is still being sent to a reader.
    """

    def __init__(self, number: int, among: list[int]) -> None:
        self.number, self._among = number, among
        among.append(number)

    def __del__(self) -> None:
        self._among.remove(self.number)
        os.close(self.number)


class SharedFile:
    """A file that a client is asked to write; its name is deleted at the end of a ``with``."""

    def __init__(self, path: Path, file: _Descriptor) -> None:
        self.path, self._file = path, file

    def read(self, nbytes: int, chunk_bytes: int, checksums: Sequence[int]) -> FileChunks:
        """Return the chunks in the file; raises ``WireError`` if its size is not as stated."""
        size = os.fstat(self._file.number).st_size
        if chunk_bytes <= 0 or len(checksums) != -(-nbytes // chunk_bytes):
            raise WireError(f"{nbytes} bytes in a file came with {len(checksums)} checksums")
        if size != nbytes:
            raise WireError(f"the file has {size} bytes, the header states {nbytes}")
        return FileChunks(self._file, nbytes, chunk_bytes, tuple(checksums))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Delete the name of the file; its content stays until it is closed."""
        self.path.unlink(missing_ok=True)


class FileChunks(StoredChunks):
    """The chunks of a model in a file, read on access."""

    def __init__(
        self, file: _Descriptor, nbytes: int, chunk_bytes: int, checksums: tuple[int, ...]
    ) -> None:
        self._file, self._nbytes = file, nbytes
        self._chunk_bytes, self._checksums = chunk_bytes, checksums

    def __len__(self) -> int:
        return len(self._checksums)

    @overload
    def __getitem__(self, index: int) -> Chunk: ...

    @overload
    def __getitem__(self, index: slice) -> tuple[Chunk, ...]: ...

    def __getitem__(self, index: int | slice) -> Chunk | tuple[Chunk, ...]:
        if isinstance(index, slice):
            return tuple(self[number] for number in range(*index.indices(len(self))))
        number = range(len(self))[index]
        return Chunk(self.joined(number, number + 1), self._checksums[number])

    @property
    def checksums(self) -> Sequence[int]:
        """The CRC-32 of each chunk as stated by the client; readers check them."""
        return self._checksums

    @property
    def chunk_bytes(self) -> int:
        """The size of each chunk except the last."""
        return self._chunk_bytes

    def joined(self, start: int, stop: int) -> bytes:
        """Return the bytes of the chunks from ``start`` to before ``stop``."""
        begin, end = start * self._chunk_bytes, min(stop * self._chunk_bytes, self._nbytes)
        data = os.pread(self._file.number, end - begin, begin)
        if len(data) != end - begin:
            raise WireError(f"the file of a model was truncated to {begin + len(data)} bytes")
        return data


def write_chunks(path: str, chunks: Iterable[Chunk], owner: int | None = None) -> list[int]:
    """Write a model into the file that the own peer has created; return the checksums.

    ``owner`` is the user id of the peer, by default that of this process.

    Raises
    ------
    OSError
        If the file cannot be reached or written, for example because the peer runs in another
        container or memory is short.
    """
    number = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        found = os.fstat(number)
        owner = os.geteuid() if owner is None else owner
        # A wrong path must never cost anybody data.
        if not stat.S_ISREG(found.st_mode) or found.st_uid != owner or found.st_size:
            raise OSError(f"{path} is not an empty file of the peer's user")
        return [_write(number, chunk) for chunk in chunks]
    finally:
        os.close(number)


def _write(number: int, chunk: Chunk) -> int:
    """Write all bytes, since ``os.write`` may write only some; return the checksum."""
    left = memoryview(chunk.data)
    while left:
        left = left[os.write(number, left) :]
    return chunk.crc32
