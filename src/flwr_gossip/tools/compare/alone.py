"""The local-only baseline of a strategy's option ``compare``: each site also trains alone.

After the main run, the ServerApp starts a second run from the same initial model, in which the
nodes exchange nothing. With ``compare="cross-site"``, they then evaluate each other's models.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from logging import INFO, WARNING
from typing import Any

from flwr_gossip.addons.privacy.server.ledger import PrivacyLedger
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.runs.reader import ALONE
from flwr_gossip.server_free.runs.rows import Metrics
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies.loop.contract import SegmentStrategy
from flwr_gossip.strategies.loop.evaluating import evaluate_at_nodes
from flwr_gossip.strategies.loop.segments import run_segments
from flwr_gossip.strategies.loop.start_arguments import Resuming, RunKind, StartArguments
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.records.recording import Recording
from flwr_gossip.strategies.records.run_log import RunLog
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.values.order import EvaluationOrder, UserRecords
from flwr_gossip.strategies.values.outcome import (
    ComparisonChange,
    NodeChange,
    Outcome,
    PrivacyChange,
)

_NO_EXCHANGE: dict[str, Any] = {
    "codec": "none",
    "robust": 0,
    "mixer": None,
    "compare": "none",
    "admit_new_nodes": False,
    "overlap": False,
    "wait_for": 1.0,
    "average_every": None,
}
"""Overrides of the settings, so that no model is sent, clipped or compared."""


class Alone(SegmentStrategy):
    """Trains each node alone, after a run of another strategy with the option ``compare``."""

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return a plan in which all nodes are active and exchange nothing."""
        algorithm = self.settings.method
        topology = algorithm.fit(from_spec("alone", num_nodes))
        return Plan(topology, AllActive(num_nodes), num_rounds, algorithm=algorithm)

    def describe(self) -> str:
        """Return one line about the active nodes and the topology."""
        return "all nodes active, topology: alone"


def compare(together: TrainingRun, arguments: StartArguments) -> Outcome:
    """Train all nodes alone after the run ``together``, and return what this adds to its result."""
    try:
        alone = _train_alone(together, arguments)
    except GossipError as error:  # the app still gets the model that it has trained
        log(WARNING, "The nodes could not be compared: %s", error)
        return [NodeChange(failures=_later_failures(together))]
    return [
        ComparisonChange(alone=alone),
        PrivacyChange(together.addon(PrivacyLedger).add_comparison(alone)),
        NodeChange(failures=_later_failures(together)),
    ]


def _later_failures(run: TrainingRun) -> tuple[tuple[int, str], ...]:
    """Return the failures that the roster has recorded since the end of ``run``."""
    recorded = run.state.result.failures
    return tuple(
        (node, reason)
        for node, reasons in run.roster.failures.items()
        for reason in reasons[len(recorded.get(node, ())) :]
    )


def _train_alone(together: TrainingRun, arguments: StartArguments) -> GossipResult:
    """Run the local-only training, in a subfolder of ``together``, and return its result."""
    settings = together.spec.settings
    folders = arguments.recording.written
    folder = folders[0] / ALONE if folders else ""
    strategy = Alone(
        replace(settings, **_NO_EXCHANGE, **settings.method._options_alone, folder=folder)
    )
    # Each node trains as often as in the first run, on average.
    first = together.state.plan
    num_rounds = max(1, round(first.num_rounds * first.num_slots / first.num_nodes))
    plan = strategy.plan(first.num_nodes, num_rounds)
    log(INFO, "For comparison, each node now trains alone for %d rounds.", plan.num_rounds)
    initial = arguments.initial
    if together.state.layout(together.spec).keeps_all:
        initial = replace(initial, layout=initial.layout.keeping_all())
    alone_args = replace(
        arguments,
        initial=initial,
        num_rounds=plan.num_rounds,
        evaluate_fn=None,
        should_stop=None,
        on_round=None,
        recording=Recording(Alone.__name__, strategy.settings),
        log=RunLog(plan.num_rounds),
        resuming=Resuming(),
    )
    policy = alone_args.default_policy(strategy, plan)
    kind = RunKind(
        has_common_model=False,  # the models stay where they are
        is_alone=True,
        # A sketch reveals much of a model, and the epsilon of the run does not cover this one.
        asks_for_sketches=not together.state.result.privacy,
    )
    with (
        closing(alone_args.recording),
        arguments.open_run(strategy, together.roster, plan, alone_args, policy, kind) as run,
        run.stoppable() as is_stop_requested,
    ):
        run_segments(strategy, run, alone_args, policy, is_stop_requested=is_stop_requested)
        if is_stop_requested() and run.state.last < plan.num_rounds:
            # As a finished run, it would make the common model look better than it is.
            raise GossipError(f"their training was stopped after round {run.state.last}.")
        if settings.compare == "cross-site":
            run.apply(ComparisonChange(cross_site=_evaluate_across_sites(run)))
    return run.state.result


def _evaluate_across_sites(run: TrainingRun) -> dict[int, dict[int, Metrics]]:
    """Return owner -> node -> the metrics of the owner's model on the node's data."""
    roster, last = run.roster, run.state.last
    slots = {node: slot for slot, node in enumerate(run.state.plan.active(last))}
    nodes = sorted(slots.keys() & roster.evaluating - {VACANT})
    by_owner: dict[int, dict[int, Metrics]] = {}
    for shift in range(1, len(nodes)):
        # At any time, each model is read by one node only.
        owners = dict(zip(nodes, nodes[shift:] + nodes[:shift], strict=True))
        order = EvaluationOrder.of_slots(last, {node: slots[owners[node]] for node in nodes})
        evaluated = evaluate_at_nodes(run, order, UserRecords(run.spec.evaluate_config))
        for node, metrics in evaluated.metrics.items():
            if not run.answers.reports[node].missing:  # else it has evaluated another model
                by_owner.setdefault(owners[node], {})[node] = metrics
    return by_owner
