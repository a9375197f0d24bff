"""Deduplication on disk: reads a model whose tensors are byte ranges of another model's file.

A site's peer stores the same mean model several times: under two rounds, and in slices as the base
against which the next update is compressed. Only the first copy has the bytes. The other copies are
*excerpts*, which list the offset of each tensor in the first copy's file.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from flwr_gossip.server_free.errors import WireError

from .models import TensorSpec
from .serialization import tensor_bytes, tensor_offsets


class Excerpt:
    """A model's serialized buffer, whose ``tensors`` are at the offsets ``starts`` of an open file.

    Raises ``WireError`` if a tensor lies outside the file.
    """

    def __init__(
        self, descriptor: int, tensors: Sequence[TensorSpec], starts: Sequence[int]
    ) -> None:
        if len(starts) != len(tensors):
            raise WireError(f"it has {len(tensors)} tensors, but positions for {len(starts)}")
        sizes = [tensor_bytes(spec) for spec in tensors]
        self._descriptor = descriptor
        self._ranges = list(zip(tensor_offsets(tensors)[:-1], sizes, starts, strict=True))
        file_bytes = os.fstat(descriptor).st_size
        if not all(0 <= start <= file_bytes - size for _, size, start in self._ranges):
            raise WireError(f"it refers to tensors outside of a file with {file_bytes} bytes")

    def read(self, begin: int, end: int) -> bytes:
        """Return a range of the buffer; raises ``OSError`` if the file cannot be read."""
        pieces, position = [], begin
        for offset, size, start in self._ranges:
            low, high = max(offset, begin), min(offset + size, end)
            if low < high:
                pieces.append(bytes(low - position))  # the zeros that align a tensor
                pieces.append(os.pread(self._descriptor, high - low, start + low - offset))
                position = high
        return b"".join(filter(None, [*pieces, bytes(end - position)]))
