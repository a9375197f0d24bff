"""Decides which sites may read each model of a server-directed run under the default masks.

All sites may read a *global* model: the one with which the strategy continues, once it hands that
out and no other. Any other model is only for the sites to which the strategy sends it. The
ServerApp enforces this with secrets, which it puts only into the orders of these sites: the model's
number, without which no peer serves it, and the key of its sealed sum (:mod:`.sealed_sums`).
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Set
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakSet

from flwr_gossip.addons.secure.masks import SECRET_BYTES, public_key
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes, Sealed

_FIRST_NUMBER = 1 << 62


class ModelRef:
    """A handle for one model. The store forgets the model once nothing refers to its handle."""


def new_number() -> int:
    """Return a number for a model that nobody can guess. All have the same length."""
    return _FIRST_NUMBER + secrets.randbelow(_FIRST_NUMBER)


def new_seal(members: Collection[int]) -> tuple[Sealed, str]:
    """Return the description of a new sealed sum, and its seal."""
    key = secrets.token_bytes(SECRET_BYTES)
    return Sealed(new_number(), key.hex(), tuple(sorted(members))), public_key(key).hex()


@dataclass(slots=True)
class Readers:
    """The sites that may read each model."""

    _global: WeakSet[ModelRef] = field(default_factory=WeakSet)
    _sent_to: WeakKeyDictionary[ModelRef, set[int]] = field(default_factory=WeakKeyDictionary)

    def add(self, ref: ModelRef, nodes: Collection[int], is_global: bool = False) -> None:
        """Record that the strategy sends a model to ``nodes``."""
        self._sent_to.setdefault(ref, set()).update(nodes)
        if is_global:
            self._global.add(ref)

    def among(self, ref: ModelRef, nodes: Set[int]) -> Set[int]:
        """Return those of ``nodes`` that may read a model."""
        return nodes if ref in self._global else nodes & self._sent_to.get(ref, set())


@dataclass(slots=True)
class _Kept:
    round: int
    holders: set[int]
    share: float  # of a whole model
    is_read: bool


@dataclass(slots=True)
class SealedCopies:
    """Limits the sealed sums that a peer keeps, however many means the strategy takes.

    Of a round's sums that the ServerApp has read, a site keeps the first ones up to the size of a
    model, and the latest. They save an upload if the strategy sends the mean, and a second sum
    after a crash. Only the checkpoint's sum outlasts its round.
    """

    _kept: dict[int, _Kept] = field(default_factory=dict)  # by slot
    _discarded: dict[int, set[int]] = field(default_factory=dict)  # slot -> former holders

    def add(self, mean: ModelAtNodes, share: float, is_read: bool) -> None:
        """Record a new sum, which has this ``share`` of the model's numbers."""
        if mean.sealed:
            self._kept[mean.sealed.slot] = _Kept(mean.round, {*mean.sealed.holders}, share, is_read)

    def pin(self, mean: ModelAtNodes) -> None:
        """Leave a sum to the peers, which keep it as long as the checkpoint needs it."""
        if mean.sealed:
            self._kept.pop(mean.sealed.slot, None)

    def holders(self, sealed: Sealed) -> set[int]:
        """Return the members that were not told to drop a sum."""
        return set(sealed.holders) - self._discarded.get(sealed.slot, set())

    def before_sum(self, round: int, members: Set[int]) -> tuple[tuple[int, int], ...]:
        """Return ``ModelOrder.discarded`` for a further sum of a round."""
        discarded, total = [], 0.0
        for slot, kept in self._kept.items():
            if kept.round == round and (holders := kept.holders & members):
                total += kept.share
                if kept.is_read and total > 1.001:
                    discarded.append((round, slot))
                    kept.holders -= holders
                    self._discarded.setdefault(slot, set()).update(holders)
        return tuple(discarded)

    def before_training(self, start: ModelAtNodes) -> tuple[tuple[int, int], ...]:
        """Return ``ModelOrder.discarded`` for an order to train the model ``start``."""
        needed = start.sealed.slot if start.sealed else None
        return tuple((kept.round, slot) for slot, kept in self._kept.items() if slot != needed)

    def end_training(self) -> None:
        """Forget the sums of earlier rounds."""
        self._kept, self._discarded = {}, {}
