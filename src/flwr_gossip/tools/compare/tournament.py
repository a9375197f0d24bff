"""Decides which entrants run on which draws of the network, and drops the losers early.

1. The project's own strategy runs its rounds on the first draw, and if its evaluation gives a
   target, on the other two. The others get twice the simulated time that it has needed.
2. The favourite of each side, and the entrants without a server that keep all evaluations, run on
   the first draw.
3. So do the other entrants, and then a variation of each side's leader, unless the forecast leaves
   them no hope; the steps of :mod:`.candidates` always run. They are ended once they are well
   behind the fastest that could be advised. A leader with a deadline also runs without it.
4. The leader of each side runs on the second draw, and then on the third. So do the baseline and
   the two fastest entrants that are ahead of it and could be advised.
5. The challenger is the fastest of these that has clearly beaten the baseline. If there is one,
   both run on two fresh draws, since the best of many entrants has often just been lucky.

If the server cannot get momentum, entrants that have it run once, and neither lead nor set a limit.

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
    """A comparison. ``on_stage`` is told how many trials will probably follow each stage.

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
        """Return the final standings; raise ``RunError`` if the project's own strategy fails."""
        standings = self._own_runs()
        others = [one for one in first_candidates(standings.forecast) if one != OWN]
        # The first stage sets the limits of the second, so it has each side's favourite.
        favourites = {one.has_server: one for one in reversed(others) if one != CONVERTED}
        # However far behind these are, their times tell which slower link would favour them.
        complete = (one for one in others if one.mixing and one.mixing.keeps_evaluations)
        first = dict.fromkeys([CONVERTED, *favourites.values(), *complete])
        stages: list[Callable[[], list[Trial]]] = [
            lambda: [self._trial(standings, one, 0) for one in first],
            lambda: self._challenges(standings, [one for one in others if one not in first]),
            lambda: self._variations(standings),
            lambda: [self._trial(standings, one, 1) for one in _survivors(standings, 1)],
            lambda: [self._trial(standings, entrant, 2) for entrant in _survivors(standings, 2)],
            lambda: self._confirmations(standings),
        ]
        for number, choose in enumerate(stages, start=1):
            self.on_stage(sum(_STAGES[number + 1 :]))
            trials = choose()
            finished = self.trials.run(trials)
            results = standings.fresh if number == len(stages) else standings.results
            for run in finished:
                results.setdefault(run.trial.entrant, []).append(run)
            if len(finished) < len(trials) or any(one.result.cause == "lost" for one in finished):
                return standings
        standings.skipped = [one for one in others if one not in standings.results]
        standings.is_complete = True
        return standings

    def _own_runs(self) -> Leaderboard:
        self.on_stage(sum(_STAGES[1:]))
        runs = self._run_own(self.setup)
        if self.network.availability and any(one.result.cause == "too few nodes" for one in runs):
            least = max(SMALLEST_GROUP, self.setup.nodes // 2)
            runs = self._run_own(structs.replace(self.setup, least=least))
        _check(runs)
        if len(runs) < NUM_DRAWS:
            raise RunError(
                f"--budget-seconds is {self.budget_s:g}, in which the app's own strategy has "
                f"finished {len(runs)} of its {NUM_DRAWS} runs. Run the command again to go on, "
                "with a larger budget if it has finished none."
            )
        goal = _goal(runs, self.target)
        arrivals = [point for one in runs if (point := one.result.arrival(goal))]
        result = runs[0].result
        if not (result.strategy and result.work):
            raise RunError(f"no node has trained; see {runs[0].log}")
        rounds = median(point.round for point in arrivals)
        strategy = (
            structs.replace(result.strategy, written="")
            if self.has_added_wrapper
            else result.strategy
        )
        forecast = Predictor(self.network, self.setup.nodes, strategy, result.work, rounds)
        horizon_s = self.max_seconds or _MORE_TIME * max(point.seconds for point in arrivals)
        return Leaderboard(goal, forecast, horizon_s, {OWN: runs})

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
        self, standings: Leaderboard, entrant: Candidate, draw: int, limit_s: float = inf
    ) -> Trial:
        own_rounds = max(one.result.curve[-1].round for one in standings.results[OWN])
        return Trial(
            setup=standings.setup,
            entrant=entrant,
            seed=self.network.seed + draw,
            goal=standings.goal,
            num_rounds=_MORE_ROUNDS * own_rounds,
            max_seconds=min(limit_s, standings.horizon_s),
        )

    def _challenges(self, standings: Leaderboard, entrants: Iterable[Candidate]) -> list[Trial]:
        """Return first trials for those of the entrants that are steps, or may get close."""
        limit_s = _BEHIND * standings.best_s()
        return [
            self._trial(standings, one, 0, limit_s)
            for one in entrants
            if standings.mixing(one).average_every
            or standings.forecast.hopeful_seconds(one) < limit_s
        ]

    def _confirmations(self, standings: Leaderboard) -> list[Trial]:
        """Return the trials on fresh draws, if there is a challenger."""
        challenger = next(filter(standings.beats_baseline, standings.advisable(NUM_DRAWS)), None)
        if challenger is None:
            return []
        return [
            self._trial(standings, entrant, NUM_DRAWS + draw)
            for entrant in (challenger, standings.baseline)
            for draw in range(_NUM_FRESH_DRAWS)
        ]

    def _variations(self, standings: Leaderboard) -> list[Trial]:
        """Return variations of the leaders that are in the running, if the budget allows them."""
        limit_s = _BEHIND**2 * standings.best_s()
        leaders = [one for one in standings.leaders(1) if standings.score(one, 1) <= limit_s]
        found = (variation(standings.forecast, one, standings.results) for one in leaders)
        trials = self._challenges(standings, filter(None, found))
        patient = structs.replace(standings.leaders(1)[0], deadline_s=None)
        trial_s = fmean(one.result.wall_s for one in standings.runs)
        num_turns = sum(ceil(count / self.trials.width) for count in _STAGES[-4:])
        if num_turns * trial_s >= self.trials.seconds_left():
            trials = [trial for trial in trials if self.trials.stored(trial)]
        if patient not in [*standings.results, *(trial.entrant for trial in trials)]:
            trials.append(self._trial(standings, patient, 0))
        return trials


