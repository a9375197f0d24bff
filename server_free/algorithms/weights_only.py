"""Adapts an algorithm for the clients, so that it changes only the weights of a model.

Each array has a *role*, such as weights, statistics (BatchNorm's) or counters. Roles may be
guessed, so the wrappers also return *findings*: (kind, array name) pairs that report where a guess
has affected the result.
"""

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
    """The result of ``before_training``: the model to train, and what ``after_training`` needs."""

    start: Model
    saved_state: Any
    findings: Findings = frozenset()


class Finished(NamedTuple):
    """The result of ``after_training``: the state that a slot publishes and keeps."""

    state: State
    findings: Findings = frozenset()


class Represented(NamedTuple):
    """The result of ``model``: the model that a mixed state stands for."""

    model: Model
    findings: Findings = frozenset()


def for_clients(algorithm: Algorithm, roles: Roles) -> ClientAlgorithm:
    """Wrap the algorithm in the :class:`ClientAlgorithm` that suits it."""
    if algorithm.overlaps:
        return _Overlapping(algorithm, roles)
    if type(algorithm) is DSGD:  # it changes no array, but a subclass may
        return ClientAlgorithm(algorithm, roles)
    return WeightsOnly(algorithm, roles)


@dataclass(frozen=True)
class ClientAlgorithm:
    """The methods of an :class:`.Algorithm` for a client's models, with findings in their results.

    This base class applies the algorithm unchanged, so it has no findings.
    """

    inner: Algorithm
    roles: Roles

    def init(self, model: Model) -> State:
        """Return the first state of a slot."""
        return self.inner.init(self._wrap_model(model))

    def before_training(self, state: State) -> Begun:
        """Return the model to train."""
        return Begun(*self.inner.before_training(state))

    def after_training(self, trained: Model, saved_state: Any) -> Finished:
        """Return the state to publish."""
        return Finished(self.inner.after_training(self._wrap_model(trained), saved_state))

    def after_rounding(self, own: Mapping[str, Model], error: State) -> Mapping[str, Model]:
        """Return the slot's unmixed arrays, ``State.own``, corrected for the error of a codec."""
        state = self._wrap_state(replace(error, own=own))
        return self.inner.after_rounding(state.own, replace(state, own={}))

    def model(self, state: State) -> Represented:
        """Return the model that a mixed state stands for."""
        return Represented(self.inner.model(state))

    def _wrap_state(self, state: State) -> State:
        """Return the state with its models as :class:`.Tensors`, which support arithmetic."""
        mixed, unmixed, local = (
            {key: self._wrap_model(model) for key, model in models.items()}
            for models in (state.mixed, state.own, state.local)
        )
        return State(self._wrap_model(state.model), mixed, unmixed, state.mass, local, state.gap)

    def _wrap_model(self, model: Model) -> Tensors:
        tensors = Tensors(model)
        tensors._roles = self.roles
        return tensors


