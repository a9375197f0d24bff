"""The step of a server optimizer, which each node takes after it has averaged the models.

The nodes' states must have the same bits, since an adaptive step amplifies any difference. So all
nodes add the models in the same order. They may still differ if a model is lost on one link. Each
model therefore carries a digest of the x from which it was trained, and a node continues from the
state that most nodes have. It fetches that state only if it does not have it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import numpy as np

from ...server_free.algorithms.server_optimizers import START, ServerOptimizer
from ...server_free.arrays.models import Model, content_digest, with_metadata
from ...server_free.peers.types import Missing, ModelId
from ...server_free.plans import in_turn
from ..records import join, split
from .averaging import Mixed
from .fetcher import Fetcher, initial_arrays

_REACH = 3
"""Rounds to go back if all holders of a round are gone, and the state with them."""

Moments = dict[str, Model]
"""The state of the optimizer: a model for each name in ``Algorithm.own``."""


@dataclass(slots=True)
class ServerStep:
    """Takes the steps of one node during one message.

    ``digest`` is that of its latest training. ``made_negative`` collects the presumed variances
    that a step has taken below zero, as Flower's does.
    """

    fetcher: Fetcher
    optimizer: ServerOptimizer
    digest: str = ""
    made_negative: set[str] = field(default_factory=set)

    def attach(self, message: Model) -> Model:
        """Return a message with the digest of the model from which the training began."""
        return with_metadata(message, **{START: self.digest})

    def after(self, slot: int, round: int, average: Callable[[int], Mixed], trains: bool) -> Mixed:
        """Return the model and the state after ``round``; ``average`` mixes a round's models."""
        fetcher, roles = self.fetcher, self.fetcher.options.roles
        for used in range(round, max(0, round - _REACH), -1):
            fetcher.validator.starts.clear()
            mixed = average(used)
            main, _ = split(mixed.model, ())
            weights = {name: one for name, one in main.items() if roles.is_trained(name, one)}
            state = self._state(slot, used, mixed, weights)
            if not (state or mixed.is_average) and fetcher.arrived:
                state = self._own_state(slot, mixed, weights, fetcher.arrived.fallback)
            if state or mixed.is_average:
                break
        if not state:
            for source in in_turn(fetcher.plan.row(slot, round), slot)[:1]:
                id = ModelId(round, source.slot, source.node)
                lost = Missing(id, "gone", "no node has delivered the server optimizer's state")
                fetcher.record_missing([(source, lost)], slot, "no step, and moments of zero")
            state = self._new_state(weights)
        elif mixed.is_average and self._has_examples(used):
            state = self._stepped(used, weights, state)
        if trains:
            self.digest = content_digest(state[START])
        model = mixed.model | join(state[START], state)
        return replace(mixed, model=model, next_round=round + 1)

    def _absent(self, round: int) -> set[int]:
        """Return the slots whose models of ``round`` are not in this node's average."""
        here = (self.fetcher.node, round)
        return {one.slot for one in self.fetcher.missing if (one.reader, one.round) == here}

    def _has_examples(self, round: int) -> bool:
        examples = self.fetcher.examples.by_slot
        return any(examples[slot] for slot in examples.keys() - self._absent(round))

    def _new_state(self, weights: Model) -> Moments:
        zeros: Model = {name: np.zeros_like(one) for name, one in weights.items()}
        return dict.fromkeys(self.optimizer.own, zeros) | {START: weights}

    def _state(self, slot: int, round: int, mixed: Mixed, weights: Model) -> Moments:
        """Return the state with which most nodes began ``round``; empty if nobody delivers any."""
        fetcher, names = self.fetcher, self.optimizer.own
        if round == 1:
            initial = initial_arrays(fetcher.link, fetcher.timeouts)
            return self._new_state({name: initial[name] for name in weights})
        starts = {node: one for (t, node), one in fetcher.validator.starts.items() if t == round}
        if fetcher.latest and fetcher.latest.id.round == round:
            starts[fetcher.node] = self.digest
        votes = Counter(starts[node] for node in sorted(starts))
        common = max(votes, key=votes.__getitem__, default=None)
        absent = self._absent(round)
        row = in_turn(fetcher.plan.row(slot, round), slot)
        holders = [one for one in row if one.node in starts or one.slot not in absent]
        holders.sort(
            key=lambda one: (starts.get(one.node, common) != common, one.node != fetcher.node)
        )
        for holder in holders:
            _, state = split(fetcher.kept_by(holder.slot, round, mixed.model), names)
            if all(state.get(name, {}).keys() == weights.keys() for name in names):
                return state
        return {}

    def _own_state(
        self, slot: int, mixed: Mixed, weights: Model, latest: tuple[int, int] | None
    ) -> Moments:
        """Return the state of the slot's ``latest`` training, a round and its holder."""
        if latest is None:
            return self._state(slot, 1, mixed, weights)
        private = self.fetcher.kept_by(slot, latest[0], mixed.model, holder=latest[1])
        return split(private, self.optimizer.own)[1]

    def _stepped(self, round: int, weights: Model, state: Moments) -> Moments:
        """Return the state after the step towards the averaged ``weights``."""
        roles, keys = self.fetcher.options.roles, self.optimizer.own
        after = {key: dict(state[key]) for key in keys}
        for name, mean in weights.items():
            if roles.is_unchanged(name, mean) and roles.is_unchanged(name, state[START][name]):
                continue  # a constant
            wide = np.result_type(mean, np.float32)
            given = (np.asarray(one, wide) for one in (mean, *(state[key][name] for key in keys)))
            for key, array in zip(keys, self.optimizer.step(round, *given), strict=True):
                after[key][name] = np.asarray(array, mean.dtype)
            if roles.is_positive(name, mean) and after[START][name].min(initial=0) < 0:
                self.made_negative.add(name)
        return dict(after)