def _survivors(standings: Leaderboard, num_draws: int) -> list[Candidate]:
    """Return the entrants that run on the next draw; the project's own has done so."""
    survivors, baseline = standings.leaders(num_draws), standings.baseline
    if not standings.cannot_run(baseline):
        limit_s = standings.score(baseline, num_draws)
        fastest = standings.advisable(num_draws)[:2]
        survivors += [
            baseline,
            *(entrant for entrant in fastest if standings.score(entrant, num_draws) < limit_s),
        ]
    return [entrant for entrant in dict.fromkeys(survivors) if entrant != OWN]


def _check(runs: Sequence[FinishedTrial]) -> None:
    for one in runs:
        if one.result.error:
            log = f"\nIts output: {one.log}" if one.log.exists() else ""
            raise RunError(f"with a server, {one.result.error}{log}")
        if len(one.result.curve) < 2:
            reason = one.result.client_error or "no trained model was evaluated"
            raise RunError(f"with a server, the app does not train: {reason}\nSee {one.log}")


def _goal(runs: Sequence[FinishedTrial], target: str | None) -> Goal:
    """Return the target, which each run of the project's own strategy reaches by training."""
    names = (name for one in runs for point in one.result.curve for name in point.metrics)
    curves = {
        name: [one.values(name) for one in runs]
        for name in sorted(dict.fromkeys(names), key=metric_kind)
    }
    if target is None:
        metric = next(iter(curves))
        value = default_target(curves[metric], is_loss(metric))
    else:
        metric, value = parse_target(target, {name: [*chain(*own)] for name, own in curves.items()})
    if reason := wrong_direction(metric, curves[metric]):
        raise RunError(reason)
    goal = Goal(metric, value, is_loss(metric))
    for one in runs:
        arrival = one.result.arrival(goal)
        if arrival and arrival.round:
            continue
        best = (min if goal.is_loss else max)(one.values(metric), default=None)
        if arrival is None:
            raise RunError(
                f"--target is {target!r}, but with a server, the {metric} only gets to "
                f"{as_text(metric, best)}. Choose an easier target, or give the app more rounds."
            )
        if target is None and best != one.values(metric)[0]:
            raise RunError(
                f"the initial models of the seeds differ more in their {metric} than the training "
                "improves it, so no target fits them all. Give the app more rounds."
            )
        if target is None:
            changing = [name for name in curves if name != metric and len({*one.values(name)}) > 1]
            advice = "Let its evaluation return a loss or an accuracy that training improves."
            if changing:
                advice = f"Choose another metric with --target: {format_list(changing)}."
            raise RunError(
                f"with a server, the app does not improve its {metric} of {as_text(metric, best)}, "
                f"so there is nothing to compare. {advice} The app's output: {one.log}"
            )
        raise RunError(f"--target is {target!r}, which the untrained model reaches already.")
    return goal
