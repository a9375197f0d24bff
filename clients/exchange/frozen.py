"""Keeps the bits of arrays that were trained earlier in a run, and are frozen now."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from ...server_free.arrays.models import Model, Signature, metadata_of, same_bits, with_metadata
from ...server_free.arrays.roles import Roles
from ...server_free.peers.types import Missing

FROZEN = "frozen"
"""Name of the metadata with a 1 for each frozen array of a model, and a 0 for each other one."""

_LAST_BITS = 8
"""Averages that were added in different orders differ by up to this many times the precision."""


@dataclass(slots=True)
class Frozen:
    """Finds such arrays, and tells the slot's next holder of them.

    ``arrays`` are those of the training whose model is not published yet. ``by_slot`` has the names
    for each slot's latest model.
    """

    signature: Signature
    roles: Roles
    arrays: Model = field(default_factory=dict)
    by_slot: dict[int, list[str]] = field(default_factory=dict)

    def attach(self, message: Model, slot: int) -> Model:
        """Return a message that marks the frozen arrays of the slot's model."""
        if not (names := set(self.by_slot.get(slot, ()))):
            return message
        marks = "".join("01"[spec.name in names] for spec in self.signature)
        return with_metadata(message, **{FROZEN: marks})

    def read(self, slot: int, message: Model) -> None:
        """Keep the marks of a slot's model. False ones can change only the last bits of a mean."""
        marks = zip(self.signature, metadata_of(message).get(FROZEN, ""), strict=False)
        self.by_slot[slot] = [spec.name for spec, mark in marks if mark == "1"]

    def of(self, slot: int, model: Model | Missing) -> Model:
        """Return the frozen arrays of a slot's model, or none if that is missing."""
        if isinstance(model, Missing):
            return {}
        return {name: model[name] for name in self.by_slot.get(slot, ()) if name in model}


def frozen_arrays(trained: Model, given: Model, roles: Roles) -> Model:
    """Return the arrays that a training has left as they were, although an earlier one has not.

    There are none if it has changed nothing at all: then the node only passes the model on.
    """
    same = {n: a for n, a in trained.items() if n in given and same_bits(a, given[n])}
    if len(same) == len(trained):
        return {}
    floats = {name: one for name, one in same.items() if one.dtype.kind in "fc" and one.size}
    return {name: one for name, one in floats.items() if not roles.is_unchanged(name, one)}


def only_rounded(frozen: Model, mean: Model) -> dict[str, np.ndarray]:
    """Return those of the ``frozen`` arrays from which ``mean`` differs only by rounding."""
    return {name: one.copy() for name, one in frozen.items() if _is_rounded(one, mean[name])}


def _is_rounded(own: np.ndarray, mean: np.ndarray) -> bool:
    if own.dtype.kind not in "fc" or own.shape != mean.shape:
        return False
    # Of the largest number, since small ones may be the sums of large terms.
    largest = np.abs(own[np.isfinite(own)]).max(initial=0)
    precision = np.finfo(np.result_type(own, np.float32)).eps
    return np.allclose(mean, own, rtol=0, atol=_LAST_BITS * precision * largest)
