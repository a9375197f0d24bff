"""The ServerApp's human-readable log of a run: a short header, a growing table, and the result.

The header says how the nodes count, and which models they evaluate. The table shows their accuracy,
or else another metric. The column "global" is what ``evaluate_fn``
returns, and replaces the loss. Traffic and time are measured when a round ends; without leases,
they are interpolated within its segment. On a simulated network, both come from the simulation. The
last lines give the result, the traffic, the failures by cause and the command for the report. To
log more, use ``start(on_round=...)``.

After a few rounds, and then at intervals of one to ten minutes, a line between the rows gives the
remaining time. It is left out if the run is about to end, in a search, and on a simulated network.

In ``flwr-gossip simulate``, such a table replaces Flower's routine lines, for every strategy.
Warnings, failures and the app's own lines stay.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from dataclasses import replace
from logging import INFO, WARNING
from pathlib import Path
from typing import Any

import numpy as np

from flwr_gossip.server_free.algorithms.for_devices import ForDevices
from flwr_gossip.server_free.arrays.models import Signature, short, signature_bytes
from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import relay_advice, relayed_text
from flwr_gossip.server_free.runs.display import epsilon_text
from flwr_gossip.server_free.runs.lateness import lateness_text
from flwr_gossip.server_free.runs.log_table import (
    Cells,
    LogTable,
    evaluation_cells,
    finished_text,
    metric_cells,
    time_cell,
    training_cells,
)
from flwr_gossip.server_free.runs.pace import Pace
from flwr_gossip.server_free.runs.verdict import OUTAGES
from flwr_gossip.server_free.support.causes import by_cause, summary
from flwr_gossip.server_free.support.logs import (
    format_count,
    log,
    node_list,
    sanitize,
    size_text,
    time_text,
)
from flwr_gossip.server_free.support.names import current_names, naming
from flwr_gossip.server_free.support.shells import shell_line
from flwr_gossip.strategies.planning.mean_model import is_between_averages, is_shared
from flwr_gossip.strategies.results import GossipResult, SearchResult, lateness, storable
from flwr_gossip.strategies.values.order import Policy
from flwr_gossip.strategies.values.outcome import (
    Change,
    ClockChange,
    CostChange,
    Outcome,
    ProgressChange,
    merged,
)
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

SILENCE_S = 60.0
"""The most seconds between two rows, provided that the nodes report more often."""

_FEWEST_ROWS = 4
_MAX_CAUSES = 5
_MAX_REASON = 200

_FIRST_ESTIMATE_S = 3.0
_MIN_REMAINING_S = 20.0
"""The remaining time is logged once a run has taken the former time, if it needs the latter."""
_MAX_ESTIMATE_GAP_S = 600.0

_MUCH_REPEATED = 0.2
_MIN_REPEATED_S = 10.0
"""Warn of repeated averaging if it takes at least this share of a run's time and these seconds."""

_REPEATED = (
    "Repeating global averages took %.0f %% of the run's time, since models were lost while the "
    'nodes computed them. If devices often go offline, use Gossip("one-peer-exponential") or '
    "Teleportation.for_devices(), with few evaluations; see docs/simulate.md."
)
_COST_OF_MEAN = (
    "The nodes compute the global model for each evaluation, also after a round of gossip. That "
    "costs each node about three more models; evaluate_every sets how often."
)


def log_averages(plan: Plan) -> None:
    """Say which rounds end with a global average, if ``average_every`` asks for any."""
    if not plan.average_every:
        return
    if plan.is_complete:
        log(INFO, "Every round ends with the exact mean, as with FedAvg.")
    else:
        text = "The nodes gossip, and take the exact mean every %d rounds and in the last (%s)."
        log(INFO, text, plan.average_every, f"average_every={plan.average_every}")


def warn_of_unused_topology(plan: Plan) -> None:
    """Warn if global averages take the place of the user's topology in all rounds."""
    is_unused = plan.average_every and 1 in (plan.average_every, plan.num_rounds)
    if is_unused and plan.topology.spec != "complete":
        text = (
            "The topology %r has no effect, since every round ends with a global average. To use "
            "it, set average_every to 2 or more, or run more than ten rounds with 'auto'."
        )
        log(WARNING, text, plan.topology.spec)


