"""Decides which entrants run on which draws of the network, and drops the losers early.

1. The project's own strategy runs its rounds on the first draw, and if its evaluation gives a
   target, on the other two. The others get twice the simulated time that it has needed.
2. The favourite of each side, and the entrants without a server that keep all evaluations, run on
   the first draw.
3. So do the other entrants, and then a variation of each side's leader, unless the forecast leaves
   them no hope; the steps of :mod:`.entrants` always run. They are ended once they are well behind
   the fastest so far.
4. The leader of each side runs on the second draw, and then on the third. So do those that chance
   may have put behind the fastest, judging by the spread of the project's own runs. If the fastest
   has a deadline, it also runs once without it, since no deadline is advised.

If the server cannot get momentum, entrants that have it run once, and neither lead nor set a limit.

A run ends when it has reached the target. Only completed stages set limits, so the number of
workers changes no result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import ceil, inf
from statistics import fmean, median

from msgspec import structs

from ...server_free.errors import RunError
from ...server_free.runs.metric_names import is_loss, metric_kind
from ...server_free.schedules import SMALLEST_GROUP
from ...server_free.simulation.network.networks import Network
from ...server_free.support.logs import listed
from ..report.judge import Contestant, Finish, finalists
from ..report.targets import default_target, parse_target, wrong_direction
from ..report.verdicts import as_text
from .entrants import first_entrants, variation
from .predictor import Predictor
from .trials import FinishedTrial, Trials
from .values import CONVERTED, OWN, PLAIN, Entrant, Goal, Mixing, Setup, Trial
from .wording import name_of

NUM_DRAWS = 3

_MORE_TIME = 2.0
_MORE_ROUNDS = 8
_BEHIND = 1.3
_EQUALLY_GOOD = 1.1
_MOST_CLOSE = (3, 2)
"""The number of the fastest entrants that may go on after the first and the second draw."""

_STAGES = (3, 4, 2, 1, 3, 2)
"""The usual number of trials in each stage, to estimate the remaining time."""


@dataclass
class Standings:
    """The results so far, as entrant -> its trials in the order of the draws."""

    goal: Goal
    forecast: Predictor
    horizon_s: float
    results: dict[Entrant, list[FinishedTrial]] = field(default_factory=dict)
    skipped: list[Entrant] = field(default_factory=list)
    is_complete: bool = False

    @property
    def setup(self) -> Setup:
        """The setup of the project's own runs, which may have a lower minimum of nodes."""
        return self.results[OWN][0].trial.setup

    @property
    def runs(self) -> list[FinishedTrial]:
        """The trials of all entrants."""
        return [one for own in self.results.values() for one in own]

    def best_s(self) -> float:
        """Return the best time in the first draw."""
        return self.score(self.ranked(1)[0], 1)

    def name(self, entrant: Entrant) -> str:
        """Return the name of an entrant."""
        return name_of(entrant, self.forecast.strategy, self.forecast.num_nodes)

    def contestant(self, entrant: Entrant, num_draws: int = NUM_DRAWS) -> Contestant[Finish]:
        """Return an entrant in its first draws, as the judge sees it."""
        runs = self.results[entrant][:num_draws]
        draws: dict[object, Finish] = {one.trial.seed: one.finish(self.goal) for one in runs}
        return Contestant(self.name(entrant), entrant.has_server, draws)

    def mixing(self, entrant: Entrant) -> Mixing:
        """Return the momentum and the evaluations of any entrant."""
        found = self.forecast.strategy.converted if entrant.is_converted else entrant.mixing
        return found or PLAIN

    def counts(self, entrant: Entrant) -> bool:
        """Return False for an entrant with momentum that the server cannot get."""
        return self.forecast.strategy.can_add_momentum or not self.mixing(entrant).momentum

    def ranked(self, num_draws: int) -> list[Entrant]:
        """Return the entrants that count and have so many draws, the fastest in these first."""
        able = [one for one, own in self.results.items() if len(own) >= num_draws]
        able = [one for one in able if self.counts(one) and not self.cannot_run(one)]
        return sorted(able, key=lambda one: self.contestant(one, num_draws).rank)

    def score(self, entrant: Entrant, num_draws: int = NUM_DRAWS) -> float:
        """Return the median time of the first draws."""
        return self.contestant(entrant, num_draws).seconds

    def leaders(self, num_draws: int = NUM_DRAWS) -> list[Entrant]:
        """Return the fastest entrant of each side that has one, the faster of them first."""
        return self.finalists(self.ranked(num_draws), num_draws)

    def finalists(self, among: Iterable[Entrant], num_draws: int = NUM_DRAWS) -> list[Entrant]:
        """Return the leaders among some entrants, judging by the draws that they share."""
        entrants = {self.contestant(one, num_draws): one for one in among}
        return [entrants[one] for one in finalists(entrants)]

    def cannot_run(self, entrant: Entrant) -> bool:
        """Return True if an entrant fails in its first draw. A later failure counts as slow."""
        return self.failure(entrant) is self.results[entrant][0]

    def failure(self, entrant: Entrant) -> FinishedTrial | None:
        """Return the first trial of an entrant that has ended with an error."""
        failed = (one for one in self.results[entrant] if one.result.error)
        return next((one for one in failed if one.result.cause != "too slow"), None)


