"""Lets a further call of ``start`` continue the random draws of the earlier ones.

Nodes are drawn by the seed and the round. An app that trains in several short calls would therefore
get the same few nodes in each. So without a ``seed``, the draws of a call skip the earlier rounds.
"""

from __future__ import annotations

import zlib
from weakref import WeakKeyDictionary

from flwr.app import ArrayRecord
from flwr.serverapp import Grid

_LATEST: WeakKeyDictionary[Grid, tuple[int, int]] = WeakKeyDictionary()
"""Grid -> the checksum of its latest initial model, and the rounds drawn until that run's end."""


def rounds_drawn_on(grid: Grid, initial: ArrayRecord) -> int:
    """Return the rounds that precede a training from ``initial``, for a new strategy object.

    A training from the same model as the previous one repeats it, as in a comparison, and so has
    none.
    """
    checksum, num_rounds = _LATEST.get(grid, (0, 0))
    return num_rounds if num_rounds and checksum != _checksum(initial) else 0


def note_draws(grid: Grid, initial: ArrayRecord, num_rounds: int) -> None:
    """Record that a training from ``initial`` has ended with so many rounds drawn in all."""
    _LATEST[grid] = _checksum(initial), num_rounds


def _checksum(model: ArrayRecord) -> int:
    checksum = 0
    for array in model.values():
        checksum = zlib.crc32(array.data, checksum)
    return checksum
