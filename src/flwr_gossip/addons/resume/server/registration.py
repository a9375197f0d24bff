"""Registers a resumed deployment with the sites' peers, and rolls the sites back to its checkpoint.

The run first registers so that the peers keep the models of the unfinished order, and takes a
*survey* of what they have. A refusal to resume comes at this point, so it loses nothing. It then
registers once more, as a later run: the peers drop those models, the clients go back to their
states at the checkpoint, and the order is repeated.

A masked sum is the exception, since a second one without one of its members would reveal that
member's update. If any site has the mean of the unfinished round, it stays, and the run takes it.
An earlier release's order of several masked rounds is summed again only with all its sites. So is a
round with ``secure=True``, whose sum also has the metrics.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import replace
from logging import INFO, WARNING
from typing import NamedTuple

from msgspec import structs

from flwr_gossip.addons.privacy.server.ledger import PrivacyLedger
from flwr_gossip.addons.resume.section import StoredMean, section_in
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.sections.secure_sums import RepeatedSums
from flwr_gossip.server_free.support.logs import log, node_list, rounds_text, sanitize
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.order import SegmentOrder, Task
from flwr_gossip.strategies.values.outcome import ModelOrderChange
from flwr_gossip.strategies.values.spec import new_key
from flwr_gossip.strategies.values.summed_round import Replay

from .checkpoint import Checkpoint
from .saved_run import SavedRun
from .survey import Survey, saved_weights
from .weights import lacks_most, missing_text

_NUM_RETRIES = 12
"""How often an unattended resume asks a site again, whose peer may still be starting."""


class Summed(NamedTuple):
    """An unfinished order whose masked mean the sites have; ``replay`` if it is server-directed."""

    order: SegmentOrder
    replay: Replay | None


def register_resumed(run: TrainingRun, checkpoint: Checkpoint, saved: SavedRun) -> Summed | None:
    """Bring the sites to the checkpoint's round; return the order whose mean they keep, if any.

    Raises ``CheckpointError`` if the missing models have most of the averaging weight.
    """
    survey = _register(run, checkpoint.is_unattended)
    _count_unreported(run.addon(PrivacyLedger), saved.unfinished, survey)
    _find_opened(run, survey)
    if summed := _find_summed(run, saved, survey):
        log(INFO, "The sites have the masked mean of round %d, so it stays.", summed.order.last)
    else:
        _check_models(run, saved, survey)
        _roll_back(run, checkpoint, saved, survey)
    if checkpoint.has_states:
        _warn_of_lost_states(saved, survey)
    return summed


def _register(run: TrainingRun, is_unattended: bool) -> Survey:
    """Let the nodes register the run with their peers; return what these have.

    The peers still hold the models of the earlier run, but serve them only to clients that have the
    key of the run that is registered. Raises ``CheckpointError`` if a peer refuses.
    """
    roster = run.roster
    reports = _registered(run, roster.live)
    if is_unattended:
        # Nobody would resume again. A site that keeps failing then counts as one that is away.
        for _ in range(_NUM_RETRIES):
            failed = [node for node, report in reports.items() if report.failure]
            if not failed:
                break
            time.sleep(run.spec.settings.peer_timeout)
            for node in failed:
                roster.enter(node, roster.members[node])
                del reports[node]
            run.carrier.start_anew(failed)
            reports |= _registered(run, failed)
    else:
        for node, report in sorted(reports.items()):
            # Going on without it would move the checkpoint past models that it still has.
            if report.failure:
                raise CheckpointError(
                    f"{node_name(node)} cannot resume the run: "
                    f"{sanitize(report.failure, MAX_TEXT)}. "
                    "Nothing was trained; correct this and resume again."
                )
    roster.check_alive()
    by_node = {node: section_in(report).progress for node, report in reports.items()}
    return {node: progress for node, progress in by_node.items() if progress}


def _registered(run: TrainingRun, nodes: Iterable[int]) -> dict[int, Report]:
    answers = run.request(dict.fromkeys(nodes, Task(survey=True)))
    return {node: reply.report for node, reply in answers.reports.items()}


def _count_unreported(ledger: PrivacyLedger, order: SegmentOrder | None, survey: Survey) -> None:
    """Notify the privacy ledger of possibly uncounted work on the unfinished order."""
    if order is None or not order.live:
        return
    ledger.add_silent(order.tasks.keys() - survey.keys())
    if any(progress.last >= order.first for progress in survey.values()):
        surveyed = order.tasks.keys() & survey.keys()
        ledger.add_uncounted(node for node in surveyed if not survey[node].has_saved)


def _find_opened(run: TrainingRun, survey: Survey) -> None:
    """Record the sites that have replaced the checkpoint's sealed sum by its mean."""
    current = run.state.current
    if current and current.sealed:
        opened = current.round, current.number
        holders = tuple(node for node in sorted(survey) if opened in survey[node].ordered)
        current = structs.replace(current, holders=holders, stored=current.round)
        run.remember(ModelOrderChange(current=current))


