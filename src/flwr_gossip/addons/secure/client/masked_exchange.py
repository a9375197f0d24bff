"""A real site's exchange under the default masks: no other machine can fetch its trained model.

In a planned run, the weights are the numbers of examples. So the nodes add up their updates right
after the training (:class:`MaskedGroup`), and each publishes the mean as :class:`.GroupMean` does.
A server-directed run has :mod:`.ordered_mean` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from flwr.app import RecordDict
from msgspec.structs import replace

from flwr_gossip.addons.secure.protocol import STRANGER, Skipped
from flwr_gossip.clients.exchange.fetcher import without_waiting
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.exchange.validator import not_trained
from flwr_gossip.clients.outcomes import TrainingOutcome
from flwr_gossip.clients.seams import Pooled
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.messages import HAS_FAILED
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import Plan, holders
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT

from .group import without_result
from .means import Lack, MaskedMeans
from .terms import Term


@dataclass(frozen=True, slots=True)
class MaskedGroup:
    """Replaces a node's trained model by the mean of its round, and leaves it its own metrics."""

    plan: Plan
    signature: Signature
    means: MaskedMeans

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
        charge: Callable[[], None],
    ) -> Pooled:
        """Return the mean, or none if this node has to fetch it from another one."""
        context, slots = self.means.peer_client.context, holders(self.plan, round)
        # Other nodes have finished this round for an earlier run. A second sum, without them,
        # would differ from theirs by their updates.
        if round <= context.kept_round:
            return self._stored_mean(ModelId(round, slots[context.node], context.node), training)
        weight = training.examples if self.means.options.weighted_by else 1.0
        own = None if training.rounded else Lack.NOTHING
        if trained is None or not weight:
            own = Lack.FAILED if training.fault else Lack.UNTRAINED
        roll = self.means.roll_call(round, slots.keys(), own)
        if trained is None or not weight:
            return Pooled(None, training)

        without_term = {node: lack for node, lack in roll.items() if lack != Lack.NOTHING}
        nodes = slots.keys() - without_term.keys()
        # If all terms are rounded, the round is repeated with wider floats. It must have only one
        # sum, since a node that dropped out in between would be the difference of the two.
        if Lack.NOTHING not in roll.values():
            self.means.decline(round)  # others may have heard a node that has died since
            return Pooled(None, training)

        training = replace(training, rounded={})
        term = Term.of(trained, start, weight, self.signature)
        mean = self.means.mean(round, nodes, term, bound_to=self._bound_to(round, roll))
        if isinstance(mean, Skipped):
            return Pooled(None, without_result(training, mean, 0))
        if training.names is None:  # it has not trained, and learns the arrays' names from others
            return Pooled(None, training)
        failed = sorted(slots[node] for node, lack in without_term.items() if lack == Lack.FAILED)
        absent = sorted([*failed, *(slots[node] for node in nodes - mean.members)])
        training = replace(training, examples=mean.weight / len(mean.members))
        return Pooled(mean.model, training, tuple(absent), tuple(failed))

    def _bound_to(self, round: int, roll: Mapping[int, Lack]) -> frozenset[int] | None:
        """Return the members that the sum must have, if this round has been summed before."""
        masks = self.means.options.masks
        if not (masks and masks.repeated and round <= masks.repeated.last):
            return masks.bound_to(holders(self.plan, round)) if masks else None
        if masks.repeated.had_gaps:
            return frozenset({STRANGER})
        live = self.plan.live_in(round) or range(self.plan.num_nodes)
        members = holders(self.plan, round).keys() | masks.repeated.nodes.difference(live)
        return frozenset(node for node in members if roll.get(node) != Lack.UNTRAINED)

    def _stored_mean(self, id: ModelId, training: TrainingOutcome) -> Pooled:
        """Return the mean that this node has published earlier, which may be the only copy."""
        (message,) = self.means.peer_client.fetch([id], without_waiting(self.means.timeouts))
        if isinstance(message, Missing):
            return Pooled(None, training)
        metadata = ModelMetadata.of(message, id.node, self.signature)
        if metadata.failure is not None:
            return Pooled(None, training)
        mean = {spec.name: message[spec.name] for spec in self.signature}
        training = replace(training, examples=metadata.examples or 0.0, rounded={})
        return Pooled(mean, training, metadata.missing_slots or (), metadata.failed_slots)


def left_out(peer_client: PeerClient, id: ModelId, has_failed: bool) -> Missing:
    """Return why a model is not in a mean, as far as this node knows."""
    if has_failed:
        return Missing(id, FAILED, not_trained(id.node, HAS_FAILED))
    return Missing(
        id, "known", peer_client.known_missing.get(id.node, f"node {id.node} {LEFT_OUT}")
    )
