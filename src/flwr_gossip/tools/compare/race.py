"""Decides which trials ``flwr-gossip compare`` runs, and for how long.

A *trial* runs a *candidate* (a strategy with its settings) with one network seed.

1. The project's strategy runs with a server, for all of its own rounds. That sets the target.
2. If the project is converted, its own line runs. Then every other candidate runs once.
3. Each candidate that has clearly beaten the project's line runs against it with two fresh seeds,
   the fastest first, until one wins with both.

Limits come only from earlier steps, so the number of workers changes no result. The budget and
Ctrl-C shorten no trial: one that they end has no result at all.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, inf

from msgspec import structs

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.metric_names import is_loss, metric_kind
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.report.targets import (
    default_target,
    parse_target,
    target_text,
    wrong_direction,
)
from flwr_gossip.tools.report.verdicts import as_text

from .candidates import candidates_for
from .leaderboard import Leaderboard
from .output import print_progress, print_trial
from .trials import FinishedTrial, Trials
from .values import OWN, Candidate, Goal, Setup, Trial

_NUM_SEEDS = 3
_MORE_TIME = 1.5
"""A trial ends after this multiple of the simulated time that the project's line has needed."""

_MORE_UPDATES = 2
_MORE_ROUNDS = 8
"""To bound its cost, it also ends after these multiples of the app's local updates and rounds."""


@dataclass(frozen=True)
class Race:
    """A comparison. ``has_added_wrapper`` is True if only the project's copy has ``serverless``."""

    trials: Trials
    setup: Setup
    network: Network
    target: str | None
    max_seconds: float | None
    has_added_wrapper: bool = False

    def play(self) -> Leaderboard | None:
        """Return the results; None if the trials were stopped before there was a target.

        Raises ``RunError`` if the project's strategy fails with a server, or gives no target.
        """
        print_progress("Running the app with a server, to its end.")
        own = self._own_run()
        if own is None:
            return None
        board = self._leaderboard(own)
        print_progress(f"The target is {target_text(board.goal.metric, board.goal.value)}.")
        print_trial(board, own)

        first, *fresh = board.seeds
        self._run(board, [board.baseline], [first])
        self._run(board, board.candidates, [first])
        for challenger in board.challengers():
            self._run(board, [board.baseline], fresh)
            if board.failure(board.baseline):
                break
            self._run(board, [challenger], fresh)
            if board.winner():
                break
        return board

    def _own_run(self) -> FinishedTrial | None:
        trial = Trial(
            setup=self.setup, entrant=OWN, seed=self.network.seed, max_seconds=self.max_seconds
        )
        runs = self.trials.run([trial])
        if runs and self.network.availability and runs[0].result.cause == "too few nodes":
            setup = structs.replace(self.setup, least=max(SMALLEST_GROUP, self.setup.nodes // 2))
            runs = self.trials.run([structs.replace(trial, setup=setup)])
        return runs[0] if runs else None

    def _leaderboard(self, own: FinishedTrial) -> Leaderboard:
        result, setup = own.result, own.trial.setup
        if result.error:
            log = f"\nIts output: {own.log}" if own.log.exists() else ""
            raise RunError(f"with a server, {result.error}{log}")
        if len(result.curve) < 2 or not (result.strategy and result.examples):
            reason = result.client_error or (
                "no trained model was evaluated. If the app goes on from its own saved models, "
                "move these away."
            )
            raise RunError(f"with a server, the app does not train: {reason}\nSee {own.log}")
        strategy = result.strategy
        if self.has_added_wrapper:
            strategy = structs.replace(strategy, written="", step_codec="", protection="")
        candidates = candidates_for(strategy, result.examples, self.network, setup.nodes)
        seeds = range(own.trial.seed, own.trial.seed + _NUM_SEEDS)
        board = Leaderboard(_goal(own, self.target), strategy, setup, candidates, seeds)
        board.add(own)
        return board

    def _run(
        self, board: Leaderboard, candidates: Sequence[Candidate], seeds: Sequence[int]
    ) -> None:
        """Add the trials that are still missing to the leaderboard, unless they were stopped."""

        def record(run: FinishedTrial) -> None:
            board.add(run)
            print_trial(board, run)

        missing = [
            (c, seed) for c in candidates for seed in seeds if (c, seed) not in board.results
        ]
        self.trials.run([self._trial(board, c, seed) for c, seed in missing], record)

    def _trial(self, board: Leaderboard, candidate: Candidate, seed: int) -> Trial:
        own = board.runs(OWN)[0].result
        own_rounds = own.curve[-1].round
        num_rounds = _MORE_UPDATES * own_rounds
        active = board.setup.nodes if candidate.wrapper == "Gossip" else candidate.active
        if active:
            num_rounds = ceil(num_rounds * board.strategy.num_active / active)
        limit_s = self.max_seconds or inf
        if (board.baseline, seed) in board.results:
            limit_s = min(limit_s, _MORE_TIME * board.finish(board.baseline, seed).seconds)
        return Trial(
            setup=board.setup,
            entrant=candidate,
            seed=seed,
            goal=board.goal,
            num_rounds=min(num_rounds, _MORE_ROUNDS * own_rounds),
            max_seconds=limit_s if 0 < limit_s < inf else self.max_seconds,
        )


def _goal(run: FinishedTrial, target: str | None) -> Goal:
    """Return the target, which the run of the project's strategy reaches by training."""
    names = dict.fromkeys(name for point in run.result.curve for name in point.metrics)
    curves = {name: run.values(name) for name in sorted(names, key=metric_kind)}
    if target is None:
        metric = next(iter(curves))
        value = default_target([curves[metric]], is_loss(metric))
    else:
        metric, value = parse_target(target, curves)
    if reason := wrong_direction(metric, [curves[metric]]):
        raise RunError(reason)
    goal = Goal(metric, value, is_loss(metric), run.result.first_round)
    arrival = run.result.arrival(goal)
    if arrival and arrival.round:
        return goal

    best = as_text(metric, (min if goal.is_loss else max)(curves[metric]))
    if arrival is None:
        more = "rounds and a larger --max-seconds" if run.trial.max_seconds else "rounds"
        raise RunError(
            f"--target is {target!r}, but with a server, the {metric} only gets to {best}. "
            f"Choose an easier target, or give the app more {more}."
        )
    if target is not None:
        raise RunError(f"--target is {target!r}, which the untrained model reaches already.")
    changing = [name for name in curves if name != metric and len({*curves[name]}) > 1]
    advice = "Let its evaluation return a loss or an accuracy that training improves."
    if changing:
        advice = f"Choose another metric with --target: {format_list(changing)}."
    raise RunError(
        f"with a server, the app does not improve its {metric} of {best}, so there is nothing to "
        f"compare. {advice} The app's output: {run.log}"
    )
