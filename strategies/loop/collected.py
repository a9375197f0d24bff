"""Holds the models and sketches that the nodes have sent to the ServerApp for the current segment.

The ServerApp computes the global model from the models. From the count sketches, which are small
random projections of the mixed models, it estimates the consensus distance.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import chain
from typing import Any

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.arrays.sketches import estimate
from flwr_gossip.server_free.flower_internals import to_record
from flwr_gossip.server_free.messages import MeanParts
from flwr_gossip.server_free.messages.requests import SegmentRequest
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.initial import InitialModel
from flwr_gossip.strategies.values.order import Order, SegmentOrder
from flwr_gossip.strategies.values.outcome import ServedModel


@dataclass(frozen=True, slots=True)
class Collected:
    """The models and sketches in all answers since the start of a segment."""

    models: Mapping[tuple[int, ...], Model] = field(default_factory=dict)
    """Slots -> the mean of their mixed models."""
    holder: int | None = None
    """The node that has computed the mean, if any."""
    offered: tuple[int, ...] = ()
    """The slots whose mixed models are stored at their holders' peers, for others to fetch."""
    sketches: Mapping[int, Mapping[int, NDArray[Any]]] = field(default_factory=dict)
    """Round -> node -> the sketch of its mixed model."""
    mean_parts: MeanParts = ()

    def after(self, order: Order, answers: Answers) -> Collected:
        """Return a copy that includes the answers to one more order."""
        if not isinstance(order, SegmentOrder):
            return self
        offered = self.offered
        if mixing := [task for task in order.tasks.values() if task.slot >= 0]:
            offered = tuple(sorted(task.slot for task in mixing if task.offer))
        models, holder, mean_parts = dict(self.models), self.holder, self.mean_parts
        sketches = {round: dict(by_node) for round, by_node in self.sketches.items()}
        for node, reported in sorted(answers.reports.items()):
            for round, sketch in reported.sketches.items():
                sketches.setdefault(round, {})[node] = sketch
            if reported.model is not None and isinstance(reported.request, SegmentRequest):
                averaged = tuple(reported.report.mixings.averaged)
                models[averaged or (reported.request.mix.slot,)] = reported.model
                holder = node if averaged else None
                mean_parts = reported.report.mixings.mean_parts
        return Collected(models, holder, offered, sketches, mean_parts)

    def distances(self, answers: Answers) -> dict[int, float]:
        """Return round -> consensus distance, for the rounds with sketches in ``answers``."""
        rounds = {round for reported in answers.reports.values() for round in reported.sketches}
        return {
            round: estimate([sketch for _, sketch in sorted(self.sketches[round].items())])
            for round in sorted(rounds)
        }

    def served(
        self, round: int, initial: InitialModel, layout: ArrayLayout, is_robust: bool
    ) -> ServedModel | None:
        """Return the global model: the models' mean plus the initial private layers, or None.

        With ``is_robust``, models may be Byzantine, so this takes the coordinate-wise median. Bools
        and integer counters come from the lowest slot. The result is None if no model was
        collected.
        """
        if not self.models:
            return None
        models = dict(enumerate(self.models[slots] for slots in sorted(self.models)))
        roles = initial.roles
        mean = mix(models, dict.fromkeys(models, 1.0 / len(models)), 0, roles)
        for name, array in mean.items() if is_robust else ():
            if roles.is_averaged(name, array) and not roles.is_unchanged(name, array):
                median = np.median([model[name] for model in models.values()], axis=0)
                mean[name] = np.asarray(median, array.dtype)
        return ServedModel(
            round=round,
            slots=tuple(sorted(chain(*self.models))),
            digest=content_digest(layout.arranged(mean)),
            arrays=to_record(layout.arranged(initial.completed(mean))),
            sent_bytes=initial.sent_bytes(mean),
        )
