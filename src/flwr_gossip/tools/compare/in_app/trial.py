"""Runs one trial of ``flwr-gossip compare``: simulates the app with a candidate strategy.

It intercepts the app's start, swaps in the candidate, evaluates the mean models between rounds, and
stops at the *goal*, a target value of a metric. The process must not be reused afterwards.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from threading import get_ident
from typing import Any, NoReturn

from flwr.app import Message, MessageType, RecordDict
from flwr.clientapp import ClientApp
from safetensors.numpy import load_file

from flwr_gossip.addons.bridge.strategy_info import unwrapped
from flwr_gossip.server_free.arrays.weighting import EQUAL
from flwr_gossip.server_free.errors import NoRoundFits, PlanError
from flwr_gossip.server_free.flower_internals import Mod, with_first_mods
from flwr_gossip.server_free.runs.reader import CONFIG, MODEL, STOP, Run, read_run
from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE
from flwr_gossip.server_free.simulation.app_folder import load_flower_app
from flwr_gossip.server_free.simulation.baselines.timing import timing_of
from flwr_gossip.server_free.simulation.in_process import FIRST_NODE_ID, InProcessGrid
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.support.generators import global_generators
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.compare.values import Trial, TrialResult
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.competitors import how_isolated

from .candidates import Project, has_masks
from .curves import curve_of, replace_evaluations
from .evaluators import Evaluator, Evaluators, Metrics
from .probe import Probe
from .takeover import Start, taking_over

_NO_START = (
    "the ServerApp has ended without starting a strategy of Flower, so there is nothing to "
    "compare. `flwr-gossip convert --check` says what a loop of your own needs."
)


class _Finished(BaseException):
    """Ends the app after its first training. An ``except Exception`` in the app lets it pass."""

    def __init__(self, result: TrialResult) -> None:
        self.result = result


class _WatchedGrid(InProcessGrid):
    """Calls ``on_pause`` at the moments when a round's trainings may just have ended.

    A server of the old API sends from other threads, and is between two rounds when it asks for
    the nodes.
    """

    on_pause: Callable[[], None] = staticmethod(lambda: None)
    after_call: Callable[[], None] = staticmethod(lambda: None)

    is_judging = False

    def call(self, message: Message) -> Message:
        reply = super().call(message)
        self.after_call()  # only now, since a network may take the call's time from this machine
        return reply

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        ids = super().push_messages(messages)
        self.on_pause()
        return ids

    def get_node_ids(self) -> Iterable[int]:
        if self.is_judging:  # an evaluate_fn asks, which must neither take time nor end the run
            return list(self._node_ids)
        self.on_pause()
        return super().get_node_ids()

    @contextmanager
    def judging(self) -> Iterator[None]:
        """Mark a block in which the comparison, and not the strategy, calls the app."""
        self.is_judging = True
        try:
            yield
        finally:
            self.is_judging = False

    def evaluate_aside(self, app: ClientApp, node: int, content: RecordDict) -> Message:
        """Return a node's evaluation, of which the run knows nothing."""
        return self._call_aside(app, Message(content, FIRST_NODE_ID + node, MessageType.EVALUATE))

    def client_error(self) -> str:
        """Return one of the exceptions that clients have raised to a server; "" if none did."""
        return min(self._errors, default="").rpartition("\n")[2]


def run_trial(
    trial: Trial,
    folder: Path,
    network: Network,
    node_config: Callable[[int], dict[str, Any]] | None,
    gossip_mod: Mod,
) -> TrialResult:
    """Run the app in the working directory, with its run folder in ``folder``."""
    os.environ[RUNS_VARIABLE] = str(folder)
    # Flower's strategies log their whole configs, and a trial's log is kept beside its run.
    logging.getLogger("flwr").addFilter(lambda record: "ConfigRecord (" not in str(record.msg))
    for name, generator in global_generators().items():
        (generator.manual_seed if name == "torch" else generator.seed)(trial.seed)
    app = load_flower_app(Path(), trial.setup.run_config)
    client_app = with_first_mods(app.client, [], without=gossip_mod)
    probe = Probe()
    mods: list[Mod] = [probe] if trial.entrant.has_server else [gossip_mod, probe]
    grid = _WatchedGrid(
        with_first_mods(client_app, mods),
        trial.setup.nodes,
        run_config=app.config,
        node_config=node_config,
        progress=False,
        network=network,
        max_seconds=trial.max_seconds,
    )
    ask = partial(grid.evaluate_aside, client_app)

    def take(start: Start) -> NoReturn:
        project = Project(start, grid.num_nodes)
        evaluators = Evaluators(
            project.server_strategy, project.facts.is_old, start.arguments, grid.num_nodes, ask
        )
        raise _Finished(
            _JudgedRun(trial, folder, grid, probe, evaluators).run(project, start, network)
        )

    try:
        with grid, taking_over(take):
            app.serve(grid)
    except _Finished as finished:
        return finished.result
    raise PlanError(_NO_START)


