"""Rebuilds a mean at the ServerApp from its round's start, under masks or with an update codec.

The nodes compute such a mean from the starting model and a *change*: compressed averages, or the
integers of a sealed sum. If the ServerApp has that starting model, it gets only the change; see
:mod:`.compression.changes` and :mod:`.sealed_sums`. Otherwise, as after a resume or an unread mean,
a node sends the full model, or the start together with the sealed sum.

With a server optimizer, the ServerApp then takes the nodes' step. It has their moments for as long
as it has rebuilt every mean of the run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from flwr_gossip.addons.secure.sealed_sums import unpack_sum
from flwr_gossip.server_free.algorithms.algorithm import START
from flwr_gossip.server_free.algorithms.server_optimizers import Moments, ServerOptimizer
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model, check_signature, signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.compression import Codec
from flwr_gossip.server_free.compression.changes import unpack_mean
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.server_free.support.logs import warn_once
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.spec import RunSpec

_UNUSABLE = "The parts of the mean of round %d cannot be used, so the server fetches it whole: %s"

_DIGEST_BYTES = len(quick_digest({}))

Start = Callable[[], Model]
"""Returns a round's starting model in the form that the nodes have."""


def has_mean_changes(spec: RunSpec) -> bool:
    """Return whether each mean of a run is its round's start plus a change."""
    settings = spec.settings
    return not settings.secure and (spec.is_masked or Codec(settings.codec).sends_updates)


@dataclass(slots=True)
class MeanChanges:
    """Remembers the starting models of the latest round that the ServerApp has."""

    _round: int = 0
    _starts: Mapping[int, Start] = field(default_factory=dict)  # by slot
    _warned: set[str] = field(default_factory=set)
    _num_steps: int = 0  # of a server optimizer, that the ServerApp has taken too
    _moments: Moments = field(default_factory=dict)

    def add_round(self, spec: RunSpec, round: int, starts: Mapping[int, Start]) -> None:
        """Remember a round's known ``starts``. Slots with the same model have the same function."""
        is_behind = spec.settings.method.steps_after_mixing and self._num_steps != round - 1
        self._round, self._starts = round, {} if is_behind or not has_mean_changes(spec) else starts
        if is_behind:
            self._moments = {}

    def assume_step(self) -> None:
        """Count a step that a deployment would have rebuilt; a simulation sends no parts."""
        self._num_steps = self._round

    def can_rebuild(self, mean: ModelAtNodes) -> bool:
        """Return whether the ServerApp has the one model from which all of a mean was trained."""
        starts = {self._starts.get(slot) for slot in mean.included_slots}
        is_known = len(starts) == 1 and None not in starts
        return is_known and not mean.stand_ins and mean.round == self._round

    def start_digest(self, spec: RunSpec, mean: ModelAtNodes) -> str:
        """Return the digest of a mean's start, or "" if that is unknown."""
        return quick_digest(self._start(spec, mean)) if self.can_rebuild(mean) else ""

    def rebuild(
        self, spec: RunSpec, mean: ModelAtNodes, answers: Answers, sender: int
    ) -> Model | None:
        """Rebuild the mean from the change of ``sender``, or return None.

        After an invalid change, this mean has to be sent whole.
        """
        change, roles = answers.reports[sender].change, spec.initial.roles
        if change is None or not (mean.sealed or self.can_rebuild(mean)):
            return None
        start, masks = self._start(spec, mean), spec.masks(is_simulated=False)
        optimizer = spec.settings.method
        digest = b""
        if isinstance(optimizer, ServerOptimizer):
            digest, change = bytes(change[:_DIGEST_BYTES]), change[_DIGEST_BYTES:]
        try:
            if masks:
                parts = {n: r.part for n, r in answers.reports.items() if r.part is not None}
                max_members = answers.reports[sender].request.run.plan_content.num_nodes
                arrays, key = mean.summed(spec.signature), mean.sealed.key if mean.sealed else ""
                summed, sent = unpack_sum(change, parts, arrays, max_members, is_sealed=bool(key))
                model = summed.mean(key, sent or start, masks.update_bits, roles)
                check_signature(roles.ungrown(model), arrays, "it")
            else:
                model = unpack_mean(change, start, from_record(spec.initial.shared))
            if isinstance(optimizer, ServerOptimizer):
                optimizer = optimizer.with_settings(mean.step_settings)
                model = self._step(optimizer, roles, start, model, digest)
            roles.check_values(model, "it")
        except (WireError, ModelError) as error:
            self._starts = {}
            warn_once(self._warned, _UNUSABLE, _UNUSABLE, mean.round, error)
            return None
        return model

    def _step(
        self, optimizer: ServerOptimizer, roles: Roles, start: Model, mean: Model, digest: bytes
    ) -> Model:
        """Return the result of the round's step, or raise ``WireError`` if it is not the node's."""
        weights = {name: array for name, array in mean.items() if roles.is_trained(name, array)}
        moments = self._moments or optimizer.first_moments({name: start[name] for name in weights})
        if signature(moments[START]) != signature(weights):
            raise WireError("it has other arrays than the optimizer")
        moments = optimizer.step_model(self._round, weights, moments, roles)
        model = {**mean, **moments[START]}
        if quick_digest(model).encode() != digest:
            raise WireError("the step does not give the node's model")
        self._num_steps, self._moments, self._starts = self._round, moments, {}
        return model

    def _start(self, spec: RunSpec, mean: ModelAtNodes) -> Model:
        """Return the arrays of a mean's start, or else those of the initial model."""
        is_known = self.can_rebuild(mean)
        model = (
            self._starts[min(mean.included_slots)]()
            if is_known
            else from_record(spec.initial.shared)
        )
        return {array.name: model[array.name] for array in mean.summed(spec.signature)}
