"""The results of ``flwr-gossip compare`` so far, and the rules that rank its candidates.

A *candidate* is a strategy with its settings, ranked by its median simulated time to the target. A
*draw* is a network seed. The two *sides* are the candidates with and without a server. The
*challenger* is the fastest advisable candidate that clearly beats the *baseline*, the project's
current strategy.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from flwr_gossip.tools.report.judge import Competitor, Finish, faster, finalists

from .predictor import Predictor
from .trials import FinishedTrial
from .values import CONVERTED, OWN, PLAIN, Candidate, Goal, Mixing, Setup
from .wording import name_of

NUM_DRAWS = 3
"""The number of draws on which the winner is chosen."""

_PROTECTING = ("secure", "robust", "max_epsilon")


@dataclass
class Leaderboard:
    """The results so far, as candidate -> its trials in the order of the draws.

    A failure after the first draw counts as a slow run, but rules out a switch if it is the
    baseline's. ``fresh`` has the trials of the challenger and then of the baseline on further
    draws, if the challenger was clearly ahead. These trials play no part in choosing it.
    """

    goal: Goal
    predictor: Predictor
    horizon_s: float
    results: dict[Candidate, list[FinishedTrial]] = field(default_factory=dict)
    fresh: dict[Candidate, list[FinishedTrial]] = field(default_factory=dict)
    skipped: list[Candidate] = field(default_factory=list)
    is_complete: bool = False

    @property
    def setup(self) -> Setup:
        """The setup of the project's own runs, which may have a lower minimum of nodes."""
        return self.results[OWN][0].trial.setup

    @property
    def runs(self) -> list[FinishedTrial]:
        """The trials of all candidates."""
        return [run for runs in (*self.results.values(), *self.fresh.values()) for run in runs]

    @property
    def baseline(self) -> Candidate:
        """The candidate that the project currently uses."""
        return CONVERTED if self.predictor.strategy.written else OWN

    def best_s(self) -> float:
        """Return the best time in the first draw among the candidates that could be advised."""
        return min((self.score(c, 1) for c in self.advisable(1)), default=self.horizon_s)

    def objection(self, candidate: Candidate) -> str:
        """Return a clause on why a candidate is never advised, or "" if it may be."""
        strategy = self.predictor.strategy
        if candidate.deadline_s:
            return "its deadline fits the simulated devices, and may let no real one reply"
        protections = [name for name in _PROTECTING if strategy.kept.get(name)]
        if candidate.has_server and strategy.written and protections:
            return f"it would drop your option {protections[0]}"
        return "" if self.counts(candidate) else "its gain may come from momentum alone"

    def advisable(self, num_draws: int) -> list[Candidate]:
        """Return the ``ranked`` candidates with ``num_draws`` draws that could be advised."""
        return [candidate for candidate in self.ranked(num_draws) if not self.objection(candidate)]

    def beats_baseline(self, candidate: Candidate) -> bool:
        """Return whether a candidate is clearly faster than the baseline in their shared draws."""
        if self.failure(self.baseline):  # a run that has crashed would pass for a slow one
            return False
        times = self.competitor(candidate).times
        baseline = self.competitor(self.baseline, len(times)).draws.values()
        return faster(times, [finish.not_before for finish in baseline])

    def name(self, candidate: Candidate) -> str:
        """Return the name of a candidate."""
        return name_of(candidate, self.predictor.strategy, self.predictor.num_nodes)

    def competitor(self, candidate: Candidate, num_draws: int = NUM_DRAWS) -> Competitor[Finish]:
        """Return a candidate's first draws in the form that the report's judge takes."""
        runs = self.results[candidate][:num_draws]
        draws: dict[object, Finish] = {run.trial.seed: run.finish(self.goal) for run in runs}
        return Competitor(self.name(candidate), candidate.has_server, draws)

    def mixing(self, candidate: Candidate) -> Mixing:
        """Return the momentum and the evaluations of any candidate."""
        mixing = self.predictor.strategy.converted if candidate.is_converted else candidate.mixing
        return mixing or PLAIN

    def counts(self, candidate: Candidate) -> bool:
        """Return False for a candidate with momentum that the server cannot get."""
        return self.predictor.strategy.can_add_momentum or not self.mixing(candidate).momentum

    def ranked(self, num_draws: int) -> list[Candidate]:
        """Return the candidates that count and have ``num_draws`` draws, by their time in these."""
        eligible = [c for c, runs in self.results.items() if len(runs) >= num_draws]
        eligible = [c for c in eligible if self.counts(c) and not self.cannot_run(c)]
        return sorted(eligible, key=lambda candidate: self.competitor(candidate, num_draws).rank)

    def score(self, candidate: Candidate, num_draws: int = NUM_DRAWS) -> float:
        """Return the median time of the first draws."""
        return self.competitor(candidate, num_draws).seconds

    def leaders(self, num_draws: int = NUM_DRAWS) -> list[Candidate]:
        """Return the fastest candidate of each side that has one, the faster of them first."""
        candidates = {self.competitor(c, num_draws): c for c in self.ranked(num_draws)}
        return [candidates[finalist] for finalist in finalists(candidates)]

    def rounds(self, candidate: Candidate) -> list[int]:
        """Return the rounds to the target, for each of a candidate's runs that reaches it."""
        runs = [*self.results[candidate], *self.fresh.get(candidate, ())]
        return [point.round for run in runs if (point := run.result.arrival(self.goal))]

    def cannot_run(self, candidate: Candidate) -> bool:
        """Return True if a candidate fails in its first draw."""
        return self.failure(candidate) is self.results[candidate][0]

    def failure(self, candidate: Candidate) -> FinishedTrial | None:
        """Return a candidate's first trial that has ended with an error other than "too slow"."""
        runs = [*self.results[candidate], *self.fresh.get(candidate, ())]
        failed = (run for run in runs if run.result.error)
        return next((run for run in failed if run.result.cause != "too slow"), None)
