"""The :class:`Quantizer` protocol for the codecs' number formats, and the registry of formats.

A quantizer encodes one flat float array. A message names the format of each tensor, and the reader
looks it up with :func:`get_quantizer`.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple, Protocol

import numpy as np

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.rng import Words

from .block_int8 import BlockInt4, BlockInt8
from .half import Array, BFloat16, Float16
from .tapered import Tapered


class Quantizer(Protocol):
    """A format that stores floating-point numbers in fewer bytes.

    Attributes
    ----------
    name : str
        Name of the format, also in messages.
    dtype : numpy dtype
        Dtype of the encoded array.
    unit : int
        How many numbers are encoded together, independently of the rest: with a common scale, or
        with the bits of the same random word.
    has_error_floor : bool
        Whether the rounding errors are so large that training stops improving at some error. Users
        must accept this explicitly.
    description : str
        The size of the rounding errors, as part of a sentence.
    max_exact : int
        Arrays of up to so many numbers are sent as they are.
    """

    dtype: ClassVar[np.dtype[np.generic]]
    unit: ClassVar[int]
    has_error_floor: ClassVar[bool]

    @property
    def name(self) -> str: ...

    @property
    def description(self) -> str: ...

    @property
    def max_exact(self) -> int: ...

    def size(self, count: int) -> int:
        """Return the number of elements of the encoded array for ``count`` ordinary numbers."""

    def allows_size(self, size: int, count: int) -> bool:
        """Return whether an encoded array of ``size`` elements can hold ``count`` numbers."""

    def for_values(self, values: Array) -> Quantizer | None:
        """Return the format for these (count,) floats, maybe ``self``; None to send them as is."""

    def encode(self, values: Array, bits: Words | None, weights: Array | None = None) -> Array:
        """Encode (count,) floats as a vector of dtype ``dtype``.

        Without ``bits``, numbers are rounded to nearest. With ``bits``, a stream of random words,
        they are rounded stochastically, so that the expected value is exact. Raises
        ``OverflowError`` with the largest allowed magnitude if a value exceeds it. If the values
        are differences, ``weights`` are the (count,) new weights, against which a format may judge
        its errors.
        """

    def decode(self, coded: Array, count: int, dtype: np.dtype[np.generic]) -> Array:
        """Return the (count,) numbers in a floating ``dtype``. Raises only ``WireError``."""


class ModelFormat(NamedTuple):
    """An entry of ``FOR_MODELS``, from which :mod:`.codec` derives the names of the codecs."""

    quantizer: Quantizer
    works_with_choco: bool = False
    """Whether CHOCO converges with this quantizer at a step size of 1. Top-k would diverge."""
    without_feedback: Quantizer | None = None
    """The variant for rounding whole models without error feedback, if not ``quantizer``."""


_MAX_EXACT = 64
"""Arrays of up to this many numbers are not rounded to 16 bits, unless errors are fed back.

Rounding them would save at most 128 bytes of float32, and disturb the training and the evaluations
of a regression on a column such as the year.
"""

TAPERED_INT8 = Tapered("tapered-int8", refinements=1)
TAPERED_INT4 = Tapered("tapered-int4", refinements=0)

FOR_MODELS = {
    "fp16": ModelFormat(Float16(), works_with_choco=True, without_feedback=Float16(_MAX_EXACT)),
    "bf16": ModelFormat(BFloat16(), works_with_choco=True, without_feedback=BFloat16(_MAX_EXACT)),
    "block-int8": ModelFormat(TAPERED_INT8, works_with_choco=True),
}
"""The quantizers that are precise enough for whole models, by their names in the option codec."""

_ALL: dict[str, Quantizer] = {
    quantizer.name: quantizer
    for quantizer in (
        *(entry.quantizer for entry in FOR_MODELS.values()),
        TAPERED_INT4,
        BlockInt8(),
        BlockInt4(),
    )
}


def get_quantizer(name: str) -> Quantizer:
    """Return the quantizer with this name; raises ``WireError`` if there is none."""
    if name not in _ALL:
        raise WireError(f"the quantizer must be one of {[*_ALL]}, got {name!r}")
    return _ALL[name]