def _find_summed(run: TrainingRun, saved: SavedRun, survey: Survey) -> Summed | None:
    order = saved.kept
    if order is None or not order.first == order.last <= run.state.plan.num_rounds:
        return None
    if saved.summed:
        replay = saved.summed.replay(survey)
        return Summed(order, replay) if replay else None
    is_planned = not (run.spec.orders_models or run.spec.settings.secure)
    return Summed(order, None) if is_planned and _means_of(order, survey) else None


def _means_of(order: SegmentOrder, survey: Survey) -> list[StoredMean]:
    """Return the masked means of an order's rounds that its sites have."""
    means = (mean for node in order.tasks.keys() & survey for mean in survey[node].means)
    return [mean for mean in means if order.first <= mean.round <= order.last]


def _repeated_sums(run: TrainingRun, order: SegmentOrder, survey: Survey) -> RepeatedSums | None:
    """Return the sums of the unfinished order that its sites could read, if there are any."""
    means, is_secure = _means_of(order, survey), run.spec.settings.secure
    if not means or (run.spec.orders_models and not is_secure):
        return None
    # With secure=True, each site's ledger has the members of its sums.
    had_gaps = not is_secure and any(mean.missing_slots for mean in means)
    return RepeatedSums(max(mean.round for mean in means), frozenset(order.tasks), had_gaps)


def _check_models(run: TrainingRun, saved: SavedRun, survey: Survey) -> None:
    """Raise ``CheckpointError`` if the models to go on from lack most of the weight."""
    state, round, gone = run.state, run.spec.resumed, {*saved.state.absent, *run.roster.removed}
    weights, missing = saved_weights(state.plan, round, state.current, saved.examples, gone, survey)
    if lacks_most(weights, missing):
        raise CheckpointError(
            f"the run in {saved.folder} is not resumed, since most of it is missing: there is no "
            f"model of round {round} at {missing_text(weights, missing, run.roster.members)}. The "
            "checkpoint can still be resumed. Start these sites with the commands that they had, "
            "or give their former stores with --store DIR. If the models are lost, start a new run."
        )


def _roll_back(run: TrainingRun, checkpoint: Checkpoint, saved: SavedRun, survey: Survey) -> None:
    """Make the sites drop their work on the unfinished order."""
    order, spec = saved.kept, run.spec
    if order is None:
        return
    last = max((progress.last for progress in survey.values()), default=0)
    if last >= order.first:
        log(INFO, "Training %s again.", rounds_text(order.first, min(last, order.last)))
    spec = replace(spec, repeated_sums=_repeated_sums(run, order, survey) or spec.repeated_sums)
    run_no = checkpoint.go_back(spec.repeated_sums)
    run.go_on_as(replace(spec, kept_round=0, run_no=run_no, key=new_key()))
    _register(run, checkpoint.is_unattended)


def _warn_of_lost_states(saved: SavedRun, survey: Survey) -> None:
    trained = {node for node, round in saved.state.first_trained.items() if round > 0}
    if lost := [node for node, p in survey.items() if node in trained and not p.has_saved]:
        text = (
            "%s: the peer has lost what its client had saved, so Context.state and private "
            "layers begin anew. Was it restarted with another store?"
        )
        log(WARNING, text, node_list(lost))


def why_not_repeated(run: TrainingRun) -> str:
    """Return the error if the latest round repeats a masked sum, and lacks one of its sites."""
    repeated, round = run.spec.repeated_sums, run.state.last
    if repeated is None or round > repeated.last:
        return ""
    reports = {node: reply.report for node, reply in run.answers.reports.items()}
    if any(round in r.rounds and not r.trainings.unpublished for r in reports.values()):
        return ""  # only a sum with the same members opens
    if repeated.had_gaps:
        return (
            f"round {round} cannot be repeated. Before the resume, the sites could read the masked "
            f"means up to round {repeated.last}, and some of these lacked a site. A sum with that "
            "site would reveal its update. Start a new run from the saved model."
        )
    # The others have refused the sum, so they have not completed the round either.
    ready = {node for node, r in reports.items() if not (r.failure or round in r.failed_rounds)}
    absent = repeated.nodes - ready
    cause = f"{node_list(absent)} took no part" if absent else "its sum was lost"
    return (
        f"round {round} cannot be repeated: {cause}. Before the resume, the sites could read the "
        f"masked means up to round {repeated.last}, and a sum without one of them would reveal "
        "that site's update. Resume with all sites, or start a new run from the saved model."
    )
