"""The last phase of a segment: decides whether the run ends, and sums up for the checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from logging import INFO

from flwr_gossip.server_free.errors import (
    RunStopped,
)
from flwr_gossip.server_free.plans import occupied_slots
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.planning.mean_model import is_shared
from flwr_gossip.strategies.values.order import Policy
from flwr_gossip.strategies.values.outcome import (
    ProgressChange,
    SegmentEnd,
)

from .collecting import Checks
from .fetching import holder_leaves, mix_again
from .ordering import Evaluate
from .training_run import TrainingRun


def must_end(run: TrainingRun, is_done: bool, is_stop_requested: Callable[[], bool]) -> bool:
    """Return whether the user, the clock or an add-on ends the run here."""
    addon_stops = not run.state.is_over and any(addon.ends_run(run.state) for addon in run.addons)
    if is_done or addon_stops:
        return True
    return run.runtime.time.is_out_of_time() or is_stop_requested() or _is_stuck(run)


def _is_stuck(run: TrainingRun) -> bool:
    """Return whether further rounds are useless, and no absent node returns to change that."""
    if run.state.is_over or not run.why_stuck():
        return False
    nodes = range(len(run.roster.members))
    return not run.planner.arrivals.wait_for(nodes, run.spec.settings.join_timeout)


def stop_early(run: TrainingRun, checks: Checks, policy: Policy, evaluate: Evaluate) -> None:
    """End the run with the current round: fetch and evaluate the models as after the last."""
    state = run.state
    checks.check_trained()
    # Without should_stop, a pause is only for the server's evaluation. Idle nodes have not
    # evaluated the models of this round in any case.
    pauses = policy.pauses_after(state.last, state.plan.num_rounds)
    is_evaluated = pauses and policy.waits_for_metrics and not run.evaluations.idle
    log(INFO, "Stopping early after round %d", state.last)
    run.discard_rounded()
    run.apply(ProgressChange(plan=replace(state.plan, num_rounds=state.last)))
    if run.spec.orders_models:  # the strategy has evaluated, and decides on the final model
        evaluate(policy)
        return
    if state.result.served_round < state.last or holder_leaves(run) or run.mixes_anew:
        mix_again(run, with_mean=True)
    checks.check_exchange()
    if is_shared(run.spec, state.plan) or run.planner.saving(run.spec) or not is_evaluated:
        evaluate(policy)


def end_without_sites(run: TrainingRun, checks: Checks) -> None:
    """End the run with the model that the ServerApp has. The checkpoint stays as it is."""
    state = run.state
    if not state.last or state.result.served_round < state.last:
        raise RunStopped(
            f"the run was stopped after round {state.last}, and has freed its sites without "
            "that round's model. Resume it from its checkpoint, if it has one."
        )
    if not state.is_over:
        log(INFO, "Stopping early after round %d", state.last)
        run.apply(ProgressChange(plan=replace(state.plan, num_rounds=state.last)))
    run.apply(ProgressChange(verdict=checks.verdict(0)))


def finish(run: TrainingRun, checks: Checks) -> None:
    """Record the time and the verdict of a run that is over."""
    state = run.state
    run.apply(*run.runtime.time.finish(state, is_complete=True))
    num_compared = len(run.collected.sketches.get(state.last, ()))
    if run.spec.orders_models and state.last in state.result.consensus_distance:
        num_compared = len(occupied_slots(state.plan, state.last))
    run.apply(ProgressChange(verdict=checks.verdict(num_compared)))


def segment_end(run: TrainingRun) -> SegmentEnd:
    """Save the state of the user's code, and return the change that writes the checkpoint."""
    plan, roster = run.state.plan, run.roster
    planned = () if roster.is_complete else plan.live_in(run.state.last) or range(plan.num_nodes)
    return SegmentEnd(
        absent=tuple(node for node in planned if node not in roster.live),
        num_live=len(roster.live),
        has_stored_models=run.checkpointer.save_extra_state(run),
    )
