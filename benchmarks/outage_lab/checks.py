"""Judges a run by its ledger and its result. Nothing here asks the product how it went."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np

from .ledger import SITES, Result, Training
from .oracle import Mixing, Reference, as_reported, recompute

TOLERANCE = 1e-9
"""For rounding. One wrong or missing training moves the weights by 1e-4 or more."""
BACK_WITHIN = 2
"""A site that is away at the end fails a trial if it could have joined more rounds than this."""
ORDER_S = 30.0
"""The longest order of Gossip: 15 s, or 25 times an overhead of about a second."""


@dataclass(frozen=True, slots=True)
class Incident:
    """An event as it has happened. Times are seconds since 1970.

    Attributes
    ----------
    began, ended : float
        From the fault until the network is mended and Flower's programs are connected again.
    able : float
        From then on, a site that was left out can take part again.
    settled : float
        All sites have trained together again.
    may_lose : tuple of frozenset
        The groups of sites, of which one may be left out. Empty if no round may be lost.
    """

    name: str
    began: float
    ended: float
    able: float
    settled: float
    may_lose: tuple[frozenset[int], ...] = ()


@dataclass(frozen=True, slots=True)
class Effect:
    """The effects of an incident, from its beginning to that of the next.

    Attributes
    ----------
    left_out : dict of int to int
        Site -> the rounds that lack its model.
    twice, apart : int
        The most rounds that one site has trained again, and apart from the others.
    meanwhile : int
        The rounds that were trained during the fault.
    back_rounds, back_s : int, float
        The rounds without a site that began when it was able to take part, and the seconds from the
        end of the fault until all sites had begun to train again.
    lost_s : float
        The time that the rounds took longer than usual, including the fault itself.
    """

    incident: Incident
    left_out: dict[int, int]
    twice: int
    apart: int
    meanwhile: int
    back_rounds: int
    back_s: float
    lost_s: float
    misses: list[str]


@dataclass(frozen=True, slots=True)
class Judgement:
    """The distance of the final model from that of the reference, and all that is wrong."""

    is_unbroken: bool
    difference: float
    round_s: float
    effects: list[Effect]
    misses: list[str]


def judge(
    strategy: str,
    num_rounds: int,
    result: Result,
    trainings: Sequence[Training],
    incidents: Sequence[Incident],
) -> Judgement:
    """Compare a finished run with the reference; ``trainings`` are sorted by their end."""
    mixing = as_reported(strategy, num_rounds, result)
    is_unbroken = not (mixing.left_out().any() or mixing.skipped)
    reference = recompute(mixing, trainings)
    difference = float(np.abs(reference.weights - result.weights).max())
    misses = []
    if not difference < TOLERANCE:
        misses.append(f"the final model is {difference:.1e} from the reference")
    if strategy == "serverless" and (wrong := _wrongly_evaluated(result, reference)):
        misses.append(f"evaluate_fn lacks the reference's model in {_rounds_text(wrong)}")
    if lacking := sorted(set(range(1, num_rounds + 1)) - {*result.counted, *mixing.skipped}):
        misses.append(f"the result has no metrics of {_rounds_text(lacking)}")

    round_s = _usual_round_s(trainings, incidents)
    order_rounds = 1.0 if strategy == "serverless" else max(1.0, ORDER_S / round_s)
    run = _Run(trainings, mixing, reference, round_s, order_rounds)
    starts = [incident.began for incident in incidents]
    first, *others = pairwise([-math.inf, *starts, math.inf])
    misses += [f"without any event, {miss}" for miss in run.misses(*first, None)]
    effects = [run.effect(one, end) for one, (_, end) in zip(incidents, others, strict=True)]
    misses += [f"{one.incident.name}: {miss}" for one in effects for miss in one.misses]
    return Judgement(is_unbroken, difference, run.round_s, effects, misses)


def share_in_training(
    trainings: Sequence[Training], incidents: Sequence[Incident], until: float
) -> float:
    """Return the share of the sites' time in their train functions, outside the faults."""
    faults = [time for one in incidents for time in (one.began, one.ended)]
    times = np.minimum([trainings[0].began, *faults, until], until).reshape(-1, 2)
    began, ended = np.array([(one.began, one.ended) for one in trainings]).T
    busy = sum((ended.clip(*calm) - began.clip(*calm)).sum() for calm in times)
    return float(busy / len(SITES) / np.diff(times).sum())


