"""A real site's exchange under the default masks: no other machine can fetch its trained model.

In a planned run, the weights are the numbers of examples. So the nodes add up their updates right
after the training (:class:`MaskedGroup`), and each publishes the mean as :class:`.GroupMean` does.

In a server-directed run, the strategy chooses the weights later. A node keeps its trained model at
its peer, which serves it to nobody else, until an order names a mean (:class:`OrderedMean`).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from flwr.app import RecordDict
from msgspec.structs import replace

from flwr_gossip.addons.secure.protocol import Skipped
from flwr_gossip.clients.exchange.averaging import Averaging, Mixed, MixingScope, SentModel
from flwr_gossip.clients.exchange.fallback import missing_models
from flwr_gossip.clients.exchange.fetcher import without_waiting
from flwr_gossip.clients.exchange.metadata import ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.publisher import Publisher
from flwr_gossip.clients.exchange.validator import not_trained
from flwr_gossip.clients.outcomes import TrainingOutcome
from flwr_gossip.clients.seams import Pooled
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.messages import HAS_FAILED, OTHER_MODELS, Replacement
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, Kind, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan, Source, holders
from flwr_gossip.server_free.sections.model_orders import ModelOrder
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, SUM_SKIPPED

from .group import without_result
from .group_mean import publish_whole
from .means import Lack, MaskedMeans, Reader
from .terms import StoredTerms, Term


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
        if round <= context.adopted:
            return self._stored_mean(ModelId(round, slots[context.node], context.node), training)
        weight = training.examples if self.means.options.weighted_by else 1.0
        own = {} if training.rounded else {context.node: Lack.NOTHING}
        if trained is None or not weight:
            own = {context.node: Lack.FAILED if training.fault else Lack.UNTRAINED}
        roll = self.means.roll_call(round, tuple(sorted(slots)), own)
        if trained is None or not weight:
            return Pooled(None, training)

        without_term = {node: lack for node, lack in roll.items() if lack != Lack.NOTHING}
        nodes = tuple(sorted(slots.keys() - without_term.keys()))
        # If all terms are rounded, the round is repeated with wider floats. It must have only one
        # sum, since a node that dropped out in between would be the difference of the two.
        if Lack.NOTHING not in roll.values():
            self.means.decline(round, nodes)  # others may have heard a node that has died since
            return Pooled(None, training)

        training = replace(training, rounded={})
        mean = self.means.mean(round, nodes, Term.of(trained, start, weight, self.signature))
        if isinstance(mean, Skipped):
            return Pooled(None, without_result(training, mean, 0))
        if training.names is None:  # it has not trained, and learns the arrays' names from others
            return Pooled(None, training)
        model, _, total_weight, missing = mean.term
        failed = sorted(slots[node] for node, lack in without_term.items() if lack == Lack.FAILED)
        absent = sorted([*failed, *(slots[node] for node in missing)])
        training = replace(training, examples=total_weight / (len(nodes) - len(missing)))
        return Pooled(model, training, tuple(absent), tuple(failed))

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
        return Pooled(mean, training, metadata.missing_slots, metadata.failed_slots)


@dataclass(slots=True)
class OrderedMean(Averaging):
    """An :class:`.Averaging` whose only mean is that of the ``order``, among its averagers."""

    order: ModelOrder
    plan: Plan
    means: MaskedMeans
    stored: StoredTerms
    publisher: Publisher
    send_part: Callable[[bytes], None]
    _pack: Callable[[], bytes] = bytes

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Store the model for this node alone, and publish only that it has been trained."""
        id = ModelId(round, slot, self.means.peer_client.context.node, Kind.TRAINED)
        self.stored.peer_client.publish(id, h, (), keep=True)
        metadata = replace(metadata, frozen=frozenset())
        return publish_whole(self.publisher, slot, round, {}, private, metadata)

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the mean, or else this node's start with all models as missing."""
        order, node = self.order, self.means.peer_client.context.node
        own = {s: order.model.weights[s] for s, n in enumerate(order.averagers) if n == node}
        if round != order.model.round or not own:
            raise PeerError(f"it has no part in a masked mean of round {round}.")
        nodes = tuple(sorted(set(order.averagers) - {VACANT}))
        start = self.stored.start(round, min(own), node)
        term = self.stored.term(round, node, own, start)
        reader = Reader(order.change_from, order.start_digest, self.send_part)
        mean = self.means.mean(round, nodes, term, reader)
        added: set[int] = set()
        if not isinstance(mean, Skipped):
            added, self._pack = set(nodes).difference(mean.term.missing), mean.pack

        not_arrived, active = [], self.plan.active(round)
        for other in sorted(order.model.included_slots):
            if active[other] not in added:
                id = ModelId(round, other, active[other])
                answer = left_out(self.means.peer_client, id, has_failed=False)
                if isinstance(mean, Skipped) and answer.reason.endswith(LEFT_OUT):
                    answer = Missing(id, FAILED, f"{SUM_SKIPPED}: {mean.reason}")
                not_arrived.append((Source(other, id.node, 0.0), answer))
        metadata = ModelMetadata(examples=term.weight, start=start.metadata.start)
        return Mixed(
            dict(start.model if isinstance(mean, Skipped) else mean.term.model),
            round + 1,
            missing=missing_models(not_arrived, node, slot, Replacement(OTHER_MODELS)),
            is_average=bool(added),
            received_metadata=ReceivedMetadata({ModelId(round, slot, node): metadata}),
        )

    def packed(self, mean: Model) -> bytes:
        """Return what opens the parts that the ServerApp has got; no bytes if it has got none."""
        return self._pack()


def left_out(peer_client: PeerClient, id: ModelId, has_failed: bool) -> Missing:
    """Return why a model is not in a mean, as far as this node knows."""
    if has_failed:
        return Missing(id, FAILED, not_trained(id.node, HAS_FAILED))
    return Missing(
        id, "known", peer_client.known_missing.get(id.node, f"node {id.node} {LEFT_OUT}")
    )
