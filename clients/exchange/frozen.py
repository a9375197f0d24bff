"""Keeps layers bit-identical once the user freezes them mid-run, despite rounding in averages.

A client whose training has left an array unchanged sends it without momentum, and compresses it
only losslessly. If all nodes freeze a layer and average exactly, as on ``"complete"``, each node
keeps its bits from then on. The nodes' copies may differ in the last bits, and the final model has
one of them. The limits:

- On other graphs, and with ``choco``, the copies differ when they are frozen. They are averaged
  until they agree.
- Exact diffusion and gradient tracking go on adding their corrections, which sum to zero over the
  nodes. A custom algorithm is applied as usual.
- A training that changes no array at all freezes nothing: the node passes the model on, with its
  momentum.
- With ``robust``, the final model is a median, which may differ in the last bits.
"""

from __future__ import annotations

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Roles

from .validator import ValidModel

_LAST_BITS = 8
"""Averages that were added in different orders differ by up to this many machine epsilons."""


def frozen_arrays(trained: Model, start: Model, roles: Roles) -> Model:
    """Return the float arrays that are unchanged since ``start``, but were trained before it.

    There are none if training has changed nothing at all: then the node only passes the model on.
    """
    same = {n: a for n, a in trained.items() if n in start and same_bits(a, start[n])}
    if len(same) == len(trained):
        return {}
    floats = {name: a for name, a in same.items() if a.dtype.kind in "fc" and a.size}
    return {name: a for name, a in floats.items() if not roles.is_unchanged(name, a)}


def frozen_in(received: ValidModel) -> Model:
    """Return the arrays that a model's metadata marks as frozen."""
    return {name: received.model[name] for name in received.metadata.frozen}


def equal_up_to_rounding(frozen: Model, mean: Model) -> dict[str, np.ndarray]:
    """Return copies of the ``frozen`` arrays from which ``mean`` differs only by rounding."""
    return {name: a.copy() for name, a in frozen.items() if _is_rounded(a, mean[name])}


def _is_rounded(frozen: np.ndarray, mean: np.ndarray) -> bool:
    if frozen.dtype.kind not in "fc" or frozen.shape != mean.shape:
        return False
    # The tolerance scales with the largest number, since small ones may be sums of large terms.
    largest = np.abs(frozen[np.isfinite(frozen)]).max(initial=0)
    precision = np.finfo(np.result_type(frozen, np.float32)).eps
    return np.allclose(mean, frozen, rtol=0, atol=_LAST_BITS * precision * largest)
