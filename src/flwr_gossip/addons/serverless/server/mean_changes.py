"""Rebuilds a mean at the ServerApp from its round's start, under masks or with an update codec.

The nodes compute such a mean from the starting model and a *change*: compressed averages, or the
integers of a masked sum. If the ServerApp has that starting model, it gets only the change; see
:mod:`.compression.changes` and :mod:`.packed_sums`. Otherwise, as after a resume or an unread mean,
a node sends the full model.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass, field

from flwr_gossip.addons.secure.packed_sums import unpack_sum
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.compression import Codec
from flwr_gossip.server_free.compression.changes import unpack_mean
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.sections.model_orders import INITIAL_NUMBER, ModelAtNodes
from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.spec import RunSpec

_UNUSABLE = "The parts of the mean of round %d cannot be used, so the server fetches it whole: %s"


def has_mean_changes(spec: RunSpec) -> bool:
    """Return whether each mean of a run is its round's start plus a change."""
    settings = spec.settings
    is_plain_mean = not (settings.secure or settings.method.steps_after_mixing)
    return is_plain_mean and (spec.is_masked or Codec(settings.codec).sends_updates)


@dataclass(slots=True)
class MeanChanges:
    """Caches the base model for the next change, which takes the memory of one model."""

    _latest: dict[int, Model] = field(default_factory=dict)  # by number; at most one
    _start: dict[int, Model] = field(default_factory=dict)  # by round; at most one
    _warned: set[str] = field(default_factory=set)

    def add_model(self, spec: RunSpec, number: int, model: Model) -> None:
        """Remember a model that the ServerApp has sent or received, since nodes may train it."""
        self._latest = {number: model} if has_mean_changes(spec) else {}

    def add_round(self, spec: RunSpec, round: int, trained: Set[int]) -> None:
        """Remember a round's start, given the numbers of the models that were ``trained`` in it."""
        if trained == {INITIAL_NUMBER}:
            self.add_model(spec, INITIAL_NUMBER, from_record(spec.initial.shared))
        is_known = bool(trained) and trained == self._latest.keys()
        self._start = {round: self._latest[min(trained)]} if is_known else {}
        self._latest = {}

    def can_rebuild(self, mean: ModelAtNodes) -> bool:
        """Return whether this mean can be rebuilt from a change."""
        return bool(mean.weights) and not mean.stand_ins and mean.round in self._start

    def start_digest(self, mean: ModelAtNodes) -> str:
        """Return the digest of the start from which a mean can be rebuilt."""
        return quick_digest(self._start[mean.round])

    def rebuild(
        self, spec: RunSpec, mean: ModelAtNodes, answers: Answers, sender: int
    ) -> Model | None:
        """Rebuild the mean from the change of ``sender``, or return None.

        After an invalid change, this mean has to be sent whole.
        """
        change = answers.reports[sender].change
        if change is None or mean.round not in self._start:
            return None
        start, masks = self._start[mean.round], spec.masks(is_simulated=False)
        try:
            if masks:
                parts = {n: r.part for n, r in answers.reports.items() if r.part is not None}
                model = unpack_sum(change, parts, start, masks.update_bits, spec.initial.roles)
            else:
                model = unpack_mean(change, start, from_record(spec.initial.shared))
            spec.initial.roles.check_values(model, "it")
        except (WireError, ModelError) as error:
            self._start = {}
            warn_once(self._warned, _UNUSABLE, _UNUSABLE, mean.round, error)
            return None
        return model
