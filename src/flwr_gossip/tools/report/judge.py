"""Decides whether training is faster with or without a server, for the report and ``compare``.

A *competitor* is a strategy with its settings. Its *draws* are runs that differ only in the seed of
the simulated network. The fastest competitors of the two *sides*, with and without a server, are
compared by their time to the target in the draws that both have.

- "Faster": first in each draw, and by over 20 % in the median, even if the other got there in the
  round after its previous evaluation. It must also beat the rest of that side in these draws.
- "No clear difference": neither is faster, with several draws.
- "As fast": the times of a single draw differ by at most 20 %.
- "Too close to call": the evaluations are too far apart. Lower ``evaluate_every``.
- "Not clear yet": one run has not reached the target, but it ended before the other did.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Generic, NamedTuple, TypeVar

from flwr_gossip.server_free.support.logs import format_count, time_text

MARGIN = 1.2
"""The factor by which a winner has to be faster. It is no bound on the simulated clock's error."""


@dataclass(frozen=True)
class Finish:
    """The simulated time at which a run reached the target; infinite if it never did.

    Between two evaluations nothing is known, so the run may have got there from ``not_before`` on.
    ``gain`` is its best value, negated for a loss, so that more is better.
    """

    seconds: float
    not_before: float
    gain: float


F = TypeVar("F", bound=Finish)


@dataclass(frozen=True, eq=False)
class Competitor(Generic[F]):
    """A strategy with its settings, and its finish in each draw of the network."""

    name: str
    has_server: bool
    draws: dict[object, F]

    @property
    def times(self) -> list[float]:
        """The seconds to the target in each draw."""
        return [finish.seconds for finish in self.draws.values()]

    @property
    def seconds(self) -> float:
        """The median time to the target."""
        return median(self.times)

    @property
    def typical(self) -> F:
        """The median draw; of two in the middle, the slower one."""
        return sorted(self.draws.values(), key=lambda f: f.seconds)[len(self.draws) // 2]

    @property
    def num_reached(self) -> int:
        """The number of draws in which it reaches the target."""
        return sum(map(math.isfinite, self.times))

    @property
    def rank(self) -> tuple[float, float, float]:
        """The key that sorts competitors with the same draws, the fastest first."""
        return self.seconds, min(self.times), -self.typical.gain

    def against(self, other: Competitor[F]) -> Competitor[F]:
        """Return this competitor with only the shared draws, or with all if none is shared."""
        shared = sorted(self.draws.keys() & other.draws.keys(), key=repr)
        return replace(self, draws={draw: self.draws[draw] for draw in shared} or self.draws)


class Judgement(NamedTuple):
    """A verdict in a few words, the figures behind it, and what would make it clearer."""

    headline: str
    facts: str = ""
    advice: str = ""
    is_clear: bool = False
    """True if the first finalist has won."""


def finalists(competitors: Collection[Competitor[F]]) -> list[Competitor[F]]:
    """Return the fastest competitor of each side that has one, the faster of them first."""
    sides = ([c for c in competitors if c.has_server == side] for side in (True, False))
    leaders = [_fastest(side) for side in sides if side]
    return leaders if _fastest(leaders) is leaders[0] else leaders[::-1]


def _fastest(competitors: Sequence[Competitor[F]]) -> Competitor[F]:
    """Return the fastest competitor, comparing only shared draws, since some draws are easier."""
    ordered = sorted(competitors, key=lambda c: -len(c.draws))
    best = ordered[0]
    for current in ordered:
        # With fewer draws, it must be ahead of all that have more: the best may have been unlucky.
        rivals = [best, *(other for other in competitors if len(other.draws) > len(current.draws))]
        if all(current.against(other).rank < other.against(current).rank for other in rivals):
            best = current
    return best


def faster(a: Sequence[float], b: Sequence[float]) -> bool:
    """Return whether ``a`` arrives first in every draw, and by over 20 % in the median.

    Both have the seconds to the target for the same draws in the same order, and infinity for a
    draw that never arrives. Raises ``ValueError`` if their lengths differ.
    """
    wins = [a_s < b_s for a_s, b_s in zip(a, b, strict=True)]
    return bool(wins) and all(wins) and median(b) > MARGIN * median(a)


def judge(
    first: Competitor[F], rival: Competitor[F], competitors: Iterable[Competitor[F]], goal: str
) -> Judgement:
    """Judge the two :func:`finalists` of ``competitors``; ``goal`` is the target in words."""
    first, rival = first.against(rival), rival.against(first)
    for competitor in competitors:
        # The second of a side may be the only one that wins a draw.
        if (
            competitor.has_server == rival.has_server
            and competitor.draws.keys() >= first.draws.keys()
        ):
            other = competitor.against(first)
            if faster(first.times, rival.times) and not faster(first.times, other.times):
                rival = other
    facts = facts_of(first, rival, goal)
    finishes = rival.draws.values()
    if faster(first.times, [finish.not_before for finish in finishes]):
        headline = "Faster with a server" if first.has_server else "Faster without a server"
        return Judgement(headline, facts, is_clear=True)
    seems_faster = faster(first.times, rival.times)
    if len(finishes) > 1 and not seems_faster:
        return Judgement("No clear difference", facts)
    pairs = zip(first.times, finishes, strict=True)
    if any(math.isinf(f.seconds) and f.not_before <= MARGIN * s for s, f in pairs):
        return Judgement("Not clear yet", facts, f"Let {rival.name} train for longer.")
    if not seems_faster and rival.seconds <= MARGIN * first.typical.not_before:
        return Judgement("As fast without a server as with one", facts)
    advice = "The evaluations are too far apart to tell. Evaluate more often, with evaluate_every."
    return Judgement("Too close to call", facts, advice)


def facts_of(first: Competitor[F], rival: Competitor[F], goal: str) -> str:
    """Return the times of two competitors that have the same draws."""
    text = arrival_text(first, goal)
    if math.isfinite(rival.seconds):
        text += f", {rival.name} in {time_text(rival.seconds)}."
    elif rival.num_reached:
        text += f", {rival.name} in only {_reached_text(rival)}."
    else:
        text += f"; {rival.name} does not in {time_text(rival.typical.not_before)}."
    return f"{text} {spread_text(first, rival)}".strip()


def arrival_text(competitor: Competitor[F], goal: str) -> str:
    """Return a clause on the time of a competitor that reaches the target in some draw."""
    if math.isfinite(competitor.seconds):
        return (
            f"{competitor.name} reaches {goal} in {time_text(competitor.seconds)} of simulated time"
        )
    return f"{competitor.name} reaches {goal} in only {_reached_text(competitor)}"


def spread_text(*competitors: Competitor[F]) -> str:
    """Return a sentence with the time range of each competitor that has several draws, or ""."""
    several = [c for c in competitors if len(c.draws) > 1]
    ranges = ", ".join(f"{c.name} {range_text(c.times)}" for c in several)
    if not ranges:
        return ""
    return f"These are medians of {len(several[0].draws)} network seeds: {ranges}."


def range_text(seconds: Sequence[float]) -> str:
    """Return the earliest and the latest of some times, as in "5 s to 7 s"."""
    ends = min(seconds), max(seconds)
    texts = (time_text(end) if math.isfinite(end) else "never" for end in ends)
    return " to ".join(dict.fromkeys(texts))


def _reached_text(competitor: Competitor[F]) -> str:
    return f"{competitor.num_reached} of {format_count(len(competitor.draws), 'draw')}"
