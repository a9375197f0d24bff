"""Decides whether ``flwr-gossip compare`` advises the user to switch strategies.

The answer is "Switch" only if a candidate strategy has clearly beaten the project's current one
(the *baseline*) in simulated time to the target: on the network seeds that selected the candidate,
and again on each fresh seed. Otherwise it is "Keep your strategy", with the reason.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from statistics import median
from typing import NamedTuple

from msgspec import structs

from flwr_gossip.server_free.support.logs import size_text, time_text
from flwr_gossip.tools.report.judge import MARGIN, faster

from .leaderboard import Leaderboard
from .trials import FinishedTrial
from .turning import switching_mbits
from .values import Candidate, Goal, StrategyFacts
from .wording import code_of
from .wrappers import has_masks

SWITCH, KEEP = "Switch.", "Keep your strategy."


@dataclass(frozen=True)
class StrategyAdvice:
    """The advice to switch or to keep. See :class:`.Answer`, where ``price`` is ``cautions``."""

    headline: str
    reason: str
    winner: Candidate | None = None
    num_rounds: int | None = None
    turning: str = ""
    price: list[str] = field(default_factory=list)
    where: str = ""
    code: list[str] = field(default_factory=list)


class _Cost(NamedTuple):
    """The cost of a run up to the target, or up to its end if it has missed the target."""

    seconds: float
    rounds: float
    local_updates: float
    traffic: float


def advice_of(leaderboard: Leaderboard) -> StrategyAdvice:
    """Return the advice, with its reason."""
    baseline, goal = leaderboard.baseline, leaderboard.goal
    if not leaderboard.is_complete:
        is_lost = any(run.result.cause == "lost" for run in leaderboard.runs)
        cause = "A run has died" if is_lost else "The budget has run out"
        reason = f"{cause}, so nothing is decided. Run the same command again to go on."
        return StrategyAdvice(KEEP, reason)
    # ``fresh`` has the selected candidate's trials, then the baseline's. The baseline is credited
    # with its earliest possible arrival (``not_before``).
    if leaderboard.fresh and not leaderboard.failure(baseline):
        runs, baseline_runs = leaderboard.fresh.values()
        pairs = zip(runs, baseline_runs, strict=True)
        if all(
            faster([new.finish(goal).seconds], [old.finish(goal).not_before]) for new, old in pairs
        ):
            return _switch(leaderboard, runs, baseline_runs)
    turning = ""
    if mbits := switching_mbits(leaderboard):
        turning = (
            f"With a server link below about {mbits:,g} Mbit/s, another line would be faster. That "
            "is computed; check it with --server-mbits."
        )
    rounds = max(leaderboard.rounds(baseline), default=None)
    return StrategyAdvice(KEEP, _reason_to_keep(leaderboard), baseline, rounds, turning)


def _reason_to_keep(leaderboard: Leaderboard) -> str:
    baseline = leaderboard.baseline
    if leaderboard.failure(baseline):
        return "It has failed here, as the note above the table says, so no gain can be measured."
    if leaderboard.fresh:
        name = leaderboard.name(next(iter(leaderboard.fresh)))
        return f"{name} was ahead with three seeds, but not clearly with two fresh ones."
    rivals = sorted(
        leaderboard.results.keys() - {baseline},
        key=lambda rival: (leaderboard.score(rival), repr(rival)),
    )
    rivals = [candidate for candidate in rivals if not leaderboard.cannot_run(candidate)]
    if all(candidate.has_server for candidate in [baseline, *rivals]):
        return "No run without a server has succeeded; the notes above the table say why."
    for candidate in filter(leaderboard.beats_baseline, rivals):
        if objection := leaderboard.objection(candidate):
            return f"{leaderboard.name(candidate)} seems faster, but {objection}."
    return "No other line has beaten it with every seed, and by over 15 % in the median."


def _switch(
    leaderboard: Leaderboard, runs: Sequence[FinishedTrial], baseline_runs: Sequence[FinishedTrial]
) -> StrategyAdvice:
    goal, strategy, winner = leaderboard.goal, leaderboard.predictor.strategy, runs[0].trial.entrant
    new, old = _cost(runs, goal), _cost(baseline_runs, goal)
    over = "" if all(run.result.arrival(goal) for run in baseline_runs) else "over "
    reason = (
        f"With two fresh seeds, {leaderboard.name(winner)} needs {time_text(new.seconds)}, and "
        f"your line {over}{time_text(old.seconds)}."
    )
    if new.seconds and old.rounds:
        reason += f" That is {over}{old.seconds / new.seconds:.1f} times as fast."
        if old.seconds / old.rounds <= MARGIN * new.seconds / new.rounds:
            rounds = f"{new.rounds:g} against {old.rounds:g}"
            reason += f" The gain comes from fewer rounds ({rounds}), not from faster ones."
    price = (
        f"It takes {new.local_updates:,.0f} local updates against {old.local_updates:,.0f}, and "
        f"about {size_text(new.traffic)} of traffic against {size_text(old.traffic)}. Your "
        f"evaluations run {_evaluations(leaderboard, winner)}."
    )
    mixing = leaderboard.mixing(winner)
    if mixing.for_devices and "weighting" not in strategy.kept:
        price += " All nodes get equal weight."
    num_rounds = max(leaderboard.rounds(winner))
    # The trials have had lower minimums if the project's own are never reached.
    as_tried = structs.replace(winner, least=winner.least or leaderboard.setup.least)
    code = code_of(as_tried, strategy, leaderboard.predictor.num_nodes, num_rounds)
    cautions = [price]
    if exposure := _exposure(winner, strategy, leaderboard.predictor.num_nodes):
        cautions.append(exposure)
    return StrategyAdvice(
        SWITCH, reason, winner, num_rounds, "", cautions, _where(winner, strategy), code
    )


def _exposure(winner: Candidate, strategy: StrategyFacts, num_nodes: int) -> str:
    """Return a sentence on who gets to see the sites' models after a switch; "" if nobody does."""
    if has_masks(strategy, winner, num_nodes):
        return ""
    if strategy.has_masks:
        if winner.has_server:
            return "It drops the masks of your line, so the server will see each site's model."
        return "It drops the masks of your line, so sites will see each other's models."
    if strategy.written or winner.has_server:
        return ""
    return "It has no masks, so sites will see each other's models."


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


def _evaluations(leaderboard: Leaderboard, candidate: Candidate) -> str:
    """Return when the app's own evaluations run with a candidate."""
    mixing = leaderboard.mixing(candidate)
    if mixing.keeps_evaluations or mixing.average_every == 1:
        return "in every round"
    when = f"every {mixing.average_every} rounds" if mixing.average_every else "at the end"
    return f"only {when}, not in every round"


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
