"""Fetches the global model from the nodes, after the last round so far."""

from __future__ import annotations

from collections.abc import Sequence

from ...server_free.arrays.parts import cutting_in, group
from ...server_free.plans import holders
from ..planning import mean_model
from ..planning.mean_model import held_slots
from ..values.order import Task
from ..values.outcome import ModelChange
from .training_run import TrainingRun

_MAX_TRIES = 3
"""How many nodes are asked for the global model if each of them fails."""


def mix_again(run: TrainingRun, with_mean: bool) -> None:
    """Measure the consensus distance, and ``with_mean`` put the global model into the result.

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
            run.roster.mark_absent(node, "it was removed, so it has no part in the global model")
        run.request(run.planner.mixing_tasks(spec, run.state, last, with_mean))
    if with_mean and not run.collected.models and (slots := held_slots(plan, last)):
        collect_mean(run, slots)
    run.apply(ModelChange(served=run.mean_model()))


def all_have_mean(run: TrainingRun) -> bool:
    """Return whether each holder of the last round has averaged all its models, and is still there.

    A simulated network tells only later which models it has withheld.
    """
    plan, last = run.state.plan, run.state.last
    if not plan._is_complete_in(last) or run.runtime.network or run.state.lacks_models(last):
        return False
    staying = run.roster.live - run.planner.arrivals.leaving()
    return holders(plan, last).keys() <= staying.intersection(run.collected.sketches.get(last, ()))


def can_start_from_stored(run: TrainingRun) -> bool:
    """Return whether the next round can start from the average that the holders have stored.

    The ServerApp decides this for all, since nodes that average in parts wait for each other.
    """
    plan, last = run.state.plan, run.state.last
    if not (last and run.runtime.deployed and mean_model.is_reusable(run.spec, plan, last)):
        return False
    following = holders(plan, last + 1)
    # A node whose trainings fail learns from the others' models whether it may pause.
    if not run.state.failing.keys().isdisjoint(following):
        return False
    return set(following.values()).issubset(run.collected.offered) and all_have_mean(run)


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
    cutting = cutting_in(run.state.cuttings, last)
    in_parts = run.runtime.deployed and group(
        plan, wanted[0], last, run.spec.bytes_in_parts, cutting
    )
    if mean_model.is_common(plan, last, bool(in_parts)) and all_have_mean(run):
        slot = wanted[0]  # its model is the mean, so nobody adds anything up
        task = Task(slot=-1 if slot in run.collected.offered else slot, offer=True, average=[slot])
        run.request({active[slot]: task})
        if run.collected.models:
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
        team = run.planner.mean_team(run.spec, plan, last, wanted, cutting)
        run.request(mean_model.with_mean({node: task}, team, node))