class RunLog:
    """The log of one call of ``start``, through Flower's logger.

    The table has a row for each evaluation. If there are none for long, a row with the train loss
    shows that the run is alive.

    Parameters
    ----------
    num_rounds : int
        The number of rounds that the run was started with.
    """

    def __init__(self, num_rounds: int) -> None:
        self.num_rounds = num_rounds
        self._started_at = self._written_at = time.monotonic()
        self._trained_s: float | None = None
        self._table = LogTable(num_rounds)
        self._simulated: dict[int, tuple[float, int]] = {}  # round -> seconds and bytes until then
        # Rows that wait for their simulated times.
        self._pending_rows: deque[tuple[int, Cells, bool]] = deque()
        self._earlier_passes_s = 0.0  # the simulated time of a search before its current pass
        self._evaluates_early = False  # before the last round
        self._last = 0  # the round of the newest row
        self._previous_report = (0, 0.0)  # (round, seconds)
        self._exchanged: dict[int, int] = {}  # recent round -> bytes until then, where measured
        self._last_row: dict[str, Any] = {}  # the nodes' metrics in the newest row that has any
        self._repeated_s = 0.0  # the time that the nodes have spent repeating averages
        self._shows_evaluations = True
        self._final_models = ""  # says in the last line if the nodes end with models of their own
        self._resumed = 0
        self._pace = Pace()
        self._next_estimate_s = _FIRST_ESTIMATE_S
        self._names: dict[int, str] = {}
        self._state: RunState  # of the current run

    def start(self, shapes: Signature, every: int | None) -> None:
        """Log the size of the run, and when it evaluates: after every ``every`` rounds, if ever."""
        size = size_text(signature_bytes(shapes))
        text = f"{format_count(self.num_rounds, 'round')}, a model of {size}"
        if every and self.num_rounds:
            self._evaluates_early = every < self.num_rounds
            rounds = [*range(every, self.num_rounds, every)[:4], self.num_rounds]
            displayed = rounds if len(rounds) < 5 else [*rounds[:3], "...", self.num_rounds]
            listed = ", ".join(map(str, displayed))
            noun = "rounds" if len(rounds) > 1 else "round"
            text += f"; evaluation after {noun} {listed} (evaluate_every={every})"
        log(INFO, "%s", text)

    def explain(
        self, case: str, spec: RunSpec, plan: Plan, policy: Policy, nodes_evaluate: bool
    ) -> None:
        """Log the ``case`` of the defaults, how the nodes count, and which models they evaluate."""
        is_global = _evaluates_global_model(spec, plan, policy)
        if spec.as_sent and is_global and not case:  # the project's strategy decides on both
            return
        is_weighted = spec.settings.weighting == EXAMPLES
        text = "nodes count by their examples" if is_weighted else "nodes have equal weight"
        if nodes_evaluate and is_global:
            text += ", and evaluate the global model"
        elif nodes_evaluate and is_shared(spec, plan):
            text += ", and evaluate their own models until the last round"
            text += " (the table leaves out idle nodes)" * plan.has_idle_nodes
        elif nodes_evaluate:
            text += ", and evaluate their own models"
            self._final_models = " for their own models"
        log(INFO, "%s.", f"{case}: {text}" if case else f"The {text}")
        is_extra = not plan.average_every or is_between_averages(plan, policy.evaluate_every)
        is_extra = is_extra and policy.evaluates_mean and not plan.is_complete
        if is_extra and policy.pauses and self._evaluates_early:
            log(INFO, _COST_OF_MEAN)

    def begin(self, plan: Plan, history: Outcome, shows_evaluations: bool) -> None:
        """Begin the rows of a run, which continues from the changes in ``history``.

        The time counts from now, when the nodes have joined, as in the run folder. A search adds
        the rows of its candidates itself, so its passes do not show their evaluations.
        """
        if self._trained_s is None:  # the passes of a search share one clock
            self._started_at = time.monotonic()
        else:
            self._earlier_passes_s += self._state.result.simulated_seconds or 0.0
        self._simulated = {}
        self._record_clock(merged(ClockChange, history))
        if shows_evaluations and not self._shows_evaluations:  # the run after a search
            self._table, self._last = LogTable(self.num_rounds), 0
        self._shows_evaluations = shows_evaluations
        self._names = current_names()  # the result is logged after the run's block has ended
        self._state = RunState(plan, GossipResult())
        self._state.apply(*history)
        self._resumed = self._state.last
        self._pace = Pace()
        # Traffic counts from the first round of the training, and time from the resume.
        self._previous_report = (self._resumed, 0.0)
        self._exchanged = {self._resumed: self._state.result.traffic.bytes_between_clients}
        if self._resumed:
            result = self._state.result
            evaluated = {*result.evaluate_metrics_clientapp, *result.evaluate_metrics_serverapp}
            # The nodes may evaluate the last of these rounds only in the next segment.
            self._last = self._resumed if self._resumed in evaluated else self._resumed - 1

    def add(self, change: Change) -> None:
        """Apply a change, and add rows once their rounds are evaluated."""
        self._state.apply(change)
        match change:
            case ClockChange():
                self._record_clock(change)
            case CostChange():
                self._exchanged |= change.exchanged
                # The nodes repeat an average together. Taking the second longest time ignores one
                # false claim.
                times = sorted(report.traffic.repeated_s for _, report in change.reports)
                self._repeated_s += sum(times[-2:-1])
            case ProgressChange():
                # As in the run folder, a round's time excludes its evaluation.
                if change.is_trained or change.reached:
                    self._trained_s = self.seconds()
                    self._pace.add(self._state.newest, self._trained_s)
                if change.last_complete is not None:
                    self._add_rows(change.last_complete)
                    self._log_remaining_time()
        self._flush_simulated_rows()

    def add_candidate(
        self, round: int, num_active: int, nodes: Mapping[str, Any], server: Mapping[str, Any]
    ) -> None:
        """Add the metrics of a candidate of a search, from the nodes and from ``evaluate_fn``."""
        simulated = self._state.result.simulated_seconds
        seconds = self.seconds() if simulated is None else self._earlier_passes_s + simulated
        cells = {"active": str(num_active)} | evaluation_cells(nodes, server)
        self._table.add(round, cells | time_cell(seconds, simulated is not None))
        self._last, self._written_at = round, time.monotonic()

    def end(self, result: GossipResult, folders: Iterable[Path]) -> None:
        """Log the result, what it cost, what went wrong, where to see more, and the verdict."""
        with naming(self._names):
            # A project's strategy may evaluate its last round only after a stop has ended the loop.
            newest = max(result.evaluate_metrics_clientapp, default=0)
            if self._last_row and newest > self._last:
                self._add_rows(newest)
                self._flush_simulated_rows()
            self._log_result(result, folders)

    def _log_result(self, result: GossipResult, folders: Iterable[Path]) -> None:
        text = finished_text(self.seconds(), result.simulated_seconds)
        text += " since the resume" if self._resumed else ""
        tests = result.evaluate_metrics_serverapp
        round = max(tests, default=0)
        lead = ", with"
        for name, value in list(metric_cells(storable(tests.get(round))).items())[:1]:
            text += f", with {name} {value} in the central test of round {round}"
            lead = ". The nodes measured"
        evaluations = result.evaluate_metrics_clientapp
        last = storable(evaluations[max(evaluations)]) if evaluations else {}
        if self._last_row and not (result.alone or isinstance(result, SearchResult)):
            last = self._last_row  # with strategy=, the result has that strategy's means instead
        for name, value in list(metric_cells(last).items())[:1]:
            if self._final_models:
                lead = ". The nodes measured"
            text += f"{lead} {name} {value}{self._final_models}"
        if result.alone and (tests or last):  # the table above is that of the nodes alone
            text += " after training together"
        log(INFO, "%s.", text)
        self._warn_of_repeats(result.simulated_seconds or self.seconds())
        traffic = result.traffic
        between, through = traffic.bytes_between_clients, traffic.bytes_through_server
        text = f"{size_text(between)} went between clients, {size_text(through)} through the server"
        if traffic.bytes_relayed:
            relayed = size_text(traffic.bytes_relayed)
            text += f". Of the clients' traffic, {relayed} went through a relay"
        log(INFO, "%s.", text)
        if result.simulated_seconds and result.evaluate_metrics_clientapp:
            log(INFO, "On a simulated network, the bytes for the nodes' evaluations are left out.")
        if result.relayed:
            log(INFO, "%s", relayed_text(result.relayed))
        if advice := relay_advice(result.relayed, between):
            log(INFO, "%s", advice)
        if result.late_updates:
            log(INFO, "%s", lateness_text(lateness(result.late_updates)))
        if result.epsilon:
            log(INFO, "The largest epsilon of a node is %s.", epsilon_text(result.epsilon))
        if result.digest:
            log(INFO, "The final model has the digest %s.", short(result.digest))
        plan = None if isinstance(result, SearchResult) else result.plan
        if plan and plan.has_idle_nodes and plan.is_known_ahead and not plan._has_own_schedule:
            _log_turns(plan)
        failures = result._unexpected_failures()
        if result.verdict.outage_note or failures != result.failures:
            log(INFO, "%s", result.verdict.outage_note or OUTAGES)
        _log_failures(failures)
        verdict = str(result.verdict)
        for line in replace(result, failures={}).problems():  # it would list them node by node
            if line != verdict:
                log(WARNING, "%s", line)
        if names := shell_line(folders):
            topic = "what each site gained" if result.alone else "more"
            log(INFO, "To see %s: flwr-gossip report %s", topic, names)
        if verdict:
            log(WARNING, "%s", verdict)

    def _warn_of_repeats(self, seconds: float) -> None:
        is_much = self._repeated_s >= max(_MUCH_REPEATED * seconds, _MIN_REPEATED_S)
        if is_much and self._state.plan.algorithm.name != ForDevices.name:
            log(WARNING, _REPEATED, 100 * self._repeated_s / seconds)

    def seconds(self) -> float:
        """Return the seconds since the nodes have joined."""
        return time.monotonic() - self._started_at

    def _add_rows(self, done: int) -> None:
        """Add rows for the evaluations up to round ``done``, or else a progress row if due."""
        state = self._state
        nodes = state.result.evaluate_metrics_clientapp
        server = state.result.evaluate_metrics_serverapp
        now = (state.newest, self._trained_s or 0.0)
        if state.newest == state.last:  # the segment has ended
            self._exchanged[state.last] = state.result.traffic.bytes_between_clients
        evaluated: list[int] = []
        num_silent = 0
        if self._shows_evaluations:
            rounds = range(self._last + 1, done + 1)
            evaluated = [round for round in rounds if round in nodes or round in server]
            num_silent = done - self._last
        for round in evaluated:
            cells = evaluation_cells(nodes.get(round, {}), storable(server.get(round)))
            self._add_row(round, cells, now)
            self._last_row = storable(nodes.get(round)) or self._last_row
        is_due = (
            num_silent > self.num_rounds / _FEWEST_ROWS
            or (num_silent and state.is_over)
            or time.monotonic() - self._written_at >= SILENCE_S
        )
        if is_due and not evaluated:
            cells = training_cells(state.result.train_metrics_clientapp.get(done, {}))
            self._add_row(done, cells, now, is_evaluation=False)
        self._previous_report = now
        self._exchanged = {t: size for t, size in self._exchanged.items() if t >= done}

    def _log_remaining_time(self) -> None:
        round_s, now_s = self._pace.round_s, self.seconds()
        if round_s is None or now_s < self._next_estimate_s:
            return
        num_left = self._state.plan.num_rounds - self._state.newest
        remaining_s = num_left * round_s
        if remaining_s < _MIN_REMAINING_S or self._simulated or not self._shows_evaluations:
            return
        text = "About %s left for %s, at %s per round."
        log(INFO, text, time_text(remaining_s), format_count(num_left, "round"), time_text(round_s))
        self._next_estimate_s = now_s + min(max(SILENCE_S, now_s), _MAX_ESTIMATE_GAP_S)

    def _add_row(
        self, round: int, cells: Cells, now: tuple[int, float], is_evaluation: bool = True
    ) -> None:
        """Add a row with the traffic and time until the end of its round."""
        self._last, self._written_at = round, time.monotonic()
        if self._simulated:
            self._pending_rows.append((round, cells, is_evaluation))
            return
        measured, traffic = zip(*sorted(self._exchanged.items()), strict=True)
        cost = {"exchanged": size_text(float(np.interp(round, measured, traffic)))}
        rounds, seconds = zip(self._previous_report, now, strict=True)
        cost |= time_cell(float(np.interp(round, rounds, seconds)), is_simulated=False)
        self._table.add(round, cells | cost, is_evaluation)

    def _flush_simulated_rows(self) -> None:
        """Log the pending rows whose simulated times are known by now."""
        while self._pending_rows and self._pending_rows[0][0] in self._simulated:
            round, cells, is_evaluation = self._pending_rows.popleft()
            seconds, traffic = self._simulated[round]
            cost = {"exchanged": size_text(traffic)} | time_cell(seconds, is_simulated=True)
            self._table.add(round, cells | cost, is_evaluation)

    def _record_clock(self, clock: ClockChange) -> None:
        self._repeated_s += clock.repeated_s or 0.0
        for round, simulated in clock.rounds.items():
            self._simulated[round] = simulated.seconds, simulated.bytes_between_clients


