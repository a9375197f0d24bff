"""Predicts a candidate strategy's time to the target for ``compare``, without training it.

A network simulation gives the time of a round, with its masked sums if the candidate has them. The
number of rounds comes from the theory of effective neighbours (Vogels, Hendrikx & Jaggi,
arXiv:2301.02151), by which averaging more models reduces noise. It is fitted to the app's own run:
the updates give the noise ratio, and the rounds to the target give the learning rate. The theory is
exact only for quadratics, so the predictions merely choose what is tried. Candidates with
``average_every`` are always tried, so they need none.
"""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from math import ceil, floor, inf, log, log10, sqrt

import numpy as np

from flwr_gossip.addons.secure.sizes import SumSizes
from flwr_gossip.server_free import theory
from flwr_gossip.server_free.algorithms import DSGD
from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.arrays.roles import BY_NAME
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.sections.secure_sums import UPDATE_BITS
from flwr_gossip.server_free.simulation.network.jobs import RoundJobs
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.planned_averages import Exchange, SlotBytes
from flwr_gossip.server_free.simulation.network.server_clock import (
    TIMEOUT_S,
    RoundTrip,
    ServerClock,
)
from flwr_gossip.server_free.simulation.network.timeline import Timeline
from flwr_gossip.server_free.topologies import from_spec

from .values import Candidate, Mixing, StrategyFacts, Work
from .wrappers import has_masks

_REMAINING = 0.05
"""The share of the initial error that is left at the default target."""

_OVERLAP_ROUNDS = 1.4
"""At most this many rounds with overlap equal one round without; see benchmarks/overlap.py."""

BYTES_PER_NUMBER = {"bf16": 2.0, "update:int8": 1.04, "update:int4": 0.54}
"""The codecs that are tried."""

_MOST_NUMBERS = 100_000  # of the array that stands for the model in a masked sum
_MIN_ROUNDS = 3  # the minimum number of simulated rounds
_SAMPLE_TIMES_S = np.arange(0.0, 300.0, 5.0)  # the times at which outages are counted


class Predictor:
    """The predictions for an app whose own strategy needs ``rounds`` to reach the target."""

    def __init__(
        self, network: Network, num_nodes: int, strategy: StrategyFacts, work: Work, rounds: float
    ) -> None:
        self.num_nodes = num_nodes
        self.strategy = strategy
        self.own_rounds = rounds
        self.server_bytes_per_s = network.server_bytes_per_s or inf
        self.message_s = network.message_s
        self._work = work
        self.has_outages = network.availability is not None
        uplinks = network.rates(np.arange(num_nodes))[0]
        self.has_uneven_devices = self.has_outages or bool(uplinks.max() > 2 * uplinks.min())
        self._leaving_per_s = _leaving_per_s(network, num_nodes)
        self._network = _without_chance(network, num_nodes, work)
        self._noise_ratio, self._learning_rate = _fit_theory(work, strategy.num_active, rounds)
        self._reply_times = cache(self._simulate_replies)
        self._pace_s = cache(self._simulate_pace_s)
        self.seconds = cache(self._predicted_s)

    def _predicted_s(self, candidate: Candidate) -> float:
        """Return the time to the target; infinite if the candidate diverges or has no plan."""
        try:
            return self.rounds(candidate) * self.round_s(candidate)
        except PlanError:
            return inf

    def hopeful_seconds(self, candidate: Candidate) -> float:
        """Return the time if momentum and ``wait_for``, which the theory ignores, pay off."""
        mixing, count = candidate.mixing or Mixing(), self.active(candidate)
        seconds = self.seconds(candidate)
        if mixing.wait_for < 1:
            times = self._reply_times(count, self.server_bytes_per_s)
            saved_s = times.max(axis=1).mean() - np.quantile(times, mixing.wait_for)
            seconds = self.rounds(candidate) * max(0.0, self._pace_of(candidate) - float(saved_s))
        return seconds * (1 - (mixing.momentum or candidate.server_momentum))

    def rounds(self, candidate: Candidate) -> float:
        """Return the rounds to the target, without the gain of momentum."""
        mixing, count = candidate.mixing or Mixing(), self.active(candidate)
        if candidate.deadline_s:
            count = max(1, round(count * self.share_in_time(candidate)))
        variance = theory.noise_variance(from_spec(mixing.topology, count))
        rate = theory.quadratic_rate(variance, self._noise_ratio, self._learning_rate)
        if rate <= 0:
            return inf
        rounds = log(_REMAINING) / log(max(1 - rate, 1e-9))
        return rounds * _OVERLAP_ROUNDS if mixing.overlap else rounds

    def round_s(self, candidate: Candidate) -> float:
        """Return the mean time of a round, with the wait for devices that leave during it."""
        mixing, count = candidate.mixing or Mixing(), self.active(candidate)
        if candidate.has_server:
            seconds, timeout_s = self.server_round_s(candidate, self.server_bytes_per_s), TIMEOUT_S
        else:
            seconds, timeout_s = self._pace_of(candidate), mixing.peer_timeout
        if candidate.deadline_s:
            return seconds
        return seconds + timeout_s * min(1.0, count * seconds * self._leaving_per_s)

    def server_round_s(self, candidate: Candidate, bytes_per_s: float) -> float:
        """Return a server's round time at this bandwidth, with the same share of replies."""
        times = self._reply_times(self.active(candidate), bytes_per_s)
        if candidate.deadline_s:
            return float(np.quantile(times, self.share_in_time(candidate)))
        return float(times.max(axis=1).mean())

    def deadline_s(self, active: int, share: float) -> float:
        """Return a round number of seconds within which this share of the nodes replies."""
        seconds = float(np.quantile(self._reply_times(active, self.server_bytes_per_s), share))
        digits = 1 - floor(log10(max(seconds, 1e-3)))
        return round(ceil(seconds * 10.0**digits + 1e-6) / 10.0**digits, digits)

    def active(self, candidate: Candidate) -> int:
        """Return the number of nodes that train in a round."""
        return candidate.active or self.strategy.num_active

    def share_in_time(self, candidate: Candidate) -> float:
        times = self._reply_times(self.active(candidate), self.server_bytes_per_s)
        return float((times <= (candidate.deadline_s or inf)).mean())

    def _simulate_replies(self, active: int, bytes_per_s: float) -> np.ndarray:
        """Return the times of the replies to a server, with a row for each of a few rounds."""
        network = replace(self._network, server_bytes_per_s=bytes_per_s)
        schedule = Teleport(self.num_nodes, active)
        size = self._work.model_bytes
        times: list[float] = []
        start_s = 0.0
        clock = ServerClock(
            network, self.num_nodes, inf, lambda _: times.append(clock.now - start_s)
        )
        num_rounds = max(_MIN_ROUNDS, ceil(60 / active))
        for number in range(1, num_rounds + 1):
            start_s = clock.now
            nodes = schedule.active(number)
            clock.send([RoundTrip(str(node), node, size, True, size) for node in nodes])
            clock.run_until(inf, lambda total=number * active: len(times) == total)  # type: ignore[misc]
        return np.reshape(times, (num_rounds, active))

    def _pace_of(self, candidate: Candidate) -> float:
        mixing, count = candidate.mixing or Mixing(), self.active(candidate)
        is_masked = has_masks(self.strategy, candidate, self.num_nodes)
        return self._pace_s(mixing.topology, count, mixing.codec, mixing.overlap, is_masked)

    def _simulate_pace_s(
        self, spec: str, active: int, codec: str, overlap: bool, is_masked: bool
    ) -> float:
        algorithm = Overlap(0.0) if overlap else DSGD()
        count, work = self.num_nodes, self._work
        schedule = AllActive(count) if active == count else Teleport(count, active)
        num_rounds = 1 + max(_MIN_ROUNDS - 1, min(8, ceil(60 / active)))
        plan = Plan(from_spec(spec, active), schedule, num_rounds, algorithm=algorithm)
        if is_masked and codec in UPDATE_BITS:  # secure=True refuses the other codecs
            timeline: Timeline = _MaskedTimeline(self._network, plan, work, codec)
        else:
            sent = min(work.model_bytes, work.num_numbers * BYTES_PER_NUMBER.get(codec, inf))
            timeline = Timeline(self._network, plan, int(sent), whole_bytes=work.model_bytes)
        ends = [timeline.play(number).seconds for number in range(1, num_rounds + 1)]
        return (ends[-1] - ends[0]) / (num_rounds - 1)


