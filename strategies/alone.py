"""The baseline of a comparison: what each site gets if it trains alone."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import fields, replace
from logging import INFO
from pathlib import Path

from ..server_free.errors import GossipError
from ..server_free.logs import log
from ..server_free.plans import VACANT, Plan
from ..server_free.runs.reader import ALONE
from .gossip import Gossip
from .mean_model import Serves
from .recording import Recording
from .results import GossipResult
from .roster import Roster
from .run import TrainingRun
from .run_log import RunLog
from .settings import Settings
from .strategy import StartArguments


class Alone(Gossip):
    """Trains each node alone, after a run of another strategy with the option ``compare``.

    Parameters
    ----------
    settings : Settings
        The options of that strategy.
    together : Path, optional
        The folder of that run. The one of this run is inside it.
    """

    def __init__(self, settings: Settings, together: Path | None) -> None:
        options = {field.name: getattr(settings, field.name) for field in fields(settings)}
        folder = together / ALONE if together else ""
        own = {"robust": 0, "codec": "none", "compare": "none", "folder": folder}
        super().__init__("alone", **options | own)
        self.is_cross_site = settings.compare == "cross-site"

    def plan_after(self, together: Plan) -> Plan:
        """Return a plan in which each node trains as often as in ``together``, on average."""
        rounds = max(1, round(together.num_rounds * together.num_slots / together.num_nodes))
        return self.plan(together.num_nodes, rounds)

    def compare(self, roster: Roster, arguments: StartArguments, together: Plan) -> GossipResult:
        """Train all nodes alone after a run with the plan ``together``, and return the result."""
        rounds = self.plan_after(together).num_rounds
        log(INFO, "For comparison, each node now trains alone for %d rounds.", rounds)
        with closing(Recording(type(self).__name__, self.settings)) as recording:
            own = replace(
                arguments,
                num_rounds=rounds,
                evaluate_fn=None,
                should_stop=None,
                on_round=None,
                recording=recording,
                log=RunLog(rounds),
                checkpoint=None,
            )
            return self._execute(roster, own)

    def _serves(self, arguments: StartArguments) -> Serves:
        return "never"  # the models have nothing in common, and stay where they are

    def _run(
        self,
        training: TrainingRun,
        arguments: StartArguments,
        is_stop_requested: Callable[[], bool] = lambda: False,
    ) -> None:
        super()._run(training, arguments, is_stop_requested)
        if is_stop_requested() and training.last < arguments.num_rounds:
            # As a finished run, it would make the common model look better than it is.
            raise GossipError(f"their training was stopped after round {training.last}.")
        if self.is_cross_site:
            self._evaluate_across_sites(training, arguments)

    def _evaluate_across_sites(self, training: TrainingRun, arguments: StartArguments) -> None:
        """Let each node evaluate the models of all others, one after another."""
        planner, roster, last = training.planner, training.roster, training.last
        slots = {node: slot for slot, node in enumerate(training.plan.active(last))}
        nodes = sorted(slots.keys() & roster.evaluating - {VACANT})
        for shift in range(1, len(nodes)):
            # At any time, each model is read by one node only.
            owners = dict(zip(nodes, nodes[shift:] + nodes[:shift], strict=True))
            live = {node: slots[owners[node]] for node in nodes if node in roster.live}
            training.exchange(
                planner.evaluation_messages(training.plan, last, arguments.evaluate, live)
            )
            for node, metrics in training.messenger.per_node.metrics.pop(last, {}).items():
                if not training.messenger.reports[
                    node
                ].missing:  # else it has evaluated another model
                    training.result.cross_site.setdefault(owners[node], {})[node] = metrics
