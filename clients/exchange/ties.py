"""Keeps tied weights (identical arrays) identical when clients average a model in parts.

Tied arrays are sliced at different offsets, so each part's metadata lists all ties of its model. Of
large tied arrays, only the first is sent. Readers fill the slices of the others with zeros, and
copy the first array over them once they have all parts.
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
    """Return the ties that fit into the metadata: at most ``MAX_TIES``, all in the signature."""
    names = {spec.name for spec in signature}
    return dict(islice((pair for pair in ties.items() if pair[0] in names), MAX_TIES))


def omitted_ties(ties: Ties, signature: Signature) -> set[str]:
    """Return the tied arrays that are not sent. Small arrays are, as they may match by chance."""
    tied = (spec for spec in signature if spec.name in ties)
    return {spec.name for spec in tied if signature_bytes((spec,)) >= MIN_PART_BYTES}


def common(model_ties: Collection[Ties], signature: Signature) -> Ties:
    """Return the ties that all models have."""
    # Two arrays are tied in all models if each model maps them to the same first array.
    first: dict[tuple[str, ...], str] = {}
    names = (spec.name for spec in signature if any(model_ties))
    firsts = {n: first.setdefault(tuple(t.get(n, n) for t in model_ties), n) for n in names}
    return {name: other for name, other in firsts.items() if name != other}


def with_zeros(part: Model, signature: Signature) -> Model:
    """Return a part with zeros for the slices that it leaves out."""
    zeros = {s.name: np.zeros(s.shape, s.dtype) for s in signature if s.name not in part}
    return {**part, **zeros} if zeros else part


def restore(model: dict[str, Array], ties: Ties, infinite: Container[str] = ()) -> None:
    """Copy each tie's first array over its duplicates, unless that array may be ``infinite``.

    The values were validated under their own names, and only some arrays may have infinities.
    """
    for name, first in ties.items():
        if first not in infinite:
            model[name] = model[first].copy()