class _Run:
    """The trainings of a run beside its reference."""

    def __init__(
        self,
        trainings: Sequence[Training],
        mixing: Mixing,
        reference: Reference,
        round_s: float,
        order_rounds: float,
    ) -> None:
        self.round_s = round_s
        self._order_rounds = order_rounds
        self._trainings = trainings
        self._mixing = mixing
        self._counted = mixing.counted()
        self._is_left_out = mixing.left_out()
        self._digests = reference.digests
        self._first: dict[tuple[int, int], Training] = {}
        self._last: dict[tuple[int, int], Training] = {}
        self._began: dict[int, float] = {}
        self._ended: dict[int, float] = {}
        for one in trainings:
            self._first.setdefault((one.site, one.round), one)
            self._last[one.site, one.round] = one
            self._began.setdefault(one.round, one.began)
            self._ended.setdefault(one.round, one.ended)
        # A fault also hits the rounds before it, until each site has heard of each other's model.
        rounds = range(1, len(self._counted) + 1)
        self._closed = {round: self._ended.get(round + len(SITES), math.inf) for round in rounds}

    def effect(self, incident: Incident, end: float) -> Effect:
        """Return the effects of an incident, if the next one begins at ``end``."""
        began = incident.began
        left_out = self._left_out(began, end)
        late = [
            sum(self._began.get(round, 0.0) > incident.able for round in rounds)
            for rounds in left_out.values()
        ]
        meanwhile = self._num_ended(began, incident.ended)
        misses = self.misses(began, end, incident)
        for (site, rounds), num_late in zip(left_out.items(), late, strict=True):
            if num_late > BACK_WITHIN and not self._counted[max(rounds) :, site].any():
                misses.append(f"site {site} never returned")
        after = [one for one in self._trainings if one.ended > incident.ended]
        firsts = [
            next((one.began for one in after if one.site == site), math.inf) for site in SITES
        ]
        usual_s = self._num_ended(began, incident.settled) * self.round_s
        return Effect(
            incident=incident,
            left_out={site: len(rounds) for site, rounds in left_out.items()},
            twice=self._twice(began, end),
            apart=self._most([one for one in self._during(began, end) if self._is_apart(one)]),
            meanwhile=meanwhile,
            back_rounds=max(late, default=0),
            back_s=max(0.0, max(firsts) - incident.ended),
            lost_s=max(0.0, incident.settled - began - usual_s),
            misses=misses,
        )

    def misses(self, began: float, end: float, incident: Incident | None) -> list[str]:
        """Return the wrong trainings and lost rounds of a period."""
        misses = []
        may_lose = incident.may_lose if incident else ()
        left_out = self._left_out(began, end)
        if left_out and not any(group >= set(left_out) for group in may_lose):
            misses += [f"site {n} is missing in {_rounds_text(t)}" for n, t in left_out.items()]
        # Only a site that drops out can cost a masked sum, and only the one that is under way.
        skipped = [round for round in self._rounds(began, end) if round in self._mixing.skipped]
        if len(skipped) > (1 if may_lose else 0):
            misses.append(f"the masked sum is lost in {_rounds_text(skipped)}")
        if (twice := self._twice(began, end)) > (self._order_rounds if incident else 0):
            misses.append(f"a site trained {twice} rounds twice")
        for site in SITES:
            own = [one for one in self._during(began, end) if one.site == site]
            apart = [one.round for one in own if self._is_apart(one)]
            is_kept = any(self._counts(one) for one in own if self._is_apart(one))
            if is_kept or len(apart) > (self._order_rounds if incident else 0):
                misses.append(f"site {site} trained apart in {_rounds_text(apart)}")
            if stale := [one.round for one in own if not self._has_its_state(one)]:
                misses.append(f"site {site} had the wrong state in {_rounds_text(stale)}")
        return misses

    def _during(self, began: float, end: float) -> list[Training]:
        return [one for one in self._trainings if began <= one.ended < end]

    def _num_ended(self, began: float, end: float) -> int:
        return sum(began <= time < end for time in self._ended.values())

    def _twice(self, began: float, end: float) -> int:
        during = self._during(began, end)
        return self._most([one for one in during if self._first[one.site, one.round] is not one])

    def _rounds(self, began: float, end: float) -> list[int]:
        """Return the rounds whose faults belong to a period."""
        return [
            round
            for round, closed in self._closed.items()
            if began <= closed and (closed < end or end == math.inf)
        ]

    def _left_out(self, began: float, end: float) -> dict[int, list[int]]:
        """Return site -> the rounds whose training the final model lacks."""
        found: dict[int, list[int]] = {}
        for round in self._rounds(began, end):
            for site in np.flatnonzero(self._is_left_out[round - 1]):
                found.setdefault(int(site), []).append(round)
        return dict(sorted(found.items()))

    def _is_apart(self, training: Training) -> bool:
        """Return whether it began with another model than the reference's, or on its own.

        It is on its own if it does without others, and they do without it.
        """
        expected = self._digests[training.round - 1, training.site]
        if not np.abs(expected - training.digest).max() < TOLERANCE:
            return True
        if training.round == 1:
            return False
        before, site = training.round - 2, training.site
        num_missing = self._mixing.missing[before, site].sum()
        goes_on = self._mixing.matrices[before, site, site] > 0  # a site that returns does not
        is_alone = num_missing and goes_on and self._is_left_out[before, site]
        return bool(is_alone or 2 * num_missing > len(SITES))

    def _counts(self, training: Training) -> bool:
        """Return whether it is in the final model, and was neither repeated nor left out."""
        is_last = self._last[training.site, training.round] is training
        return is_last and bool(self._counted[training.round - 1, training.site])

    def _has_its_state(self, training: Training) -> bool:
        """Return whether its state has all earlier rounds that count, and no later one."""
        since = self._counted[training.state_of : training.round - 1, training.site]
        return training.state_of < training.round and not since.any()

    @staticmethod
    def _most(trainings: Sequence[Training]) -> int:
        return max(Counter(one.site for one in trainings).values(), default=0)


def _usual_round_s(trainings: Sequence[Training], incidents: Sequence[Incident]) -> float:
    """Return the median time of a round, until the run is allowed to hurry."""
    until = incidents[-1].settled if incidents else math.inf
    ends = [one.ended for one in trainings if one.site == 0 and one.ended <= until]
    return float(np.median(np.diff(ends))) if len(ends) > 1 else math.nan


def _wrongly_evaluated(result: Result, reference: Reference) -> list[int]:
    return [
        round
        for round, of_sites in enumerate(reference.digests)
        if not np.abs(of_sites - result.evaluated.get(round, math.nan)).max(axis=1).min()
        < TOLERANCE
    ]


def _rounds_text(rounds: Sequence[int]) -> str:
    if len(rounds) == 1:
        return f"round {rounds[0]}"
    return f"{len(rounds)} rounds from {min(rounds)} to {max(rounds)}"
