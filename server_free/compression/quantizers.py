"""The :class:`Quantizer` protocol, and the registry of quantizers by name."""

from __future__ import annotations

from typing import ClassVar, Protocol

import numpy as np

from ..errors import WireError
from ..rng import Words
from .block_int8 import BlockInt4, BlockInt8
from .half import Array, BFloat16, Float16


class Quantizer(Protocol):
    """A format that stores floating-point numbers in fewer bytes.

    Attributes
    ----------
    name : str
        Name of the format, also in messages.
    dtype : numpy dtype
        Dtype of the encoded array.
    unit : int
        Numbers that are encoded together, independently of others: with a common scale, or with the
        bits of the same random word.
    has_error_floor : bool
        Whether the rounding errors are so large that training stops improving at some error. Users
        must accept this explicitly.
    description : str
        The size of the rounding errors, as part of a sentence.
    """

    name: ClassVar[str]
    dtype: ClassVar[np.dtype[np.generic]]
    unit: ClassVar[int]
    has_error_floor: ClassVar[bool]
    description: ClassVar[str]

    def size(self, count: int) -> int:
        """Return the number of elements of the encoded array for ``count`` numbers."""

    def encode(self, values: Array, bits: Words | None) -> Array:
        """Encode (count,) floats as an array of shape (size(count),) and dtype ``dtype``.

        Without ``bits``, numbers are rounded to nearest. With it, a stream of random words, they
        are rounded stochastically, so that the expected value is exact. Raises ``OverflowError``
        with the largest allowed magnitude if a value exceeds it.
        """

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the (count,) numbers in a floating ``dtype``. No input raises an error."""


_ALL: dict[str, Quantizer] = {
    one.name: one for one in (Float16(), BFloat16(), BlockInt8(), BlockInt4())
}
NAMES = tuple(name for name in _ALL if name != BlockInt4.name)
"""The quantizers that are precise enough for whole models."""


def get_quantizer(name: str) -> Quantizer:
    """Return the quantizer with this name; raises ``WireError`` if there is none."""
    if name not in _ALL:
        raise WireError(f"the quantizer is {name!r}, allowed are {[*_ALL]}")
    return _ALL[name]
