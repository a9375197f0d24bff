"""Converts between the model that nodes exchange and the arrays that the user's code expects.

With FedAvg, the model after a round has the arrays that the clients have returned, under the names
in their replies. Between nodes, a model always has the run's *signature* (names, shapes and
dtypes), usually taken from the initial arrays. An :class:`ArrayLayout` renames, reorders, drops and
casts these arrays, so that the user's code gets the model that FedAvg would give it. The ServerApp
sends the layout with its requests, and both sides update it from the train replies.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

import msgspec
import numpy as np
from numpy.typing import DTypeLike

from flwr_gossip.server_free.support.logs import format_list, sanitize

from .models import SEPARATOR, Model, Signature, TensorSpec, signature_bytes
from .roles import Array, checksum
from .serialization import DTYPES, MAX_DIMENSIONS

Names = tuple[tuple[str, str], ...]
"""For each array of a reply, in order: its name there, and the initial array that it replaces.

Empty for a reply with all initial names in their initial order.
"""

KEEP = "keep"
DROP = "drop"
UNRETURNED = (KEEP, DROP)
"""The values of the option ``unreturned``, for arrays that a reply omits."""

MAX_NAME = 1000

MAX_ARRAYS = 100_000


_ROUNDING = 1e-14
"""A bound on the relative rounding error of the float64 mean of equal numbers."""


class ArrayLayout(msgspec.Struct, frozen=True, omit_defaults=True):
    """The array names of the latest replies, and the rules by which a run adapts to new replies.

    Attributes
    ----------
    names : Names
        The arrays that the user's code gets.
    drops : bool
        Whether the user's code no longer gets the arrays that a reply omits.
    any_place : bool
        Whether a returned array may be matched with any initial array of its shape. That is safe if
        models are only averaged, and all arrays are treated alike.
    follows_shapes : bool
        Whether the run adopts other shapes that the local updates of round 1 return.
    fixed_by : str
        The options that rule out ``follows_shapes``, as a phrase for error messages.
    follows_dtypes : bool
        Whether the run adopts wider floats that they return.
    follows_later : bool
        Whether the same holds in all later rounds.
    repeats : bool
        Whether the order's first round has been trained, and is repeated with the adopted form.
    has_stand_ins : bool
        Whether the run has adopted new shapes. The initial arrays that had other shapes are then
        replaced with zeros, as placeholders.
    integers : dict of str to (str, int)
        The integer and bool arrays that travel in float64, which is the dtype of FedAvg's mean,
        with their initial dtype and :func:`checksum`. They are cast back while they are unchanged,
        so indices stay usable. An int64 step counter is cast back while it is a whole number.
    predates_0_15 : bool
        Whether the training began before version 0.15. Its stored models keep their dtypes, so
        wider replies and means of integers are rounded. It also needs no option ``unreturned``.
    keeps_all : bool
        Whether the user's code gets all arrays, even if an earlier mean of this run has dropped
        some.
    attempt : str
        If the order may be repeated with all arrays, an id that its repetitions share.
    """

    names: Names = ()
    drops: bool = False
    any_place: bool = False
    follows_shapes: bool = False
    fixed_by: str = ""
    follows_dtypes: bool = False
    follows_later: bool = False
    repeats: bool = False
    has_stand_ins: bool = False
    integers: dict[str, tuple[str, int]] = {}
    predates_0_15: bool = False
    keeps_all: bool = False
    attempt: str = ""

    @property
    def may_restart(self) -> bool:
        """True if local updates may change the run's signature."""
        return self.follows_shapes or self.follows_dtypes

    def may_restart_in(self, round: int) -> bool:
        """Return whether the local updates of this round may change the run's signature."""
        return self.may_restart and (round == 1 or self.follows_later)

    def keeping_all(self) -> ArrayLayout:
        """Return the layout of a run that no longer drops arrays."""
        return msgspec.structs.replace(self, names=(), drops=False, any_place=False, keeps_all=True)

    def with_names(self, names: Names) -> ArrayLayout:
        """Return the layout with these names, unless it keeps all arrays."""
        return self if self.keeps_all else msgspec.structs.replace(self, names=names)

    def after(self, returned: Names, signature: Signature) -> ArrayLayout:
        """Return the layout to use after a reply with the names ``returned``."""
        is_renamed = len(returned) == len(signature) and any(
            alias != name for alias, name in returned
        )
        adopts_names = self.drops or is_renamed
        return self.with_names(returned if adopts_names else ())

    def pairs(self, model: Model) -> Names:
        """Return the user's name and the initial name of each array that the user's code gets."""
        return self.names or tuple((name, name) for name in model)

    def arranged(self, model: Model) -> Model:
        """Convert a model with the initial names to the form that the user's code expects."""
        if not self.names and not self.integers:
            return model
        return {alias: self._restore_dtype(name, model[name]) for alias, name in self.pairs(model)}

    def by_initial_names(self, arranged: Model, signature: Signature) -> Model:
        """Undo the renaming of :meth:`arranged`: return the arrays under their initial names."""
        if self.names:
            return {name: arranged[alias] for alias, name in self.names}
        return {spec.name: arranged[spec.name] for spec in signature}  # a digest ignores the order

    def _restore_dtype(self, name: str, array: Array) -> Array:
        if name not in self.integers or array.dtype.kind != "f":
            return array
        dtype, initial_checksum = self.integers[name]
        is_counter = dtype == "int64" and array.size == 1 and np.abs(array).max() < 2**40
        is_integral = is_counter and np.allclose(array, np.rint(array), rtol=_ROUNDING, atol=0)
        if is_integral or checksum(array) == initial_checksum:
            return np.asarray(np.rint(array), dtype)
        return array


