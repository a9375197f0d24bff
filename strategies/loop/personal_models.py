"""Has the nodes of a simulation save their ``private`` layers in the run's folder, at its end.

A deployment does not need this, since each site saves its whole model.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import ConfigRecord

from flwr_gossip.server_free.runs.saved_models import PRIVATE
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.values.order import EvaluationOrder, EvaluationTask, UserRecords

from .carrier import Briefing
from .training_run import TrainingRun


@contextmanager
def saving_private_layers(run: TrainingRun, run_folder: Path | None) -> Iterator[None]:
    """Save the private layers of a simulation after the block, if possible also after an error."""
    if not (run.spec.settings.private and run_folder) or run.runtime.deployed:
        yield
        return
    try:
        yield
    except Exception:
        # Concurrent nodes may be in the middle of a segment, and would not answer.
        if run.state.last and run.runtime.sequential:
            with suppress(Exception):  # the first error is the one to report
                _save(run, run_folder)
        raise
    _save(run, run_folder)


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
