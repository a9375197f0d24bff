"""The baseline of a comparison: what each site gets if it trains alone."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from logging import INFO

from ...server_free.errors import GossipError
from ...server_free.plans import VACANT, Plan
from ...server_free.runs.reader import ALONE
from ...server_free.schedules import AllActive
from ...server_free.support.logs import log
from ...server_free.topologies import from_spec
from ..contract import SegmentStrategy
from ..loop import run_segments, stop_requests
from ..records.recording import Recording
from ..records.run_log import RunLog
from ..results import GossipResult
from ..run import TrainingRun
from ..settings import Settings, without_exchange
from ..startup import StartArguments, open_run


class Alone(SegmentStrategy):
    """Trains each node alone, after a run of another strategy with the option ``compare``."""

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return a plan in which all nodes are active and exchange nothing."""
        algorithm = self.settings.method
        topology = algorithm.fit(from_spec("alone", num_nodes))
        return Plan(topology, AllActive(num_nodes), num_rounds, algorithm=algorithm)

    def plan_after(self, together: Plan) -> Plan:
        """Return a plan in which each node trains as often as in ``together``, on average."""
        rounds = max(1, round(together.num_rounds * together.num_slots / together.num_nodes))
        return self.plan(together.num_nodes, rounds)

    def describe(self) -> str:
        """Return one line about the active nodes and the topology."""
        return "all nodes active, topology: alone"


def train_alone(
    settings: Settings, together: TrainingRun, arguments: StartArguments
) -> GossipResult:
    """Train all nodes alone after the run ``together``, in a folder inside its own."""
    roster, privacy = together.roster, together.messenger.privacy
    written = arguments.recording.written
    folder = written[0] / ALONE if written else ""
    strategy = Alone(replace(without_exchange(settings), folder=folder))
    plan = strategy.plan_after(together.plan)
    log(INFO, "For comparison, each node now trains alone for %d rounds.", plan.num_rounds)
    own = replace(
        arguments,
        num_rounds=plan.num_rounds,
        evaluate_fn=None,
        should_stop=None,
        on_round=None,
        recording=Recording(Alone.__name__, strategy.settings),
        log=RunLog(plan.num_rounds),
        checkpoint=None,
    )
    with (
        closing(own.recording),
        # The models have nothing in common, and stay where they are.
        open_run(strategy, roster, plan, own, serves="never") as training,
        stop_requests(training, own.recording.written) as is_stop_requested,
    ):
        training.messenger.privacy.is_alone = True
        training.messenger.privacy.logged = privacy.logged
        # A sketch reveals much of a model, and the epsilon of the run does not cover this one.
        training.evaluations.asks_for_sketches = not privacy.counts
        run_segments(strategy, training, own, is_stop_requested)
        if is_stop_requested() and training.last < plan.num_rounds:
            # As a finished run, it would make the common model look better than it is.
            raise GossipError(f"their training was stopped after round {training.last}.")
        if settings.compare == "cross-site":
            _evaluate_across_sites(training)
    privacy.add_comparison(training.result)
    return training.result


def _evaluate_across_sites(training: TrainingRun) -> None:
    """Let each node evaluate the models of all others, one after another."""
    roster, last = training.roster, training.last
    slots = {node: slot for slot, node in enumerate(training.plan.active(last))}
    nodes = sorted(slots.keys() & roster.evaluating - {VACANT})
    for shift in range(1, len(nodes)):
        # At any time, each model is read by one node only.
        owners = dict(zip(nodes, nodes[shift:] + nodes[:shift], strict=True))
        training.evaluate({node: slots[owners[node]] for node in nodes if node in roster.live})
        for node, metrics in training.messenger.per_node.take_metrics().get(last, {}).items():
            if not training.messenger.reports[node].missing:  # else it has evaluated another model
                training.result.cross_site.setdefault(owners[node], {})[node] = metrics
