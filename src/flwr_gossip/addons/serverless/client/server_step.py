"""A replicated server optimizer (FedAdam etc.): each node takes the step after averaging.

The optimizer's state consists of its moments and the global model x. It must be bitwise identical
at all nodes, since an adaptive step amplifies any difference, so all nodes add the models in the
same order. States may still diverge if a model is lost on one link. Each model therefore carries a
digest of the x from which it was trained, and a node continues from the most common state, which it
fetches only if necessary.

- The run reports a model that is lost on one link as missing.
- A node whose own training failed may differ in the last bits if the models are averaged in parts.
  It recovers in the same way.
- If all nodes of a round crash, their successors recompute the state from one of the two rounds
  before.
- If no node delivers a state, the step is skipped, the moments are reset to zero, and the run
  reports a missing model.
- A resumed run continues with the moments.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from flwr_gossip.clients.exchange.averaging import Mixed
from flwr_gossip.clients.exchange.fallback import missing_models
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.user.records import join, split
from flwr_gossip.server_free.algorithms.algorithm import START
from flwr_gossip.server_free.algorithms.server_optimizers import Moments, ServerOptimizer
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.messages import Arrived, Findings, MissingModel, Replacement
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.plans import Plan, in_fetch_order

_LOOKBACK = 3
"""How many rounds to search for a state, if all holders of the latest round are gone."""


@dataclass(slots=True)
class ServerStep:
    """Takes the optimizer's steps at one ``node``; ``initial`` returns the initial arrays.

    ``pack_mean`` compresses a mean, if the ServerApp takes the step too.
    """

    optimizer: ServerOptimizer
    plan: Plan
    node: int
    roles: Roles
    fetcher: Fetcher
    initial: Callable[[], Model]
    arrived: Arrived | None = None
    pack_mean: Callable[[Model], bytes | None] | None = None
    _mean: Model | None = None  # before the step, if the ServerApp can follow it

    def after(self, slot: int, round: int, average: Callable[[int], Mixed], trains: bool) -> Mixed:
        """Return the model and the state after ``round``; ``average`` mixes a round's models."""
        missing: list[MissingModel] = []
        for source_round in range(round, max(0, round - _LOOKBACK), -1):
            mixed = average(source_round)
            missing += mixed.missing
            main, _ = split(mixed.model, ())
            weights = {name: a for name, a in main.items() if self.roles.is_trained(name, a)}
            state = self._fetch_state(slot, source_round, mixed, weights)
            if not (state or mixed.is_average) and self.arrived:
                state = self._fetch_slot_state(slot, mixed, weights, self.arrived.fallback)
            if state or mixed.is_average:
                break
        findings: Findings = frozenset()
        if not state:
            missing += self._lost_state(slot, round)
            state = self.optimizer.first_moments(weights)
        elif mixed.is_average and mixed.received_metadata.has_examples(
            without=_missing_slots(mixed)
        ):
            state = self.optimizer.step_model(source_round, weights, state, self.roles)
            findings = self._made_negative(weights, state[START])
            self._mean = main if self.pack_mean and source_round == round else None
        return replace(
            mixed,
            model=mixed.model | join(state[START], state),
            next_round=round + 1,
            missing=missing,
            findings=findings,
            metadata=replace(
                mixed.metadata, start=content_digest(state[START]) if trains else None
            ),
        )

    def packed(self, model: Model) -> bytes | None:
        """Return the digest of the step's result ``model``, followed by the compressed mean."""
        mean = self.pack_mean(self._mean) if self.pack_mean and self._mean else None
        return mean and quick_digest(model).encode() + mean

    def _lost_state(self, slot: int, round: int) -> list[MissingModel]:
        """Return the missing-model entry that notifies the ServerApp of the moments' reset."""
        reason = "no node has delivered the server optimizer's state"
        lost = [
            (source, Missing(ModelId(round, source.slot, source.node), "gone", reason))
            for source in in_fetch_order(self.plan.row(slot, round), slot)[:1]
        ]
        return missing_models(lost, self.node, slot, Replacement("no step, and moments of zero"))

    def _fetch_state(self, slot: int, round: int, mixed: Mixed, weights: Model) -> Moments:
        """Return the state with which most nodes began ``round``; empty if nobody delivers any."""
        if round == 1:
            initial = self.initial()
            return self.optimizer.first_moments({name: initial[name] for name in weights})
        starts = mixed.received_metadata.starts(round)
        votes = Counter(starts[node] for node in sorted(starts))
        common = max(votes, key=votes.__getitem__, default=None)
        missing = _missing_slots(mixed)
        row = in_fetch_order(self.plan.row(slot, round), slot)
        holders = [s for s in row if s.node in starts or s.slot not in missing]
        # Try the holders of the most common state first, beginning with this node.
        holders.sort(
            key=lambda source: (
                starts.get(source.node, common) != common,
                source.node != self.node,
                source.node not in starts,
            )
        )
        names = self.optimizer.own
        for holder in holders:
            _, state = split(self.fetcher.private_arrays_of(holder.slot, round, mixed.model), names)
            if all(state.get(name, {}).keys() == weights.keys() for name in names):
                return state
        return {}

    def _fetch_slot_state(
        self, slot: int, mixed: Mixed, weights: Model, latest: tuple[int, int] | None
    ) -> Moments:
        """Return the state of the slot's ``latest`` training, given as (round, holder)."""
        if latest is None:
            return self._fetch_state(slot, 1, mixed, weights)
        private = self.fetcher.private_arrays_of(slot, latest[0], mixed.model, holder=latest[1])
        return split(private, self.optimizer.own)[1]

    def _made_negative(self, mean: Model, stepped: Model) -> Findings:
        """Name the arrays that may be variances and have become negative, as with Flower's step."""
        variances = (name for name in mean if self.roles.is_positive(name, mean[name]))
        return frozenset(("made negative", n) for n in variances if stepped[n].min(initial=0) < 0)


def _missing_slots(mixed: Mixed) -> set[int]:
    return {entry.slot for entry in mixed.missing}
