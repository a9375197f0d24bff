"""The results of ``flwr-gossip compare`` so far, and the rules that rank its candidates.

Each candidate runs with the *first* network seed. The *baseline* is the project's own line, and a
*challenger* is a candidate that clearly beats it there. The best of several has often just been
lucky, so the *winner* is the first challenger that also does so with each *fresh* seed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from flwr_gossip.tools.report.judge import Finish, faster

from .candidates import name_of
from .trials import FinishedTrial
from .values import OWN, Candidate, Goal, Setup, StrategyFacts


@dataclass
class Leaderboard:
    """The finished trials of the ``candidates``, of which the first is the baseline.

    ``seeds`` has the first seed, and then the fresh ones.
    """

    goal: Goal
    strategy: StrategyFacts
    setup: Setup
    candidates: Sequence[Candidate]
    seeds: Sequence[int]
    results: dict[tuple[Candidate, int], FinishedTrial] = field(default_factory=dict)

    @property
    def baseline(self) -> Candidate:
        """The candidate that the project currently uses."""
        return self.candidates[0]

    def add(self, run: FinishedTrial) -> None:
        """Record a finished trial."""
        self.results[run.trial.entrant, run.trial.seed] = run

    def name(self, candidate: Candidate) -> str:
        """Return the name of a candidate."""
        return name_of(candidate, self.strategy)

    def label(self, candidate: Candidate) -> str:
        """Return the name for the table. That of a converted project's line is marked already."""
        name = self.name(candidate)
        return f"{name} (yours)" if candidate == self.baseline == OWN else name

    def runs(self, candidate: Candidate) -> list[FinishedTrial]:
        """Return the finished trials of a candidate, in the order of the seeds."""
        return [run for seed in self.seeds if (run := self.results.get((candidate, seed)))]

    def finish(self, candidate: Candidate, seed: int) -> Finish:
        """Return the time that a finished trial has needed to the target."""
        return self.results[candidate, seed].finish(self.goal)

    def failure(self, candidate: Candidate) -> FinishedTrial | None:
        """Return the first trial of a candidate that has failed."""
        return next((run for run in self.runs(candidate) if run.has_failed), None)

    def ranked(self) -> list[Candidate]:
        """Return the candidates that have run with the first seed, the fastest first.

        In a tie the order of the list decides, so the baseline stays ahead.
        """
        first = self.seeds[0]
        done = [c for c in self.candidates if (c, first) in self.results]
        ran = [c for c in done if not self.results[c, first].has_failed]
        return sorted(ran, key=lambda candidate: self.finish(candidate, first).seconds)

    def wins(self, candidate: Candidate, seed: int) -> bool:
        """Return whether a candidate has clearly beaten the baseline with a seed.

        The baseline is credited with its earliest possible arrival. If it has crashed, it would
        pass for a slow run, so nobody wins.
        """
        new, old = (self.results.get((c, seed)) for c in (candidate, self.baseline))
        if new is None or old is None or old.has_failed:
            return False
        return faster([new.finish(self.goal).seconds], [old.finish(self.goal).not_before])

    def drops_protection(self, candidate: Candidate) -> bool:
        """Return True for a server in place of a line with an option such as ``secure``."""
        return candidate.has_server and bool(self.strategy.protection)

    def challengers(self) -> list[Candidate]:
        """Return the challengers that could be advised, the fastest first."""
        ahead = [c for c in self.ranked() if self.wins(c, self.seeds[0])]
        return [candidate for candidate in ahead if not self.drops_protection(candidate)]

    def winner(self) -> Candidate | None:
        """Return the candidate to switch to, if there is one."""
        for candidate in self.challengers():
            if all(self.wins(candidate, seed) for seed in self.seeds):
                return candidate
        return None
