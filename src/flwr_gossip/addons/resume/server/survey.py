"""Finds the models of a checkpoint's round in a resumed run's *survey* of its sites."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from flwr_gossip.addons.resume.section import SiteProgress
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.sections.model_orders import AT_SERVER, INITIAL_NUMBER, ModelAtNodes

from .weights import Weights, weights_of

Survey = Mapping[int, SiteProgress]
"""Node -> its progress, for the nodes that have answered."""


def saved_weights(
    plan: Plan,
    round: int,
    current: ModelAtNodes | None,
    examples: Weights,
    gone: Collection[int],
    survey: Survey,
) -> tuple[Weights, set[int]]:
    """Return the weights in the models of the checkpoint's ``round``, and who lacks its model.

    ``current`` is the model of a project's strategy: a mean with ``weights`` by slot, or else
    stored at its ``holders``, or sealed. Its ``stand_ins`` are late nodes' slots, which need no
    model of this round. The nodes that were ``gone`` by then have no weight.
    """
    if round == 0 or (current and current.number in (INITIAL_NUMBER, AT_SERVER)):
        return {}, set()
    if current and current.sealed:  # one copy of it is enough, sealed or opened
        holders, slots = current.sealed.holders, (current.sealed.slot, current.number)
        means = (mean for node in survey.keys() & holders for mean in survey[node].means)
        is_there = any(mean.round == current.round and mean.slot in slots for mean in means)
        return dict.fromkeys(holders, 1.0), set(() if is_there else holders)
    if current and not current.weights:  # one copy of it is enough
        stored = (current.stored, current.number)
        is_there = any(stored in survey[node].ordered for node in current.holders if node in survey)
        return dict.fromkeys(current.holders, 1.0), set(() if is_there else current.holders)
    if current is None and any(progress.has_mean(round) for progress in survey.values()):
        return {}, set()  # each copy of a masked mean is the whole model
    active = plan.active(round)
    if current:
        weights: dict[int, float] = {}
        for slot, weight in current.weights.items():
            weights[active[slot]] = weights.get(active[slot], 0.0) + weight
    else:
        weights = dict(weights_of(set(active) - {VACANT, *gone}, examples))
    late = {active[slot] for slot in current.stand_ins} if current else set()
    missing = {
        node
        for node in weights
        if node not in survey or (round not in survey[node].trained and node not in late)
    }
    return weights, missing