class WeightsOnly(ClientAlgorithm):
    """Wraps an algorithm, which may be a custom one that computes anything with any array.

    Whatever the algorithm returns, non-weight arrays and arrays that no training has changed yet
    are mixed as in D-SGD. The findings name the presumed variances whose step was skipped to keep
    them positive.
    """

    def before_training(self, state: State) -> Begun:
        """Return the model to train, and save the names of the arrays that are still unchanged."""
        unchanged = self._unchanged(state.model, state.model)
        proposed, inner_state = self.inner.before_training(self._wrap_state(state))
        start, findings = self._merge_weights(proposed, state.model, unchanged)
        return Begun(start, (inner_state, unchanged), findings)

    def after_training(self, trained: Model, saved_state: Any) -> Finished:
        """Return the state to publish, whose extra arrays cover only the weights."""
        inner_state, unchanged = saved_state
        state = self.inner.after_training(self._wrap_model(trained), inner_state)
        non_weights = {
            name for name, array in trained.items() if not self.roles.is_trained(name, array)
        }
        mixed, unmixed, local = (
            {
                key: {n: a for n, a in arrays.items() if n not in non_weights}
                for key, arrays in models.items()
            }
            for models in (state.mixed, state.own, state.local)
        )
        model, findings = self._merge_weights(
            state.model, trained, self._unchanged(trained, unchanged)
        )
        return Finished(State(model, mixed, unmixed, local=local), findings)

    def model(self, state: State) -> Represented:
        """Return the model that a mixed state stands for."""
        proposed = self.inner.model(self._wrap_state(state))
        unchanged = self._unchanged(state.model, state.model)
        return Represented(*self._merge_weights(proposed, state.model, unchanged))

    def _unchanged(self, model: Model, names: Collection[str]) -> set[str]:
        return {name for name in names if self.roles.is_unchanged(name, model[name])}

    def _merge_weights(
        self, proposed: Model, original: Model, unchanged: Collection[str]
    ) -> tuple[Tensors, Findings]:
        """Return ``original`` with the ``proposed`` weights, except for ``unchanged`` arrays."""
        merged = self._wrap_model(original)
        findings: set[tuple[Finding, str]] = set()
        for name, array in original.items():
            is_weight = self.roles.is_trained(name, array) and name not in unchanged
            if is_weight and proposed[name] is not array:
                merged[name] = self.roles.kept_positive(name, proposed[name], array)
                if merged[name] is not proposed[name]:
                    findings.add(("kept positive", name))
        return merged, frozenset(findings)


class _Overlapping(WeightsOnly):
    """Wraps :class:`.Overlap`, whose start is a full model that must not wait for the mixed model.

    Non-weight arrays are published as trained. Their next start is the mean of the trained and the
    mixed array, so they stay valid. Statistics continue from whichever of the two is further ahead,
    and counters from their trained value. The findings also name the arrays in which this slot has
    pruned a weight that other slots have kept.
    """

    def before_training(self, state: State) -> Begun:
        """Train from the slot's start model, and save the whole state."""
        return Begun(state.own[START], state)

    def after_training(self, trained: Model, saved_state: Any) -> Finished:
        """Return the state to publish."""
        roles, z, start = self.roles, saved_state.model, saved_state.own[START]
        state = self.inner.after_training(self._wrap_model(trained), self._wrap_state(saved_state))
        non_weights = {name for name, array in trained.items() if not roles.is_trained(name, array)}
        weights = trained.keys() - non_weights
        pruned: Findings = frozenset(
            ("partly pruned", name) for name in weights if is_partly_pruned(start[name], z[name])
        )
        averaged = [name for name in non_weights if roles.of(name, trained[name]) != Role.COUNTERS]
        halves = {0: {n: trained[n] for n in averaged}, 1: {n: z[n] for n in averaged}}
        # A frozen array takes the mixed value, and so stops changing. Overlap's formula would alter
        # its last bits, and the momentum would keep moving it.
        untouched = [name for name, array in trained.items() if same_bits(array, start[name])]
        frozen = {
            name: z[name]
            for name in untouched
            if roles.is_averaged(name, z[name])
            if len(untouched) < len(trained) or roles.is_unchanged(name, z[name])
        }
        unmixed = {
            key: {n: a for n, a in arrays.items() if n not in non_weights}
            for key, arrays in state.own.items()
        }
        unmixed[START], start_findings = self._merge_weights(state.own[START], trained, ())
        ahead = {
            name: _further_ahead(start[name], trained[name], z[name])
            for name in averaged
            if roles.of(name, trained[name]) == Role.STATISTICS
            if start[name].shape == trained[name].shape == z[name].shape  # observers may grow
        }
        unmixed[START] |= mix(halves, {0: 0.5, 1: 0.5}, 0, roles) | ahead | frozen
        model, model_findings = self._merge_weights(state.model, trained, ())
        return Finished(
            State(model | frozen, own=unmixed), pruned | start_findings | model_findings
        )


def _further_ahead(start: Array, trained: Array, mixed: Array) -> Array:
    """Return, per element, ``trained``, or ``mixed`` if it is further in the training's direction.

    The mixed statistics are a round older, so they would slow down a node with many steps. Without
    them, a node with few steps would keep much of the initial values.
    """
    is_ahead = (start < trained) & (trained < mixed) | (start > trained) & (trained > mixed)
    return np.where(is_ahead, mixed, trained)
