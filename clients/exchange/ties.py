"""Tied arrays of models that are averaged in parts.

They are cut in different places, so each part has a note of all ties of its model. Of large tied
arrays, only the first one travels. Readers take zeros for the slices of the others, and copy the
first one over them when they have all parts.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Mapping
from itertools import islice

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, Signature, signature_bytes
from flwr_gossip.server_free.arrays.parts import MIN_PART_BYTES, Array

MAX_TIES = 256  # keeps the metadata small; further ties hold only up to rounding

Ties = Mapping[str, str]
"""Name -> the first array with the same bits."""


def notable(ties: Ties, signature: Signature) -> Ties:
    """Return the ties for which a note has room."""
    names = {spec.name for spec in signature}
    return dict(islice((pair for pair in ties.items() if pair[0] in names), MAX_TIES))


def omitted_ties(ties: Ties, signature: Signature) -> set[str]:
    """Return the tied arrays that do not travel. Small ones may be equal by chance."""
    tied = (spec for spec in signature if spec.name in ties)
    return {spec.name for spec in tied if signature_bytes((spec,)) >= MIN_PART_BYTES}


def common(of_models: Collection[Ties], signature: Signature) -> Ties:
    """Return the ties that all models have."""
    first: dict[tuple[str, ...], str] = {}
    names = (spec.name for spec in signature if any(of_models))
    found = {n: first.setdefault(tuple(one.get(n, n) for one in of_models), n) for n in names}
    return {name: other for name, other in found.items() if name != other}


def with_zeros(part: Model, signature: Signature) -> Model:
    """Return a part with zeros for the slices that it leaves out."""
    zeros = {s.name: np.zeros(s.shape, s.dtype) for s in signature if s.name not in part}
    return {**part, **zeros} if zeros else part


def restore(model: dict[str, Array], ties: Ties, infinite: Container[str] = ()) -> None:
    """Make the tied arrays of a model equal to their first ones, unless these may be ``infinite``.

    The values were valid under their own names, and only some arrays may have infinities.
    """
    for name, first in ties.items():
        if first not in infinite:
            model[name] = model[first].copy()