def _evaluates_global_model(spec: RunSpec, plan: Plan, policy: Policy) -> bool:
    """Return whether the nodes evaluate the global model in all evaluations, and not their own."""
    if policy.evaluates_mean or plan.average_every or spec.orders_models:
        return True
    return plan.is_complete and plan._is_linear and not spec.settings.max_staleness


def _log_failures(failures: Mapping[int, list[str]]) -> None:
    """Log totals for the first few causes. Each cause was logged when it first occurred."""
    pairs = ((node, reason) for node in failures for reason in failures[node])
    for nodes, reasons in by_cause(pairs)[:_MAX_CAUSES]:
        text = sanitize(summary(reasons), _MAX_REASON)
        log(WARNING, "%s of %s: %s", format_count(len(reasons), "failure"), node_list(nodes), text)


def _log_turns(plan: Plan) -> None:
    """Log how often nodes were active, if some had under a third of another node's turns."""
    counts = Counter(node for t in range(1, plan.num_rounds + 1) for node in plan.active(t))
    turns = [counts[node] for node in range(plan.num_nodes)]
    if max(turns) > 3 * min(turns):
        without = f"; {turns.count(0)} of {len(turns)} had none" if 0 in turns else ""
        text = "The nodes had %d to %d turns to train%s. More rounds even this out."
        log(INFO, text, min(turns), max(turns), without)
