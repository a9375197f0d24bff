"""Applies an algorithm to the weights of a model, and to none of its other arrays."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ..arrays.mixing import mix
from ..arrays.models import Model, same_bits
from ..arrays.roles import Array, Role, Roles
from .algorithm import Algorithm, State, Tensors
from .dsgd import DSGD
from .overlap import START, Overlap, is_partly_pruned


def for_clients(algorithm: Algorithm, roles: Roles) -> Algorithm:
    """Return the algorithm in the form in which clients run it."""
    if isinstance(algorithm, Overlap):
        return _Overlapping(algorithm, roles)
    return algorithm if type(algorithm) is DSGD else WeightsOnly(algorithm, roles)


@dataclass(frozen=True)
class WeightsOnly(Algorithm):
    """Wraps an algorithm, which may be the user's own and compute anything with any array.

    Whatever it returns, arrays that are no weights and those that no training has changed yet are
    mixed as in D-SGD. ``kept_positive`` collects the presumed variances whose step was left out,
    and ``partly_pruned`` the arrays in which overlap has kept a zero that others do not have.
    """

    inner: Algorithm
    roles: Roles
    kept_positive: set[str] = field(default_factory=set, compare=False)
    partly_pruned: set[str] = field(default_factory=set, compare=False)

    def init(self, model: Model) -> State:
        """Return the first state of a slot."""
        return self.inner.init(self._tensors(model))

    def before_training(self, state: State) -> tuple[Model, tuple[Any, set[str]]]:
        """Return the model to train; keep the names of the arrays that are still constants."""
        unchanged = self._unchanged(state.model, state.model)
        start, kept = self.inner.before_training(self._state(state))
        return self._restored(start, state.model, unchanged), (kept, unchanged)

    def after_training(self, trained: Model, kept: tuple[Any, set[str]]) -> State:
        """Return the state to publish, which has further arrays only for weights."""
        inner_kept, unchanged = kept
        state = self.inner.after_training(self._tensors(trained), inner_kept)
        others = {name for name, array in trained.items() if not self.roles.is_trained(name, array)}
        mixed, own = (
            {key: {n: a for n, a in one.items() if n not in others} for key, one in part.items()}
            for part in (state.mixed, state.own)
        )
        model = self._restored(state.model, trained, self._unchanged(trained, unchanged))
        return State(model, mixed, own)

    def after_rounding(self, own: Mapping[str, Model], error: State) -> Mapping[str, Model]:
        """Return the slot's own arrays, corrected for the error of a codec."""
        state = self._state(replace(error, own=own))
        return self.inner.after_rounding(state.own, replace(state, own={}))

    def model(self, state: State) -> Model:
        """Return the model that a mixed state stands for."""
        model = self.inner.model(self._state(state))
        return self._restored(model, state.model, self._unchanged(state.model, state.model))

    def _unchanged(self, model: Model, names: Collection[str]) -> set[str]:
        return {name for name in names if self.roles.is_unchanged(name, model[name])}

    def _restored(self, moved: Model, plain: Model, unchanged: Collection[str]) -> Tensors:
        """Return the weights of ``moved`` with all other arrays of ``plain``."""
        restored = self._tensors(plain)
        for name, array in plain.items():
            is_weight = self.roles.is_trained(name, array) and name not in unchanged
            if is_weight and moved[name] is not array:
                restored[name] = self.roles.kept_positive(name, moved[name], array)
                if restored[name] is not moved[name]:
                    self.kept_positive.add(name)
        return restored

    def _state(self, state: State) -> State:
        mixed, own = (
            {key: self._tensors(one) for key, one in part.items()}
            for part in (state.mixed, state.own)
        )
        return State(self._tensors(state.model), mixed, own, state.mass)

    def _tensors(self, model: Model) -> Tensors:
        tensors = Tensors(model)
        tensors._roles = self.roles
        return tensors


class _Overlapping(WeightsOnly):
    """Wraps :class:`.Overlap`, whose start is a whole model that must not wait for the mixed one.

    Arrays that are no weights are published as they were trained. Their next start is the mean of
    that and the mixed array, so they stay valid. Statistics go on from whichever of the two is
    further ahead, and counters from their own value.
    """

    def before_training(self, state: State) -> tuple[Model, Any]:
        """Train from the slot's own start; keep the state."""
        return state.own[START], state

    def after_training(self, trained: Model, kept: Any) -> State:
        """Return the state to publish."""
        roles, z, given = self.roles, kept.model, kept.own[START]
        state = self.inner.after_training(self._tensors(trained), self._state(kept))
        others = {name for name, array in trained.items() if not roles.is_trained(name, array)}
        weights = trained.keys() - others
        self.partly_pruned.update(n for n in weights if is_partly_pruned(given[n], z[n]))
        shared = [name for name in others if roles.of(name, trained[name]) != Role.COUNTERS]
        halves = {0: {n: trained[n] for n in shared}, 1: {n: z[n] for n in shared}}
        # A frozen array takes the mixed value, and so comes to rest. The rule would change its last
        # bits, and the momentum would move it on.
        same = [name for name, array in trained.items() if same_bits(array, given[name])]
        resting = {
            name: z[name]
            for name in same
            if roles.is_averaged(name, z[name])
            if len(same) < len(trained) or roles.is_unchanged(name, z[name])
        }
        own = {
            key: {n: a for n, a in one.items() if n not in others} for key, one in state.own.items()
        }
        own[START] = self._restored(state.own[START], trained, ())
        ahead = {
            name: _further(given[name], trained[name], z[name])
            for name in shared
            if roles.of(name, trained[name]) == Role.STATISTICS
            if given[name].shape == trained[name].shape == z[name].shape  # observers may grow
        }
        own[START] |= mix(halves, {0: 0.5, 1: 0.5}, 0, roles) | ahead | resting
        return State(self._restored(state.model, trained, ()) | resting, own=own)


def _further(given: Array, trained: Array, mixed: Array) -> Array:
    """Return the trained numbers, or the mixed ones if these lie further in the same direction.

    The mixed statistics are a round older, so a node with many steps would lose speed by them. A
    node with few steps would keep much of the initial values without them.
    """
    is_ahead = (given < trained) & (trained < mixed) | (given > trained) & (trained > mixed)
    return np.where(is_ahead, mixed, trained)
