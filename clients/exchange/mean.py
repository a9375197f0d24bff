"""The mean model: one node computes it for the ServerApp, and the others get it from that node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from ...server_free import models
from ...server_free.errors import PeerError
from ...server_free.logs import brief
from ...server_free.mixing import Mixture
from ...server_free.models import Model, content_digest
from ...server_free.peers.types import Missing, ModelId, final_id
from ...server_free.plans import VACANT, Source
from .fetcher import Fetcher
from .whole_models import Shapes, add_model

MEAN = -1
"""Stands for the mean over the slots, where a slot is expected."""


@dataclass(frozen=True, slots=True)
class MeanExchange:
    """A node's share in computing the mean model, and in passing it on."""

    fetcher: Fetcher

    def _mixed_id(self, slot: int, round: int, node: int) -> ModelId:
        """Return the id of a mixed model that ``node`` offers; ``MEAN`` stands for the mean."""
        return ModelId(round, 2 * self.fetcher.plan.num_slots + 1 + slot, node)

    def offer(self, slot: int, round: int, model: Model) -> None:
        """Store the mixed model of ``slot``, or the ``MEAN``, for other nodes."""
        self.fetcher.link.publish(
            self._mixed_id(slot, round, self.fetcher.node), model, (), keep=True
        )

    def compute(self, slots: Sequence[int], round: int) -> tuple[Model, list[int]]:
        """Return the mean of the mixed models that the holders of ``slots`` offer.

        Also returns the slots whose models arrived. Bool and integer tensors are those of the
        lowest one.
        """
        active = self.fetcher.plan.active(round)
        mixture, averaged = Mixture(own=VACANT), list[int]()
        expected = Shapes()
        wanted = [self._mixed_id(slot, round, active[slot]) for slot in slots]
        answers = self.fetcher.fetch_each(wanted)
        for slot in slots:
            source = Source(slot, active[slot], 1.0 / len(slots))
            if add_model(mixture, source, round, next(answers), expected) is None:
                averaged.append(slot)
        return mixture.finish(), averaged

    def fetch(self, holders: Sequence[int], round: int, digest: str) -> Model | None:
        """Return the mean model from the first of the nodes that has it, or None.

        The last of them computed it, the others pass it on with :meth:`offer_final`. The ``digest``
        shows whether a node has sent another model.
        """
        for node in holders:
            id = self._mixed_id(MEAN, round, node) if node == holders[-1] else final_id(node)
            answer = self.fetcher.fetch(id)
            if not isinstance(answer, Missing) and content_digest(answer) != digest:
                answer = Missing(id, "refused", "its digest is not the one that the ServerApp has")
            if isinstance(answer, Missing):
                reason = brief(answer.reason, 300)
                self.fetcher.log.warning(f"gossip: no mean model from node {node}: {reason}")
                continue
            return answer
        return None

    def offer_final(self, model: Model, about: Mapping[str, str]) -> None:
        """Store the final model for other nodes, also for those that come back after the run.

        So the node that computed it need not send it to all. ``about`` is its metadata, which
        replaces that of the node from which the model came.
        """
        try:
            offered = models.with_metadata(dict(model), **about)
            self.fetcher.link.publish(final_id(self.fetcher.node), offered, ())
        except PeerError as error:  # this node has the model, and others may get it elsewhere
            self.fetcher.log.warning(f"gossip: the final model is not passed on: {error}")