class _JudgedRun:
    """Evaluates the models of a run as they come, and ends the run once it reaches the goal."""

    def __init__(
        self, trial: Trial, folder: Path, grid: _WatchedGrid, probe: Probe, evaluators: Evaluators
    ) -> None:
        self._trial = trial
        self._folder = folder
        self._grid = grid
        self._probe = probe
        self._evaluators = evaluators
        self._evaluator: Evaluator | None = None
        self._shapes: dict[str, tuple[int, ...]] = {}  # of the latest model
        self._first_round = trial.goal.first_round if trial.goal else 0
        self._metrics: dict[int, Metrics] = {}
        self._thread = get_ident()
        self._error: Exception | None = None

    def run(self, project: Project, start: Start, network: Network) -> TrialResult:
        """Train with the trial's candidate, and return the result."""
        trial = self._trial
        try:
            strategy = project.strategy_for(trial)
            is_masked = has_masks(strategy, trial.setup.nodes, start.num_rounds)
            self._watch(strategy, unwrapped(project.server_strategy))
            start.run(strategy, trial.num_rounds)
        except PlanError as error:
            is_refusal = not (self._probe.local_updates or isinstance(error, NoRoundFits))
            if trial.entrant.wrapper and is_refusal:
                return TrialResult(error=str(error), cause="refused")
            raise
        self._probe.end_round()
        with self._grid.judging():
            self._evaluate_new()
            if self._error:
                raise self._error
            run = read_run(self._run_folder())
            self._evaluate_final(run)
        curve = curve_of(run, self._metrics, network, self._probe.model_bytes)
        replace_evaluations(run, curve)
        if trial.goal and (arrival := TrialResult(curve=curve).arrival(trial.goal)):
            _check_together(run, arrival.round)
        last = run.segments[-1] if run.segments else None
        updates = self._probe.local_updates
        return TrialResult(
            strategy=project.facts,
            examples=list(self._probe.examples.values()),
            judge=self._evaluator.description if self._evaluator else "",
            curve=curve,
            first_round=self._first_round,
            through_server=last.bytes_through_server if last else 0,
            between_clients=last.bytes_between_clients if last else 0,
            local_updates=[updates[round] for round in range(1, max(updates, default=0) + 1)],
            doubts=str(run.end.verdict) if run.end and run.end.verdict else "",
            client_error=self._grid.client_error(),
            has_masks=is_masked,
        )

    def _watch(self, strategy: Any, inner: Any) -> None:
        """Let the probe follow the run of ``strategy``, which may wrap the project's ``inner``."""
        self._probe.begin(
            arrays_key=getattr(inner, "arrayrecord_key", "arrays"),
            examples_key=getattr(inner, "weighted_by_key", "num-examples"),
            is_weighted=not _has_equal_weights(strategy),
        )
        self._grid.on_pause = self._on_pause
        self._grid.after_call = self._probe.add_calls

    def _on_pause(self) -> None:
        if get_ident() != self._thread:  # a round is under way
            return
        try:
            self._probe.end_round()
            with self._grid.judging():
                self._evaluate_new()
        except Exception as error:  # the strategy might swallow it
            self._error = self._error or error
        if self._has_arrived() or self._error:
            self._stop()

    def _has_arrived(self) -> bool:
        goal = self._trial.goal
        return goal is not None and any(map(goal.is_met, self._metrics.values()))

    def _stop(self) -> None:
        if timing := timing_of(self._grid):
            timing.trips.clock.end_now()
        elif self._probe.local_updates:  # a run that is stopped earlier has no result
            (self._run_folder() / STOP).touch()

    def _evaluate_new(self) -> None:
        for round, model in self._probe.take():
            shapes = {name: array.shape for name, array in model.items()}
            if round > 1 and [*shapes.values()] != [*self._shapes.values()]:
                self._first_round = max(self._first_round, round)
                self._metrics = {t: metrics for t, metrics in self._metrics.items() if not t}
            self._shapes = shapes
            if self._evaluator is None:
                self._evaluator, self._metrics[round] = self._evaluators.choose(model)
            elif round >= self._first_round:
                self._metrics[round] = self._evaluator.evaluate(round, model)

    def _evaluate_final(self, run: Run) -> None:
        """Evaluate the model that the run has delivered, and delete its file."""
        file = run.folder / MODEL
        if not (self._evaluator and run.rounds and file.exists()):
            return
        saved = load_file(file)
        file.unlink()
        round = run.rounds[-1].round
        if (
            round not in self._metrics
            and round >= self._first_round
            and not self._has_arrived()
            and saved.keys() == self._shapes.keys()
        ):
            model = {name: saved[name] for name in self._shapes}
            self._metrics[round] = self._evaluator.evaluate(round, model)

    def _run_folder(self) -> Path:
        with suppress(StopIteration):
            return next(self._folder.glob(f"*/{CONFIG}")).parent
        raise PlanError(f"the run has written no folder into {self._folder}; see its output.")


def _has_equal_weights(strategy: Any) -> bool:
    if isinstance(strategy, Decentralized):
        return strategy.settings.weighting == EQUAL
    _, options = vars(strategy).get("_arguments", (None, {}))
    if vars(strategy).get("_planner"):
        return _has_equal_weights(vars(strategy)["_planner"])
    return bool(options.get("weighting") == EQUAL or options.get("robust"))


def _check_together(run: Run, round: int) -> None:
    """Raise ``PlanError`` if the model of a round is not the work of several devices."""
    [run_data] = read_all([run.folder])
    if reason := how_isolated(run_data, round):
        raise PlanError(f"{reason}.")
