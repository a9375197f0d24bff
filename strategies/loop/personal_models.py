"""Has the nodes of a simulation save their ``private`` layers in the run's folder, at its end.

A deployment does not need this, since each site saves its whole model.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import ConfigRecord

from flwr_gossip.server_free.runs.saved_models import PRIVATE
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.values.order import EvaluationOrder, EvaluationTask, UserRecords

from .carrier import Briefing
from .training_run import TrainingRun

AddRounds = Callable[[EndedRounds], None]


@contextmanager
def saving_private_layers(run: TrainingRun, run_folder: Path | None) -> Iterator[None]:
    """Save the private layers of a simulation after the block, if possible also after an error."""
    if not (run_folder and _is_needed(run)):
        yield
        return
    try:
        yield
    except Exception:
        if run.state.last:
            with suppress(Exception):  # the first error is the one to report
                _save(run, run_folder)
        raise
    _save(run, run_folder)


@contextmanager
def errors_after_segment(run: TrainingRun, add_rounds: AddRounds) -> Iterator[AddRounds]:
    """Yield ``add_rounds`` so that its error lets the segment end first, if that is needed.

    The error is raised after the block. Concurrent nodes could not save their private layers in the
    middle of a segment, where the user's ``on_round`` and metric functions run.
    """
    if not _is_needed(run):
        yield add_rounds
        return
    errors: list[Exception] = []

    def add_until_error(ended: EndedRounds) -> None:
        try:
            if not errors:
                add_rounds(ended)
        except Exception as error:
            errors.append(error)

    try:
        yield add_until_error
    except Exception:
        if not errors:  # else the first error is the one to report
            raise
    if errors:
        raise errors[0]


def _is_needed(run: TrainingRun) -> bool:
    return bool(run.spec.settings.private) and not run.runtime.deployed


def _save(run: TrainingRun, run_folder: Path) -> None:
    """Order the live nodes to save their private layers, and log which nodes have not.

    The order bypasses the run's accounts and its simulated clock, since it is no part of the
    training that is simulated.
    """
    state, roster = run.state, run.roster
    folder = run_folder.absolute() / PRIVATE
    spec = replace(run.spec, models_folder=str(folder))
    tasks = dict.fromkeys(sorted(roster.live), EvaluationTask(slot=-1, evaluate=False))
    order = EvaluationOrder(round=state.last, tasks=tasks, save_as=PRIVATE)
    layout, codec, checkpoint = state.layout(spec), run.codecs.current, run.checkpointer.round
    briefing = Briefing(spec, state.plan, layout, codec, checkpoint, state.cuttings)
    answers = run.carrier.carry_out(order, UserRecords(ConfigRecord()), briefing, lambda _: None)
    saved = {node for node, reply in answers.reports.items() if not reply.report.failure}
    if saved:
        log(INFO, "The nodes' private layers are in %s", folder)
    if unsaved := sorted(set(range(len(roster.members))) - roster.removed - saved):
        log(WARNING, "The private layers of %s could not be saved.", node_list(unsaved))