def omitted_arrays(names: Names, signature: Signature) -> set[str]:
    """Return the names of the initial arrays that a reply with these ``names`` omits."""
    return {spec.name for spec in signature} - {name for _, name in names} if names else set()


def widened(array: Array) -> Array | None:
    """Cast an integer or bool array to float64. Return None for other dtypes or a lossy cast."""
    if array.dtype.kind not in "biu":
        return None
    wide = array.astype(np.float64)
    with np.errstate(invalid="ignore"):
        return wide if np.array_equal(wide.astype(array.dtype), array) else None


def is_wider(dtype: DTypeLike, other: DTypeLike) -> bool:
    """Return whether ``dtype`` is a float of the same kind as ``other``, with more precision."""
    wide, narrow = np.dtype(dtype), np.dtype(other)
    return wide.kind == narrow.kind and wide.kind in "fc" and wide.itemsize > narrow.itemsize


def broadcasts(shape: tuple[int, ...], target: tuple[int, ...]) -> bool:
    """Return whether NumPy would repeat an array of this shape to get the ``target`` shape."""
    lengths = zip(reversed(shape), reversed(target), strict=False)
    return len(shape) <= len(target) and all(old in (1, new) for old, new in lengths)


def conformed(array: Array, spec: TensorSpec) -> Array:
    """Return an array in the form of ``spec``: broadcast, or else cropped and padded with zeros."""
    result = np.zeros(spec.shape, spec.dtype)
    if broadcasts(array.shape, spec.shape):
        result[...] = array
    elif array.ndim == result.ndim:
        common = tuple(slice(min(pair)) for pair in zip(array.shape, spec.shape, strict=True))
        result[common] = array[common]
    return result


def too_wide(dtypes: Mapping[str, str]) -> str:
    """Describe a training whose arrays have these wider ``dtypes``, which the run cannot adopt."""
    widest = np.result_type(*set(dtypes.values()))
    return (
        f"returns {format_list(list(map(repr, dtypes)))} in {widest}, whose precision the model "
        f"lacks, and this run cannot change its dtypes. Give these initial arrays as {widest}."
    )


def check_wider(dtypes: Mapping[str, str], signature: Signature) -> None:
    """Raise ``ValueError`` unless the named arrays of a signature can be widened to ``dtypes``."""
    current = {spec.name: spec.dtype for spec in signature}
    for name, dtype in dtypes.items():
        if not (name in current and dtype in DTYPES and is_wider(dtype, current[name])):
            raise ValueError(f"no array {sanitize(name)!r} is narrower than {sanitize(dtype)!r}")


def check_shapes(shapes: Signature, max_bytes: int) -> None:
    """Raise ``ValueError`` unless a model of at most ``max_bytes`` can have this signature."""
    if len(shapes) > MAX_ARRAYS:
        raise ValueError(f"it has {len(shapes)} arrays, above the limit of {MAX_ARRAYS}")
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


def check_names(names: Names, signature: Signature) -> None:
    """Raise ``ValueError`` unless a reply in a run with this signature can have these names."""
    unmatched = {spec.name for spec in signature}
    for alias, name in names:
        if name not in unmatched:
            raise ValueError(f"the model has no further array {sanitize(name)!r}")
        if len(alias) > MAX_NAME or SEPARATOR in alias:
            raise ValueError(f"{sanitize(alias)!r} is no valid name of an array")
        unmatched.remove(name)
    if len(dict(names)) < len(names):
        raise ValueError("two arrays have the same name")
