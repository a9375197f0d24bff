"""Words the advice of ``flwr-gossip compare``: to switch strategies, or to keep the project's.

The answer is "Switch" only for the leaderboard's winner, and only if the fresh seeds have put its
lead to a new test. The reason names each row of the table that is ahead of the advised one, and
says why that row was passed over.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import isclose, isfinite
from statistics import median
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.runs.metric_names import is_loss
from flwr_gossip.server_free.support.logs import format_list, size_text, time_text
from flwr_gossip.tools.report.judge import MARGIN

from .candidates import arguments_of, code_of
from .leaderboard import Leaderboard
from .trials import OUT_OF_BUDGET, FinishedTrial
from .values import Candidate, Goal, StrategyFacts

SWITCH, KEEP, UNDECIDED = "Switch.", "Keep your strategy.", "Undecided."

_TIE = f"a lead of up to {100 * (MARGIN - 1):.0f} % counts as a tie"


@dataclass(frozen=True)
class StrategyAdvice:
    """The advice, with the fields of :class:`.Answer` that have the same names."""

    headline: str
    reason: str
    winner: Candidate | None = None
    num_rounds: int | None = None
    cautions: list[str] = field(default_factory=list)
    where: str = ""
    code: list[str] = field(default_factory=list)
    is_complete: bool = True  # False if the same command has more to run


class _Cost(NamedTuple):
    """The cost of a run up to the target, or up to its end if it has missed the target."""

    seconds: float
    rounds: float
    local_updates: float
    traffic: float


def undecided(cause: str) -> StrategyAdvice:
    """Return the answer of an incomplete comparison; ``cause`` is the start of a sentence."""
    reason = f"{cause}, so nothing is decided. The same command goes on from the finished runs."
    if cause.startswith(OUT_OF_BUDGET):
        reason += " An unfinished run starts again, so --budget-seconds must cover a whole one."
    return StrategyAdvice(UNDECIDED, reason, is_complete=False)


def advice_of(board: Leaderboard, stopped_by: str) -> StrategyAdvice:
    """Return the advice. ``stopped_by`` says what has ended the trials early, if anything."""
    if stopped_by:
        return undecided(stopped_by)
    if winner := board.winner():
        if not _repeats_its_lead(board, winner):
            return _switch(board, winner)
        return StrategyAdvice(
            UNDECIDED,
            f"{board.name(winner)} is ahead, but the fresh seeds have repeated the same run, so "
            "they confirm nothing. If the app sets a seed of its own, remove it and compare again. "
            "If it draws no random numbers at all, the table's times hold.",
        )
    if any(run.result.cause == "lost" for run in board.results.values()):
        return undecided("A run has died")
    baseline = board.baseline
    if board.failure(baseline):
        reason = "It has failed here, as the note above the table says, so no gain can be measured."
    else:
        reason = " ".join(_passed_over(board, baseline)) or "No other line was faster."
    if all(candidate.has_server for candidate in board.ranked()):
        reason += " No run without a server has succeeded; the notes above the table say why."
    return StrategyAdvice(KEEP, reason, baseline, _rounds(board, baseline))


def _repeats_its_lead(board: Leaderboard, winner: Candidate) -> bool:
    """Return True if the seeds have changed nothing that the winner's lead comes from."""
    goal, runs = board.goal, board.runs(winner)
    first, *fresh = (_training(run, goal) for run in runs)
    # The order of the replies may change the rounding.
    if not all(len(other) == len(first) and np.allclose(other, first, atol=0) for other in fresh):
        return False
    # Each seed may still have drawn another network, which tests a lead by shorter rounds.
    seconds = [run.finish(goal).seconds for run in runs]
    if isclose(min(seconds), max(seconds)):
        return True
    return _gains_by_rounds(_cost(runs[1:], goal), _cost(board.runs(board.baseline)[1:], goal))


def _training(run: FinishedTrial, goal: Goal) -> list[float]:
    """Return the goal's metric and the losses up to the goal. Other metrics may be real times."""
    values = []
    for point in run.result.curve:
        names = [name for name in sorted(point.metrics) if name == goal.metric or is_loss(name)]
        values += [point.metrics[name] for name in names]
        if goal.is_met(point.metrics):
            break
    return values


def _gains_by_rounds(new: _Cost, old: _Cost) -> bool:
    """Return True if the new line needs fewer rounds, which are not clearly shorter."""
    if not 0 < new.rounds < old.rounds:
        return False
    return old.seconds / old.rounds <= MARGIN * new.seconds / new.rounds


def _passed_over(board: Leaderboard, advised: Candidate) -> list[str]:
    """Return a sentence on why not, for the candidates that are ahead of the advised one."""
    ranked = board.ranked()
    names: dict[str, list[str]] = {}  # objection -> candidates
    for candidate in ranked[: ranked.index(advised)]:
        names.setdefault(_objection(board, candidate), []).append(board.name(candidate))
    return [
        f"{format_list(ahead, len(ahead))} {'are' if ahead[1:] else 'is'} ahead, but {objection}."
        for objection, ahead in names.items()
    ]


