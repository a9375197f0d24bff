"""The form in which the user's code gets a model: its names, their order, and integer dtypes.

With FedAvg, the model after a round has the arrays that the clients have returned, under their
names. Between nodes, a model always has the signature of the run, which is usually that of the
initial arrays. An :class:`ArrayLayout` turns such a model into the one that FedAvg would have.
"""

from __future__ import annotations

import math
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.support.logs import sanitize

from .models import SEPARATOR, Model, Signature, signature_bytes
from .roles import checksum
from .serialization import DTYPES, MAX_DIMENSIONS

Array = NDArray[Any]

Names = tuple[tuple[str, str], ...]
"""For each array of a reply, in order: its name there, and the initial array whose place it takes.

Empty for a reply with all initial names in their order.
"""

KEEP = "keep"
DROP = "drop"
UNRETURNED = (KEEP, DROP)

MAX_NAME = 1000

_MAX_ARRAYS = 100_000


_ROUNDING = 1e-14
"""The mean of equal numbers in float64 differs from them by less than this share."""


class ArrayLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The form of the latest replies, and the rules by which a run follows it.

    Attributes
    ----------
    names : Names
        The arrays that are handed out.
    drops : bool
        Whether arrays that a reply leaves out are no longer handed out.
    any_place : bool
        Whether a returned array may take the place of any initial one of its shape. That is so if
        models are only averaged, and all places are treated alike.
    follows_shapes : bool
        Whether the run takes the shapes of the first training, if they are not the initial ones.
    fixed_by : str
        If it does not, the options that rule it out, as a phrase for error messages.
    has_stand_ins : bool
        Whether it has taken them. Zeros then stand in for the initial arrays that had other shapes.
    integers : dict of str to (str, int)
        The integer and bool arrays that travel in float64, which is the dtype of FedAvg's mean,
        with their initial dtype and :func:`checksum`. They have that dtype again while they are
        unchanged, so indices stay usable, and so does a whole step counter in int64.
    keeps_all : bool
        Whether all arrays are handed out, also those that an earlier mean of this run has dropped.
    attempt : str
        If the order may be repeated with all arrays, an id that its repetitions share.
    """

    names: Names = ()
    drops: bool = False
    any_place: bool = False
    follows_shapes: bool = False
    fixed_by: str = ""
    has_stand_ins: bool = False
    integers: dict[str, tuple[str, int]] = {}
    keeps_all: bool = False
    attempt: str = ""

    def keeping_all(self) -> ArrayLayout:
        """Return the layout of a run that no longer drops arrays."""
        return msgspec.structs.replace(self, names=(), drops=False, any_place=False, keeps_all=True)

    def with_names(self, names: Names) -> ArrayLayout:
        """Return the layout of a model that has got these names."""
        return self if self.keeps_all else msgspec.structs.replace(self, names=names)

    def after(self, returned: Names, whole: Signature) -> ArrayLayout:
        """Return the layout that follows a reply with these names."""
        is_renamed = len(returned) == len(whole) and any(outer != name for outer, name in returned)
        is_followed = self.drops or is_renamed
        return self.with_names(returned if is_followed else ())

    def pairs(self, model: Model) -> Names:
        """Return the outer and the initial name of each array that is handed out."""
        return self.names or tuple((name, name) for name in model)

    def arranged(self, model: Model) -> Model:
        """Return a model with the initial names as the user's code gets it."""
        if not self.names and not self.integers:
            return model
        return {outer: self._narrowed(name, model[name]) for outer, name in self.pairs(model)}

    def by_initial_names(self, arranged: Model, whole: Signature) -> Model:
        """Return the arrays of an arranged model under their initial names."""
        if self.names:
            return {name: arranged[outer] for outer, name in self.names}
        return {spec.name: arranged[spec.name] for spec in whole}  # a digest ignores the order

    def _narrowed(self, name: str, array: Array) -> Array:
        if name not in self.integers or array.dtype.kind != "f":
            return array
        dtype, initial = self.integers[name]
        is_counter = dtype == "int64" and array.size == 1 and np.abs(array).max() < 2**40
        is_whole = is_counter and np.allclose(array, np.rint(array), rtol=_ROUNDING, atol=0)
        if is_whole or checksum(array) == initial:
            return np.asarray(np.rint(array), dtype)
        return array


def omitted_arrays(names: Names, whole: Signature) -> set[str]:
    """Return the initial arrays that a reply with these names lacks."""
    return {spec.name for spec in whole} - {name for _, name in names} if names else set()


def widened(array: Array) -> Array | None:
    """Return an integer or bool array as floats; None for others, or if a number would change."""
    if array.dtype.kind not in "biu":
        return None
    wide = array.astype(np.float64)
    with np.errstate(invalid="ignore"):
        return wide if np.array_equal(wide.astype(array.dtype), array) else None


def check_shapes(shapes: Signature, max_bytes: int) -> None:
    """Raise ``ValueError`` unless a model of at most ``max_bytes`` can have this signature."""
    if len(shapes) > _MAX_ARRAYS:
        raise ValueError(f"it has {len(shapes)} arrays, above the limit of {_MAX_ARRAYS}")
    for spec in shapes:
        name = sanitize(spec.name)
        if spec.dtype not in DTYPES:
            raise ValueError(f"{name!r} has the dtype {sanitize(spec.dtype)!r}, which has no mean")
        is_valid = len(spec.shape) <= MAX_DIMENSIONS and min(spec.shape, default=0) >= 0
        if not is_valid or math.prod(length or 1 for length in spec.shape) > max_bytes:
            raise ValueError(f"{name!r} has the impossible shape {sanitize(str(spec.shape))}")
    check_names(tuple((spec.name, spec.name) for spec in shapes), shapes)
    if signature_bytes(shapes) > max_bytes:
        raise ValueError(f"it has {signature_bytes(shapes)} bytes, above the limit of {max_bytes}")


def check_names(names: Names, whole: Signature) -> None:
    """Raise ``ValueError`` unless a reply in a run with this signature can have these names."""
    free = {spec.name for spec in whole}
    for outer, name in names:
        if name not in free:
            raise ValueError(f"the model has no further array {sanitize(name)!r}")
        if len(outer) > MAX_NAME or SEPARATOR in outer:
            raise ValueError(f"{sanitize(outer)!r} is no valid name of an array")
        free.remove(name)
    if len(dict(names)) < len(names):
        raise ValueError("two arrays have the same name")
