"""Applies an algorithm to the weights of a model, and to none of its other arrays."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Array, Role, Roles
from flwr_gossip.server_free.messages import Finding, Findings

from .algorithm import Algorithm, State, Tensors
from .dsgd import DSGD
from .overlap import START, is_partly_pruned


class Begun(NamedTuple):
    """The model to train, and what ``after_training`` needs."""

    start: Model
    saved_state: Any
    findings: Findings = frozenset()


class Finished(NamedTuple):
    """The state that a slot publishes and keeps."""

    state: State
    findings: Findings = frozenset()


class Represented(NamedTuple):
    """The model that a mixed state stands for."""

    model: Model
    findings: Findings = frozenset()


def for_clients(algorithm: Algorithm, roles: Roles) -> ClientAlgorithm:
    """Return the algorithm in the form in which clients run it."""
    if algorithm.overlaps:
        return _Overlapping(algorithm, roles)
    if type(algorithm) is DSGD:  # it changes no array, but a subclass may
        return ClientAlgorithm(algorithm, roles)
    return WeightsOnly(algorithm, roles)


@dataclass(frozen=True)
class ClientAlgorithm:
    """The functions of an :class:`.Algorithm`, which also return where a guess has mattered.

    This class itself applies the algorithm as it is, so it finds nothing.
    """

    inner: Algorithm
    roles: Roles

    def init(self, model: Model) -> State:
        """Return the first state of a slot."""
        return self.inner.init(self._tensors(model))

    def before_training(self, state: State) -> Begun:
        """Return the model to train."""
        return Begun(*self.inner.before_training(state))

    def after_training(self, trained: Model, kept: Any) -> Finished:
        """Return the state to publish."""
        return Finished(self.inner.after_training(self._tensors(trained), kept))

    def after_rounding(self, own: Mapping[str, Model], error: State) -> Mapping[str, Model]:
        """Return the slot's own arrays, corrected for the error of a codec."""
        state = self._state(replace(error, own=own))
        return self.inner.after_rounding(state.own, replace(state, own={}))

    def model(self, state: State) -> Represented:
        """Return the model that a mixed state stands for."""
        return Represented(self.inner.model(state))

    def _state(self, state: State) -> State:
        mixed, own, local = (
            {key: self._tensors(one) for key, one in part.items()}
            for part in (state.mixed, state.own, state.local)
        )
        return State(self._tensors(state.model), mixed, own, state.mass, local, state.gap)

    def _tensors(self, model: Model) -> Tensors:
        tensors = Tensors(model)
        tensors._roles = self.roles
        return tensors


class WeightsOnly(ClientAlgorithm):
    """Wraps an algorithm, which may be the user's own and compute anything with any array.

    Whatever it returns, arrays that are no weights and those that no training has changed yet are
    mixed as in D-SGD. The findings are the presumed variances whose step was left out.
    """

    def before_training(self, state: State) -> Begun:
        """Return the model to train; keep the names of the arrays that are still constants."""
        unchanged = self._unchanged(state.model, state.model)
        moved, kept = self.inner.before_training(self._state(state))
        start, findings = self._restored(moved, state.model, unchanged)
        return Begun(start, (kept, unchanged), findings)

    def after_training(self, trained: Model, kept: Any) -> Finished:
        """Return the state to publish, which has further arrays only for weights."""
        inner_kept, unchanged = kept
        state = self.inner.after_training(self._tensors(trained), inner_kept)
        others = {name for name, array in trained.items() if not self.roles.is_trained(name, array)}
        mixed, own, local = (
            {key: {n: a for n, a in one.items() if n not in others} for key, one in part.items()}
            for part in (state.mixed, state.own, state.local)
        )
        model, findings = self._restored(state.model, trained, self._unchanged(trained, unchanged))
        return Finished(State(model, mixed, own, local=local), findings)

    def model(self, state: State) -> Represented:
        """Return the model that a mixed state stands for."""
        moved = self.inner.model(self._state(state))
        unchanged = self._unchanged(state.model, state.model)
        return Represented(*self._restored(moved, state.model, unchanged))

    def _unchanged(self, model: Model, names: Collection[str]) -> set[str]:
        return {name for name in names if self.roles.is_unchanged(name, model[name])}

    def _restored(
        self, moved: Model, plain: Model, unchanged: Collection[str]
    ) -> tuple[Tensors, Findings]:
        """Return the weights of ``moved`` with all other arrays of ``plain``."""
        restored = self._tensors(plain)
        findings: set[tuple[Finding, str]] = set()
        for name, array in plain.items():
            is_weight = self.roles.is_trained(name, array) and name not in unchanged
            if is_weight and moved[name] is not array:
                restored[name] = self.roles.kept_positive(name, moved[name], array)
                if restored[name] is not moved[name]:
                    findings.add(("kept positive", name))
        return restored, frozenset(findings)


class _Overlapping(WeightsOnly):
    """Wraps :class:`.Overlap`, whose start is a whole model that must not wait for the mixed one.

    Arrays that are no weights are published as they were trained. Their next start is the mean of
    that and the mixed array, so they stay valid. Statistics go on from whichever of the two is
    further ahead, and counters from their own value. Further findings are the arrays in which a
    slot has kept a zero that others do not have.
    """

    def before_training(self, state: State) -> Begun:
        """Train from the slot's own start; keep the state."""
        return Begun(state.own[START], state)

    def after_training(self, trained: Model, kept: Any) -> Finished:
        """Return the state to publish."""
        roles, z, given = self.roles, kept.model, kept.own[START]
        state = self.inner.after_training(self._tensors(trained), self._state(kept))
        others = {name for name, array in trained.items() if not roles.is_trained(name, array)}
        weights = trained.keys() - others
        pruned: Findings = frozenset(
            ("partly pruned", name) for name in weights if is_partly_pruned(given[name], z[name])
        )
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
        own[START], in_start = self._restored(state.own[START], trained, ())
        ahead = {
            name: _further(given[name], trained[name], z[name])
            for name in shared
            if roles.of(name, trained[name]) == Role.STATISTICS
            if given[name].shape == trained[name].shape == z[name].shape  # observers may grow
        }
        own[START] |= mix(halves, {0: 0.5, 1: 0.5}, 0, roles) | ahead | resting
        model, in_model = self._restored(state.model, trained, ())
        return Finished(State(model | resting, own=own), pruned | in_start | in_model)


def _further(given: Array, trained: Array, mixed: Array) -> Array:
    """Return the trained numbers, or the mixed ones if these lie further in the same direction.

    The mixed statistics are a round older, so a node with many steps would lose speed by them. A
    node with few steps would keep much of the initial values without them.
    """
    is_ahead = (given < trained) & (trained < mixed) | (given > trained) & (trained > mixed)
    return np.where(is_ahead, mixed, trained)
