"""Deduplicates large mean models on a site's disk, so that their bytes are written only once.

A client may publish the same mean (global model) again: for another round, or in slices as the
*base* for delta compression. Its peer then offers a hard link to the last mean's file, and the
client compares the bytes (:class:`MeanMatcher`). If the file has all of the model's tensors, the
client sends only their offsets, and the peer stores the model as an *excerpt* of that file
(:mod:`..arrays.excerpts`). Otherwise, or if it cannot read the file, the client writes the model as
usual.

Each excerpt has its own hard link, so it outlives the mean that it refers to.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import product
from pathlib import Path

from flwr_gossip.server_free.arrays.excerpts import Excerpt
from flwr_gossip.server_free.arrays.model_files import tensor_ranges
from flwr_gossip.server_free.arrays.models import Model, TensorSpec
from flwr_gossip.server_free.arrays.serialization import CHUNK_BYTES, raw_bytes
from flwr_gossip.server_free.errors import WireError

from .shared_memory import ChunksInFile, Descriptor
from .types import Kind

MAY_REPEAT_A_MEAN = (Kind.ORDERED, Kind.BASE)


class ExcerptChunks(ChunksInFile):
    """The chunks of a model whose tensors are at the offsets ``starts`` of the file ``link``."""

    def __init__(
        self,
        link: Path,
        tensors: Sequence[TensorSpec],
        starts: Sequence[int],
        nbytes: int,
        chunk_bytes: int,
        checksums: Sequence[int],
    ) -> None:
        super().__init__(nbytes, chunk_bytes, checksums)
        self.link = link
        self.starts = tuple(starts)
        try:
            # Kept open, since a model may be dropped while a reader is still receiving it.
            self._file = Descriptor(os.open(link, os.O_RDONLY | os.O_CLOEXEC))
        except OSError as error:
            raise WireError(f"the file of a mean cannot be opened: {error.strerror}") from None
        self._excerpt = Excerpt(self._file.number, tensors, starts)

    def may_block(self, stop: int) -> bool:
        """Return True: the ranges may be anywhere in a file on the disk."""
        return True

    def _read(self, begin: int, end: int) -> bytes:
        return self._excerpt.read(begin, end)


class MeanMatcher:
    """Finds the tensors of a client's models in the file of a mean."""

    def __init__(self) -> None:
        # The end of the last match, by tensor name. The parts of a base are published in order, so
        # a slice of a tensor begins where the previous slice ended.
        self._slice_ends: dict[str, int] = {}

    def starts(self, model: Model, mean: Path) -> list[int]:
        """Return each tensor's offset in the file ``mean``, or [] if any tensor is not found."""
        with suppress(OSError, WireError), mean.open("rb") as file:
            ranges = tensor_ranges(file)
            starts = []
            for name, array in model.items():
                # A mean omits a tied tensor, so look for its bytes under the other names.
                candidates = [ranges[name]] if name in ranges else ranges.values()
                start = self._find(file.fileno(), name, raw_bytes(array), candidates)
                if start is None:
                    return []
                starts.append(start)
            return starts
        return []

    def _find(
        self, descriptor: int, name: str, content: memoryview, ranges: Iterable[tuple[int, int]]
    ) -> int | None:
        """Return where ``content`` begins in one of the ranges of a file, or None."""
        for (begin, end), offset in product(ranges, (self._slice_ends.get(name, 0), 0)):
            start = begin + offset
            if start + len(content) <= end and _has_bytes(descriptor, start, content):
                self._slice_ends[name] = offset + len(content)
                return start
        return None


def _has_bytes(descriptor: int, start: int, content: memoryview) -> bool:
    for offset in range(0, len(content), CHUNK_BYTES):
        expected = content[offset : offset + CHUNK_BYTES]
        # startswith compares a memoryview with memcmp, which is faster than ==.
        if not os.pread(descriptor, len(expected), start + offset).startswith(expected):
            return False
    return True