def _objection(board: Leaderboard, candidate: Candidate) -> str:
    first = board.seeds[0]
    if board.drops_protection(candidate):
        return f"a server would drop your option {board.strategy.protection}"
    if board.failure(candidate):
        return "failed with a fresh seed"
    if board.wins(candidate, first):
        return f"not clearly with both fresh seeds; {_TIE}"
    yours = board.finish(board.baseline, first)
    if yours.seconds <= MARGIN * board.finish(candidate, first).seconds:
        return _TIE
    if isfinite(yours.seconds):
        return "your line is evaluated too rarely to tell if it was really later"
    return (
        f"the run of your line has ended after {time_text(yours.not_before)}, too early to tell. "
        "Give the app more rounds, or choose an easier --target"
    )


def _rounds(board: Leaderboard, candidate: Candidate) -> int | None:
    """Return the most rounds that a candidate has needed to the target."""
    arrivals = (run.result.arrival(board.goal) for run in board.runs(candidate))
    return max((point.round for point in arrivals if point), default=None)


def _switch(board: Leaderboard, winner: Candidate) -> StrategyAdvice:
    goal, strategy = board.goal, board.strategy
    # The first seed has chosen the winner, so only the fresh ones measure its gain fairly.
    runs, baseline_runs = board.runs(winner)[1:], board.runs(board.baseline)[1:]
    new, old = _cost(runs, goal), _cost(baseline_runs, goal)
    over = "" if all(run.result.arrival(goal) for run in baseline_runs) else "over "
    reason = (
        f"With two fresh seeds, {board.name(winner)} needs {time_text(new.seconds)}, and "
        f"your line {over}{time_text(old.seconds)}."
    )
    if new.seconds and old.rounds:
        reason += f" That is {over}{old.seconds / new.seconds:.1f} times as fast."
        if _gains_by_rounds(new, old):
            rounds = f"{new.rounds:g} against {old.rounds:g}"
            reason += f" The gain comes mostly from fewer rounds ({rounds})."
    reason = " ".join([reason, *_passed_over(board, winner)])

    num_rounds = _rounds(board, winner) or 1
    cautions = [
        f"It takes {new.local_updates:,.0f} local updates against {old.local_updates:,.0f}, and "
        f"about {size_text(new.traffic)} of traffic against {size_text(old.traffic)}."
    ]
    arguments = arguments_of(winner, strategy, num_rounds)
    if "evaluate_every" in arguments:
        cautions.append(f"Your evaluations run only every {arguments['evaluate_every']} rounds.")
    if "weighting" in arguments:
        cautions.append("All nodes get equal weight.")
    if exposure := _exposure(runs[0], baseline_runs[0]):
        cautions.append(exposure)
    code = code_of(winner, strategy, board.setup, num_rounds)
    where = _where(winner, strategy)
    return StrategyAdvice(SWITCH, reason, winner, num_rounds, cautions, where, code)


def _exposure(new: FinishedTrial, old: FinishedTrial) -> str:
    """Return a sentence on what a switch newly reveals of the sites' models; "" if nothing."""
    has_server = new.trial.entrant.has_server
    if new.result.has_masks:
        active, old_active = new.trial.entrant.active, max(old.result.local_updates, default=0)
        if old.result.has_masks and active and active < old_active:
            return f"Its secure sums hide each site among only {active}, instead of {old_active}."
        return ""
    who = "the server will see each site's model"
    if not has_server:
        who = "sites will see each other's models"
    if old.result.has_masks:
        return f"It drops the masks of your line, so {who}."
    return "" if has_server == old.trial.entrant.has_server else f"It has no masks, so {who}."


def _cost(runs: Sequence[FinishedTrial], goal: Goal) -> _Cost:
    """Return the median of each cost over some runs."""
    costs = []
    for run in runs:
        result, finish = run.result, run.finish(goal)
        last = result.curve[-1].round if result.curve else 0  # a run may go on after its arrival
        arrival = result.arrival(goal)
        rounds = arrival.round if arrival else last
        traffic = (result.through_server + result.between_clients) * rounds / max(1, last)
        seconds = finish.seconds if arrival else finish.not_before
        costs.append((seconds, rounds, sum(result.local_updates[:rounds]), traffic))
    return _Cost(*map(median, zip(*costs, strict=True)))


def _where(winner: Candidate, strategy: StrategyFacts) -> str:
    """Return where the code goes, and what else to do, as the end of a sentence.

    ``written`` names the project's call of this package, if any; ``is_stand_in`` means that it
    wraps no Flower strategy.
    """
    location = "after the line that creates your strategy"
    if not strategy.written:
        return (
            location if winner.has_server else f"{location}, and run `flwr-gossip convert --apply`"
        )
    call = f"`{strategy.written}(...)`"
    location = (
        f"in place of your {call}"
        if strategy.is_stand_in
        else f"{location}, and remove the {call} around it"
    )
    return location if winner.has_server else f"{location}. Keep options such as `relay`"
