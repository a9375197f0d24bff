"""The mean model: one node computes it for the ServerApp, and the others get it from that node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ...server_free.arrays import models
from ...server_free.arrays.layouts import ArrayLayout
from ...server_free.arrays.models import Model, content_digest
from ...server_free.errors import PeerError
from ...server_free.peers.types import Kind, Missing, ModelId, final_id
from ...server_free.plans import VACANT, Source
from ...server_free.support.logs import brief
from .fetcher import Fetcher
from .frozen import only_rounded
from .whole_models import Shapes, add_model


@dataclass(frozen=True, slots=True)
class MeanExchange:
    """A node's share in computing the mean model, and in passing it on."""

    fetcher: Fetcher

    def offer(self, slot: int, round: int, model: Model, kind: Kind = Kind.MIXED) -> None:
        """Store the mixed model of ``slot``, or the mean, for other nodes."""
        fetcher = self.fetcher
        self._free_memory()
        if kind == Kind.MIXED:
            model = fetcher.validator.frozen.attach(fetcher.examples.attach(model, slot), slot)
        fetcher.link.publish(ModelId(round, slot, fetcher.node, kind), model, (), keep=True)

    def compute(self, slots: Sequence[int], round: int, offer: bool) -> tuple[Model, list[int]]:
        """Return the mean of the mixed models that the holders of ``slots`` offer.

        Also returns the slots whose models arrived. Bool and integer tensors are those of the
        lowest one. With ``offer``, the mean is stored for other nodes.
        """
        self._free_memory()
        active = self.fetcher.plan.active(round)
        mixture, averaged = self.fetcher.examples.mixture(VACANT, is_exact=True), list[int]()
        expected = Shapes()
        frozen: Model = {}
        wanted = [ModelId(round, slot, active[slot], Kind.MIXED) for slot in slots]
        answers = self.fetcher.fetch_each(wanted)
        for slot in slots:
            source = Source(slot, active[slot], 1.0 / len(slots))
            answer = next(answers)
            if add_model(mixture, source, round, answer, expected) is None:
                averaged.append(slot)
                frozen = frozen or self.fetcher.validator.frozen.of(slot, answer)
            del answer  # before the next model is received
        mean = mixture.finish()
        mean |= only_rounded(frozen, mean)
        if offer and mean:
            self.offer(0, round, mean, Kind.MEAN)
        return mean, averaged

    def _free_memory(self) -> None:
        """Free what the rounds have left, since the own peer is about to hold the most models."""
        self.fetcher.latest = None  # the own peer has it too
        self.fetcher.free_memory()

    def fetch(
        self, holders: Sequence[int], round: int, digest: str, layout: ArrayLayout
    ) -> Model | None:
        """Return the mean model from the first of the nodes that has it, or None.

        The last of them computed it, the others pass it on with :meth:`offer_final`. The ``digest``
        of the arranged model shows whether a node has sent another one. The result may lack the
        arrays that the ``layout`` does not hand out.
        """
        for node in holders:
            if node == holders[-1]:
                id = ModelId(round, 0, node, Kind.MEAN)
                mean = self.fetcher.fetch(id)
                answer = mean if isinstance(mean, Missing) else layout.arranged(mean)
            else:  # it is arranged already, so only its digest can validate it
                id = final_id(node)
                (answer,) = self.fetcher.link.fetch([id], self.fetcher.timeouts)
            if not isinstance(answer, Missing) and content_digest(answer) != digest:
                answer = Missing(id, "refused", "its digest is not the one that the ServerApp has")
            if isinstance(answer, Missing):
                reason = brief(answer.reason, 300)
                self.fetcher.log.warning(f"gossip: no mean model from node {node}: {reason}")
                continue
            return layout.by_initial_names(answer, self.fetcher.validator.signature)
        return None

    def offer_final(self, model: Model, about: Mapping[str, str]) -> None:
        """Store the arranged final model for other nodes, also for those that come back later.

        So the node that computed it need not send it to all. ``about`` is its metadata, which
        replaces that of the node from which the model came.
        """
        try:
            offered = models.with_metadata(dict(model), **about)
            self.fetcher.link.publish(final_id(self.fetcher.node), offered, ())
        except PeerError as error:  # this node has the model, and others may get it elsewhere
            self.fetcher.log.warning(f"gossip: the final model is not passed on: {error}")
