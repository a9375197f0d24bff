"""Has the nodes of a simulation save their ``private`` layers in the run's folder, at its end.

A deployment does not need this, since each site saves its whole model.
"""

from __future__ import annotations

from dataclasses import replace
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import ConfigRecord

from flwr_gossip.server_free.runs.saved_models import PRIVATE
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.values.order import EvaluationOrder, EvaluationTask, UserRecords

from .carrier import Briefing
from .training_run import TrainingRun


def save_private_layers(run: TrainingRun, run_folder: Path) -> None:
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