class _MaskedTimeline(Timeline):
    """A timeline whose means are masked sums.

    Only the size of the model is known, so one array stands for it, and its bytes are scaled up.
    """

    def __init__(self, network: Network, plan: Plan, work: Work, codec: str) -> None:
        length = min(max(1, work.num_numbers), _MOST_NUMBERS)
        dtype = np.float64 if work.model_bytes > 6 * work.num_numbers else np.float32
        self._sums = SumSizes({"w": np.ones(length, dtype)}, BY_NAME, UPDATE_BITS[codec], None)
        sent = self._sums.body_bytes(plan.num_slots) * max(length, work.num_numbers) // length
        super().__init__(network, plan, sent, whole_bytes=work.model_bytes)

    def _add_averages(
        self, previous: RoundJobs, round: RoundJobs, sizes: SlotBytes
    ) -> dict[int, Exchange]:
        return self._averages.add_secure(self._clock, previous, round, sizes, self._sums, None)


def _fit_theory(work: Work, active: int, rounds: float) -> tuple[float, float]:
    """Return the noise ratio z, and the learning rate h at which the theory has the run's pace.

    With k nodes that average exactly, the rate is r = 2 h - (1 + (z - 1) / k) h^2. If no h is so
    fast, the measured z is too large: differences between the nodes' data cancel out in the mean.
    """
    rate = min(0.9, 1 - _REMAINING ** (1 / max(rounds, 1.0)))
    factor = min(1 + (work.noise_ratio - 1) / active, 1 / rate)
    learning_rate = (1 - sqrt(max(0.0, 1 - factor * rate))) / factor
    return 1 + (factor - 1) * active, learning_rate


def _without_chance(network: Network, num_nodes: int, work: Work) -> Network:
    """Return the network with a fixed training time per node, and without outages and losses."""
    work_by_unit = {"call": [1.0], "example": work.examples, "measured": work.measured_s}
    amounts = np.resize(work_by_unit[network.compute_per], num_nodes)
    speeds = replace(network, compute_jitter=None, stragglers=None).compute(np.arange(num_nodes), 1)
    return replace(
        network,
        compute_s=speeds * amounts,
        compute_per="call",
        availability=None,
        loss_probability=0.0,
    )


def _leaving_per_s(network: Network, num_nodes: int) -> float:
    """Return the probability with which a device that is online leaves within a second."""
    if network.availability is None:
        return 0.0
    nodes = np.arange(min(num_nodes, 1000))
    online = np.array([network.online(nodes, float(time_s))[0] for time_s in _SAMPLE_TIMES_S])
    leaving = (online[:-1] & ~online[1:]).sum()
    return float(leaving / max(1, online[:-1].sum()) / (_SAMPLE_TIMES_S[1] - _SAMPLE_TIMES_S[0]))
