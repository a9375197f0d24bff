"""Fetches the mean model from the nodes, after the last round so far."""

from __future__ import annotations

from collections.abc import Sequence

from ...server_free.arrays.parts import cutting_in
from ..planning import mean_model
from ..planning.mean_model import held_slots
from ..values.order import Task
from ..values.outcome import ModelChange
from .training_run import TrainingRun

_MAX_TRIES = 3
"""How many nodes are asked for the mean model if each of them fails."""


def mix_again(run: TrainingRun, with_mean: bool) -> None:
    """Measure the consensus distance, and ``with_mean`` put the mean model into the result.

    Nothing is asked for that has come with the answers to the segment.
    """
    spec, plan, last = run.spec, run.state.plan, run.state.last
    if not spec.has_common_model:
        return
    if holder_leaves(run):
        run.discard_models()  # the others must neither trust it nor depend on its peer
    if last not in run.collected.sketches:
        # The segment did not end with a mixing step: its clients ran sequentially, or should_stop
        # ended the run where no evaluation was planned.
        for node in sorted(run.roster.removed.intersection(plan.active(last))):
            run.roster.mark_absent(node, "it was removed, so it has no part in the mean model")
        run.request(run.planner.mixing_tasks(spec, run.state, last, with_mean))
    if with_mean and not run.collected.models and (slots := held_slots(plan, last)):
        collect_mean(run, slots)
    run.apply(ModelChange(served=run.mean_model()))


def holder_leaves(run: TrainingRun) -> bool:
    """Return whether the operator has removed the node that has computed the mean."""
    holder = run.collected.holder
    return holder is not None and holder in run.planner.arrivals.leaving()


def collect_mean(run: TrainingRun, slots: Sequence[int], is_candidate: bool = False) -> None:
    """Collect the mean of the mixed models of ``slots``, from the first node that returns it.

    The mean of a search's candidate is offered to all nodes. One of its own holders computes it,
    since a node can offer only one mean of a round.
    """
    plan, last = run.state.plan, run.state.last
    active = plan.active(last)
    wanted = run.planner.serving(run.spec, slots)
    run.discard_models()
    if plan.robust:
        run.request({active[slot]: Task(slot=slot, collect=True) for slot in wanted})
        return
    if not set(wanted).issubset(run.collected.offered):
        run.request({active[slot]: Task(slot=slot, offer=True) for slot in wanted})
    # The others get the mean after the last round, and this round may turn out to be the last.
    task = Task(offer=run.spec.has_common_model or is_candidate)
    live = run.roster.live
    nodes = live & {active[slot] for slot in slots} if is_candidate else live
    for node in run.planner.averagers(nodes)[:_MAX_TRIES]:
        if run.collected.models:
            return
        cutting = cutting_in(run.state.cuttings, last)
        team = run.planner.mean_team(run.spec, plan, last, wanted, cutting)
        run.request(mean_model.with_mean({node: task}, team, node))