@dataclass
class Tournament:
    """A comparison. ``on_stage`` is told how many trials will probably follow each stage."""

    trials: Trials
    setup: Setup
    network: Network
    target: str | None
    max_seconds: float | None
    budget_s: float | None
    on_stage: Callable[[int, Goal | None], None]

    def play(self) -> Standings:
        """Return the final standings; raise ``RunError`` if the project's own strategy fails."""
        standings = self._own_runs()
        others = [one for one in first_entrants(standings.forecast) if one != OWN]
        # The first stage sets the limits of the second, so it has each side's favourite.
        favourites = {one.has_server: one for one in reversed(others) if one != CONVERTED}
        # The answer may need the time of the best of these, however far behind that is.
        complete = (one for one in others if one.mixing and one.mixing.keeps_evaluations)
        first = dict.fromkeys([CONVERTED, *favourites.values(), *complete])
        stages: list[Callable[[], list[Trial]]] = [
            lambda: [self._trial(standings, one, 0) for one in first],
            lambda: self._challenges(standings, [one for one in others if one not in first]),
            lambda: self._variations(standings),
            lambda: [self._trial(standings, one, 1) for one in _survivors(standings, 1)],
            lambda: self._last_trials(standings),
        ]
        for number, choose in enumerate(stages, start=1):
            self.on_stage(sum(_STAGES[number + 1 :]), standings.goal)
            trials = choose()
            finished = self.trials.run(trials)
            for one in finished:
                standings.results.setdefault(one.trial.entrant, []).append(one)
            if len(finished) < len(trials) or any(one.result.cause == "lost" for one in finished):
                return standings
        standings.skipped = [one for one in others if one not in standings.results]
        standings.is_complete = True
        return standings

    def _own_runs(self) -> Standings:
        self.on_stage(sum(_STAGES[1:]), None)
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
        forecast = Predictor(self.network, self.setup.nodes, result.strategy, result.work, rounds)
        horizon_s = self.max_seconds or _MORE_TIME * max(point.seconds for point in arrivals)
        return Standings(goal, forecast, horizon_s, {OWN: runs})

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
        self, standings: Standings, entrant: Entrant, draw: int, limit_s: float = inf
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

    def _challenges(self, standings: Standings, entrants: Iterable[Entrant]) -> list[Trial]:
        """Return first trials for those of the entrants that are steps, or may get close."""
        limit_s = _BEHIND * standings.best_s()
        return [
            self._trial(standings, one, 0, limit_s)
            for one in entrants
            if standings.mixing(one).average_every
            or standings.forecast.hopeful_seconds(one) < limit_s
        ]

    def _last_trials(self, standings: Standings) -> list[Trial]:
        """Return those of the third draw, and a first one of the leader without its deadline."""
        trials = [self._trial(standings, one, 2) for one in _survivors(standings, 2)]
        patient = structs.replace(standings.leaders(2)[0], deadline_s=None)
        if patient not in standings.results:
            trials.append(self._trial(standings, patient, 0))
        return trials

    def _variations(self, standings: Standings) -> list[Trial]:
        """Return variations of the leaders that are in the running, if the budget allows them."""
        limit_s = _BEHIND**2 * standings.best_s()
        leaders = [one for one in standings.leaders(1) if standings.score(one, 1) <= limit_s]
        found = (variation(standings.forecast, one, standings.results) for one in leaders)
        trials = self._challenges(standings, filter(None, found))
        trial_s = fmean(one.result.wall_s for one in standings.runs)
        num_turns = sum(ceil(count / self.trials.width) for count in _STAGES[-3:])
        if num_turns * trial_s < self.trials.seconds_left():
            return trials
        return [one for one in trials if self.trials.stored(one)]


def _survivors(standings: Standings, num_draws: int) -> list[Entrant]:
    """Return the entrants that run on the next draw; the project's own has done so."""
    own = standings.contestant(OWN).times
    chance = min(_BEHIND, max(own) / min(own) / _EQUALLY_GOOD)
    ranked = standings.ranked(num_draws)[: _MOST_CLOSE[num_draws - 1]]
    limit_s = chance * standings.score(ranked[0], num_draws)
    close = [one for one in ranked if standings.score(one, num_draws) < limit_s]
    return [one for one in dict.fromkeys([*close, *standings.leaders(num_draws)]) if one != OWN]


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
        if target is None:
            changing = [name for name in curves if name != metric and len({*one.values(name)}) > 1]
            advice = "Let its evaluation return a loss or an accuracy that training improves."
            if changing:
                advice = f"Choose another metric with --target: {listed(changing)}."
            raise RunError(
                f"with a server, the app does not improve its {metric} of {as_text(metric, best)}, "
                f"so there is nothing to compare. {advice} The app's output: {one.log}"
            )
        raise RunError(f"--target is {target!r}, which the untrained model reaches already.")
    return goal
