"""CHOCO-SGD: compressed differences with error feedback, for Gossip over a fixed topology.

A. Koloskova, S. U. Stich, M. Jaggi, "Decentralized Stochastic Optimization and Gossip Algorithms
with Compressed Communication", ICML 2019, arXiv:1902.00340, Algorithm 2, with the public copies
updated before they are mixed. H are the half-step models, Q is the quantizer, and X are the *public
copies*: the version of each model that all its readers have::

    X <- X + Q(H - X);   Z = H + gamma (W - I) X

The rounding error of Q stays in H - X and is sent later. The nodes therefore reach exact consensus
(up to float tolerance), and mixing preserves the mean of H. The quantizers here are precise enough
for a consensus step size gamma of 1. With an exact Q, a round is then Z = W H, as in Gossip. The
copies start at the initial arrays.

A reader that missed a difference cannot apply the next one, so the model counts as missing until a
whole copy arrives. Whole copies are sent every ``WHOLE_EVERY`` rounds and in the last round of each
segment, because the next segment may run in new processes, which have no copies. A whole copy
equals the copy that the other readers already have, so the results do not depend on when it is
sent.

Each node keeps the public copies of its own model and of every neighbour's model. A difference that
cannot be applied has the kind ``no-base`` in ``result.missing_models``. In a simulation whose
clients run one after another, every Flower message covers one round, so only whole copies are sent.
The results and the reported traffic still match a deployment.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import BY_NAME, Handling, Roles

from .compressor import Base, Compressor, Encoded
from .encoding import NoBase, compress, decompress, is_compressed
from .half import Array

WHOLE_EVERY = 64
"""Rounds between whole copies. As float32, these add 6 % to the traffic of block-int8."""


@dataclass
class Choco(Compressor):
    """Keeps the public copies of this node's model and of its neighbours' models.

    The quantizer Q rounds to nearest. The initial arrays are the copy of every slot before round 1.
    """

    feeds_back: ClassVar[bool] = True

    _initial_copy: Model | None = field(default=None, init=False)
    _copies: dict[int, tuple[int, Model]] = field(default_factory=dict, init=False)
    """Slot -> the round of its latest copy, and that copy."""

    def encode(
        self, slot: int, round: int, h: Model, *, whole: bool, handling: Handling, base: Base | None
    ) -> Encoded:
        """Return the difference to the previous public copy, or the new copy if ``whole``.

        The residual is ``h`` itself, from which :meth:`corrected` subtracts the copy.
        """
        old = self._previous_copy(slot, round)
        if old is None or self.quantizer is None:  # start again with the exact model
            self._copies[slot] = (round, h)
            return Encoded(h, h, residual=h)
        difference = compress(h, self.quantizer, base=old, handling=handling)
        copy = decompress(difference, old)
        self._copies[slot] = (round, copy)
        message = copy if whole or round % WHOLE_EVERY == 0 else difference
        return Encoded(message, copy, residual=h)

    def decode(self, slot: int, round: int, message: Model, base: Base | None = None) -> Model:
        """Return the public copy of ``slot`` after ``round``.

        Raises ``NoBase`` for a difference if the copy of the previous round is missing.
        """
        if is_compressed(message):
            old = self._previous_copy(slot, round)
            if old is None:
                raise NoBase(
                    f"received a difference for slot {slot} in round {round}, but its model of "
                    f"round {round - 1} is missing; waiting for the next whole one"
                )
            message = decompress(message, old)
        if round >= self._copies.get(slot, (0, message))[0]:
            self._copies[slot] = (round, message)
        return message

    def corrected(
        self, mixed: dict[str, Array], residual: Model, decoded: Model, roles: Roles
    ) -> dict[str, Array]:
        """Add the slot's rounding error, H - X, to its mixed model."""
        return with_residual(mixed, residual, decoded, roles)

    def _previous_copy(self, slot: int, round: int) -> Model | None:
        """Return the public copy of the previous round, or None if it is missing."""
        if round == 1:
            self._initial_copy = (
                self.initial() if self._initial_copy is None else self._initial_copy
            )
            return self._initial_copy
        latest = self._copies.get(slot)
        return latest[1] if latest is not None and latest[0] == round - 1 else None


def with_residual(mixed: Model, h: Model, copy: Model, roles: Roles = BY_NAME) -> dict[str, Array]:
    """Return Z = W X + (H - X) for one slot; ``mixed`` is its row of W X, ``copy`` its X.

    Float tensors keep their dtype and are computed in float32 or wider. Tensors that were sent
    losslessly have no residual. Bools and integer counters are copied from ``h``.
    """
    corrected = dict(mixed)
    for name, array in mixed.items():
        if (
            name not in h
            or name not in copy
            or not h[name].shape == copy[name].shape == array.shape
        ):
            continue
        if not roles.is_averaged(name, array):
            corrected[name] = h[name].copy()
            continue
        if array.dtype.kind != "f" or same_bits(h[name], copy[name]):
            continue
        wide_dtype = np.result_type(array.dtype, np.float32)
        residual = np.subtract(h[name], copy[name], dtype=wide_dtype)
        total = np.asarray(np.add(array, residual, dtype=wide_dtype))
        corrected[name] = roles.kept_positive(name, total.astype(array.dtype, copy=False), array)
    return corrected
