"""Measures the replies of the user's train function, which need not be weights, for the codecs.

Update codecs quantize h - z: the function's *reply* minus the *base*, the model
that it got. If the reply is itself a delta or a gradient, that difference is as large as the
weights, and its rounding error can exceed the reply. Such a reply is quantized directly. Both ways
are unbiased, so the choice affects only the size of the error.

Always quantizing the smaller of the two would change the bits of most ordinary runs, in which a
layer's bias now and then passes zero. So the message as a whole must first show that it is not a
model.

A reply may also hide its update behind something far larger that the strategy or the mean takes out
again: a multiple of the base, or masks that the app adds itself. Such an array is sent exactly.
Masked sums measure the step of the mean instead; see ``addons/secure/survey.py``.
"""

from __future__ import annotations

from collections.abc import Collection
from math import fsum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Array

from .block_int8 import BLOCK, in_blocks, peaks_of

_MARGIN = 4
"""A reply is unlikely to be a model if its difference to the base is this many times larger."""

_SAMPLE_SIZE = 16 * BLOCK


class _Magnitudes(NamedTuple):
    """The size of one array's largest numbers in a reply, and in its difference to the base."""

    is_telling: bool
    """False for a short base, which may be near zero by chance, and for a possible variance."""
    reply: float
    difference: float


def _is_no_model(arrays: Collection[_Magnitudes]) -> bool:
    """Return whether a reply looks like a delta: far smaller than its difference to the base.

    That must hold for one array that ``is_telling``, or for the sum over all arrays.
    """
    if any(telling and _MARGIN * reply < difference for telling, reply, difference in arrays):
        return True
    return _MARGIN * fsum(array.reply for array in arrays) < fsum(a.difference for a in arrays)


def hides_update(reply: Array, base: Array, is_update: bool) -> bool:
    """Return :func:`hide_updates` for one array of any dtype and shape."""
    if reply.dtype.kind != "f" or reply.shape != base.shape:
        return False
    return bool(hide_updates(reply.reshape(1, -1), base.reshape(-1), is_update)[0])


def hide_updates(rows: Array, base: Array, is_update: bool) -> NDArray[np.bool_]:
    """Return for each of the replies, (m, count), whether rounding could drown its update.

    With ``is_update``, the training began with ``base``, so a far larger reply has masks in it.
    """

    def square(values: Array) -> Array:
        return np.asarray(np.square(values).sum(axis=1))

    stride = base.size // _SAMPLE_SIZE | 1
    with np.errstate(all="ignore"):
        new = rows[:, ::stride].astype(np.float64)
        old = base[::stride].astype(np.float64) * (new != 0)  # zeros travel exactly, as a mask
        change, base_square = new - old, square(old)
        factors = (new * old).sum(axis=1) / base_square
        unscaled = square(new - factors[:, None] * old)
        # One array may have weights in some places, and changes in others.
        unpacked = square(np.minimum(np.abs(new), np.abs(change)))
        limit = np.minimum(square(new), square(change)) / _MARGIN**2
        return np.asarray((np.fmin(unscaled, unpacked) < limit) | is_update & (base_square < limit))


def rounded_directly(reply: Model, base: Model) -> set[str]:
    """Return the arrays of a reply that an update codec rounds without subtracting the base."""
    pairs = {
        name: (array.reshape(-1), base[name].reshape(-1))
        for name, array in reply.items()
        if array.dtype.kind == "f" and array.size and array.shape == base[name].shape
    }
    # This test also runs on every ordinary message, so it looks only at a sample of each array.
    if not _is_no_model(
        [_magnitudes(*pair, pair[0].size // _SAMPLE_SIZE | 1) for pair in pairs.values()]
    ):
        return set()
    measured = {name: _magnitudes(*pair) for name, pair in pairs.items()}
    return {name for name, array in measured.items() if array.reply < array.difference}


def _magnitudes(reply: Array, base: Array, stride: int = 1) -> _Magnitudes:
    """Return the mean of the blocks' largest magnitudes, which determine the rounding errors."""
    if reply[::stride].any():  # else the sample has missed all numbers of a sparse reply
        reply, base = reply[::stride], base[::stride]
    with np.errstate(all="ignore"):
        # Zeros travel exactly, as a mask.
        difference = np.subtract(reply, base, dtype=np.float32) * (reply != 0)
    peaks = (peaks_of(in_blocks(values)).tolist() for values in (reply, difference))
    # Unlike numpy's sum, fsum gives the same bits on every processor.
    is_telling = base.size >= BLOCK and bool(base.min() < 0)
    return _Magnitudes(is_telling, *(fsum(blocks) / len(blocks) for blocks in peaks))
