"""Schedules the trials of ``flwr-gossip compare`` in stages, and drops slow candidates early.

A *trial* runs a *candidate* (a strategy with its settings) on a *draw* (a network seed). The two
*sides* are the candidates with and without a server. A side's *favourite* is chosen by prediction,
and its *leader* is its fastest so far. The *baseline* is the project's current strategy.

1. The project's own strategy runs its rounds on the first draw, and if its evaluation gives a
   target, on the other two. The others get twice the simulated time that it has needed.
2. The favourite of each side, and the candidates without a server that keep all evaluations, run on
   the first draw.
3. So do the other candidates, and then a variation of each side's leader, unless their predicted
   times leave no hope; candidates with ``average_every`` always run. They are ended once they are
   well behind the fastest that could be advised. A leader with a deadline also runs without it.
4. The leader of each side runs on the second draw, and then on the third. So do the baseline and
   the two fastest candidates that are ahead of it and could be advised.
5. The challenger is the fastest of these that has clearly beaten the baseline. If there is one,
   both run on two fresh draws, since the best of many candidates has often just been lucky.

If the server cannot get momentum, candidates with it run once, and neither lead nor set a limit.
Candidates that add a deadline, or drop a protection such as ``secure``, are never advised.

A run ends when it has reached the target. Only completed stages set limits, so the number of
workers changes no result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from math import ceil, inf
from statistics import fmean, median

from msgspec import structs

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.metric_names import is_loss, metric_kind
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.tools.report.targets import default_target, parse_target, wrong_direction
from flwr_gossip.tools.report.verdicts import as_text

from .candidates import first_candidates, variation
from .leaderboard import NUM_DRAWS, Leaderboard
from .predictor import Predictor
from .trials import FinishedTrial, Trials
from .values import CONVERTED, OWN, Candidate, Goal, Setup, Trial

_NUM_FRESH_DRAWS = 2
_MORE_TIME = 2.0
_MORE_ROUNDS = 8
_BEHIND = 1.3

_STAGES = (3, 4, 2, 1, 3, 3, 4)
"""The usual number of trials in each stage, to estimate the remaining time."""


@dataclass
class Tournament:
    """A comparison. Before each stage, ``on_stage`` gets the expected number of later trials.

    ``has_added_wrapper`` is True if only the project's copy has ``serverless``.
    """

    trials: Trials
    setup: Setup
    network: Network
    target: str | None
    max_seconds: float | None
    budget_s: float | None
    on_stage: Callable[[int], None]
    has_added_wrapper: bool = False

    def play(self) -> Leaderboard:
        """Return the final leaderboard; raise ``RunError`` if the project's own strategy fails."""
        leaderboard = self._own_runs()
        others = [c for c in first_candidates(leaderboard.predictor) if c != OWN]
        # The first stage sets the limits of the second, so it has each side's favourite.
        favourites = {c.has_server: c for c in reversed(others) if c != CONVERTED}
        # However far behind these are, their times tell which slower link would favour them.
        complete = (c for c in others if c.mixing and c.mixing.keeps_evaluations)
        first = dict.fromkeys([CONVERTED, *favourites.values(), *complete])
        stages: list[Callable[[], list[Trial]]] = [
            lambda: [self._trial(leaderboard, c, 0) for c in first],
            lambda: self._challenges(leaderboard, [c for c in others if c not in first]),
            lambda: self._variations(leaderboard),
            lambda: [self._trial(leaderboard, c, 1) for c in _survivors(leaderboard, 1)],
            lambda: [self._trial(leaderboard, c, 2) for c in _survivors(leaderboard, 2)],
            lambda: self._confirmations(leaderboard),
        ]
        for number, choose in enumerate(stages, start=1):
            self.on_stage(sum(_STAGES[number + 1 :]))
            trials = choose()
            finished = self.trials.run(trials)
            results = leaderboard.fresh if number == len(stages) else leaderboard.results
            for run in finished:
                results.setdefault(run.trial.entrant, []).append(run)
            if len(finished) < len(trials) or any(run.result.cause == "lost" for run in finished):
                return leaderboard
        leaderboard.skipped = [c for c in others if c not in leaderboard.results]
        leaderboard.is_complete = True
        return leaderboard

    def _own_runs(self) -> Leaderboard:
        self.on_stage(sum(_STAGES[1:]))
        runs = self._run_own(self.setup)
        if self.network.availability and any(run.result.cause == "too few nodes" for run in runs):
            min_nodes = max(SMALLEST_GROUP, self.setup.nodes // 2)
            runs = self._run_own(structs.replace(self.setup, least=min_nodes))
        _check(runs)
        if len(runs) < NUM_DRAWS:
            raise RunError(
                f"--budget-seconds is {self.budget_s:g}, in which the app's own strategy has "
                f"finished {len(runs)} of its {NUM_DRAWS} runs. Run the command again to go on, "
                "with a larger budget if it has finished none."
            )
        goal = _goal(runs, self.target)
        arrivals = [point for run in runs if (point := run.result.arrival(goal))]
        result = runs[0].result
        if not (result.strategy and result.work):
            raise RunError(f"no node has trained; see {runs[0].log}")
        rounds = median(point.round for point in arrivals)
        strategy = (
            structs.replace(result.strategy, written="")
            if self.has_added_wrapper
            else result.strategy
        )
        predictor = Predictor(self.network, self.setup.nodes, strategy, result.work, rounds)
        horizon_s = self.max_seconds or _MORE_TIME * max(point.seconds for point in arrivals)
        return Leaderboard(goal, predictor, horizon_s, {OWN: runs})

    def _run_own(self, setup: Setup) -> list[FinishedTrial]:
        """Run the project's strategy on all draws, unless the first shows that to be in vain."""
        share_s = None
        if self.budget_s:  # the other trials are about as long
            share_s = self.budget_s * min(self.trials.width, NUM_DRAWS) / (1.5 * sum(_STAGES))

        seeds = range(self.network.seed, self.network.seed + NUM_DRAWS)
        first, *others = [
            Trial(
                setup=setup, entrant=OWN, seed=seed, max_seconds=self.max_seconds, budget_s=share_s
            )
            for seed in seeds
        ]
        runs = self.trials.run([first])
        if not runs or runs[0].result.error:
            return runs
        _check(runs)
        _goal(runs, self.target)  # raises an error without a usable metric
        return runs + self.trials.run(others)

    def _trial(
        self, leaderboard: Leaderboard, candidate: Candidate, draw: int, limit_s: float = inf
    ) -> Trial:
        own_rounds = max(run.result.curve[-1].round for run in leaderboard.results[OWN])
        return Trial(
            setup=leaderboard.setup,
            entrant=candidate,
            seed=self.network.seed + draw,
            goal=leaderboard.goal,
            num_rounds=_MORE_ROUNDS * own_rounds,
            max_seconds=min(limit_s, leaderboard.horizon_s),
        )

    def _challenges(self, leaderboard: Leaderboard, candidates: Iterable[Candidate]) -> list[Trial]:
        """Return first trials for the candidates that have ``average_every`` or may get close."""
        limit_s = _BEHIND * leaderboard.best_s()
        return [
            self._trial(leaderboard, candidate, 0, limit_s)
            for candidate in candidates
            if leaderboard.mixing(candidate).average_every
            or leaderboard.predictor.hopeful_seconds(candidate) < limit_s
        ]

    def _confirmations(self, leaderboard: Leaderboard) -> list[Trial]:
        """Return the trials on fresh draws, if there is a challenger."""
        challenger = next(
            filter(leaderboard.beats_baseline, leaderboard.advisable(NUM_DRAWS)), None
        )
        if challenger is None:
            return []
        return [
            self._trial(leaderboard, candidate, NUM_DRAWS + draw)
            for candidate in (challenger, leaderboard.baseline)
            for draw in range(_NUM_FRESH_DRAWS)
        ]

    def _variations(self, leaderboard: Leaderboard) -> list[Trial]:
        """Return variations of the leaders that are in the running, if the budget allows them."""
        limit_s = _BEHIND**2 * leaderboard.best_s()
        leaders = [c for c in leaderboard.leaders(1) if leaderboard.score(c, 1) <= limit_s]
        variants = (variation(leaderboard.predictor, c, leaderboard.results) for c in leaders)
        trials = self._challenges(leaderboard, filter(None, variants))
        no_deadline = structs.replace(leaderboard.leaders(1)[0], deadline_s=None)
        trial_s = fmean(run.result.wall_s for run in leaderboard.runs)
        num_batches = sum(ceil(count / self.trials.width) for count in _STAGES[-4:])
        if num_batches * trial_s >= self.trials.seconds_left():
            trials = [trial for trial in trials if self.trials.stored(trial)]
        if no_deadline not in [*leaderboard.results, *(trial.entrant for trial in trials)]:
            trials.append(self._trial(leaderboard, no_deadline, 0))
        return trials


def _survivors(leaderboard: Leaderboard, num_draws: int) -> list[Candidate]:
    """Return the candidates for the next draw, except ``OWN``, which has already run on it."""
    survivors, baseline = leaderboard.leaders(num_draws), leaderboard.baseline
    if not leaderboard.cannot_run(baseline):
        limit_s = leaderboard.score(baseline, num_draws)
        fastest = leaderboard.advisable(num_draws)[:2]
        survivors += [
            baseline,
            *(c for c in fastest if leaderboard.score(c, num_draws) < limit_s),
        ]
    return [candidate for candidate in dict.fromkeys(survivors) if candidate != OWN]


def _check(runs: Sequence[FinishedTrial]) -> None:
    for run in runs:
        if run.result.error:
            log = f"\nIts output: {run.log}" if run.log.exists() else ""
            raise RunError(f"with a server, {run.result.error}{log}")
        if len(run.result.curve) < 2:
            reason = run.result.client_error or "no trained model was evaluated"
            raise RunError(f"with a server, the app does not train: {reason}\nSee {run.log}")


def _goal(runs: Sequence[FinishedTrial], target: str | None) -> Goal:
    """Return the target, which each run of the project's own strategy reaches by training."""
    names = (name for run in runs for point in run.result.curve for name in point.metrics)
    curves = {
        name: [run.values(name) for run in runs]
        for name in sorted(dict.fromkeys(names), key=metric_kind)
    }
    if target is None:
        metric = next(iter(curves))
        value = default_target(curves[metric], is_loss(metric))
    else:
        metric, value = parse_target(
            target, {name: [*chain(*curve)] for name, curve in curves.items()}
        )
    if reason := wrong_direction(metric, curves[metric]):
        raise RunError(reason)
    goal = Goal(metric, value, is_loss(metric))
    for run in runs:
        arrival = run.result.arrival(goal)
        if arrival and arrival.round:
            continue
        best = (min if goal.is_loss else max)(run.values(metric), default=None)
        if arrival is None:
            raise RunError(
                f"--target is {target!r}, but with a server, the {metric} only gets to "
                f"{as_text(metric, best)}. Choose an easier target, or give the app more rounds."
            )
        if target is None and best != run.values(metric)[0]:
            raise RunError(
                f"the initial models of the seeds differ more in their {metric} than the training "
                "improves it, so no target fits them all. Give the app more rounds."
            )
        if target is None:
            changing = [name for name in curves if name != metric and len({*run.values(name)}) > 1]
            advice = "Let its evaluation return a loss or an accuracy that training improves."
            if changing:
                advice = f"Choose another metric with --target: {format_list(changing)}."
            raise RunError(
                f"with a server, the app does not improve its {metric} of {as_text(metric, best)}, "
                f"so there is nothing to compare. {advice} The app's output: {run.log}"
            )
        raise RunError(f"--target is {target!r}, which the untrained model reaches already.")
    return goal
