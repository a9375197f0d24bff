"""Forecasts the duration and the traffic of a run from what its nodes measure in a rehearsal.

A node fetches the models of a round when it has published its own, waits for those that are not
ready, and then trains. With the time of each training and each transfer, this gives the time of any
number of rounds, over any topology. With overlap, it trains while it fetches and waits.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from statistics import median
from typing import TypeVar

from .plans import VACANT, Plan
from .reachability import Unreachable, relayed_text
from .support.logs import brief, counted, size_text, time_text

Pair = tuple[int, int]
"""(reader, holder)"""

T = TypeVar("T")

MOST_SITES = 30
"""Sites in the table."""

STANDS_OUT = 1.5
"""How many times the median a node or a link needs, at least, to be named."""

WORTHWHILE = 0.1
"""The share of the time that an option must save to be recommended."""


def fetches(plan: Plan, round: int, slots: Mapping[int, int]) -> Counter[Pair]:
    """Return how many models go from node to node when the models of ``round`` are mixed.

    ``slots`` maps each node that mixes to the slot for which it does. Each part of the state of a
    slot counts as a model of its own; only the next holder fetches it.
    """
    found: Counter[Pair] = Counter()
    for node, slot in slots.items():
        for source in plan.row(slot, round):
            if source.node != node:
                state = len(plan.algorithm.own) if source.slot == slot else 0
                found[node, source.node] += 1 + state
    return found


def holders(plan: Plan, round: int) -> dict[int, int]:
    """Return node -> slot for the nodes that are active in ``round``."""
    return {node: slot for slot, node in enumerate(plan.active(round)) if node != VACANT}


def fetches_per_node(plan: Plan, num_rounds: int = 8) -> float:
    """Return how many models an active node fetches in a round, on average."""
    rounds = range(2, 2 + num_rounds)
    total = sum(fetches(plan, t - 1, holders(plan, t)).total() for t in rounds)
    return total / max(1, sum(len(holders(plan, t)) for t in rounds))


@dataclass(frozen=True, slots=True)
class MeasuredSpeed:
    """The speed of the nodes and of the links between them, in seconds.

    Parameters
    ----------
    first_s, round_s : sequence of float
        Node -> seconds for the first round of a message, and for each further one, from the moment
        when all models are there until its own is published. The first one takes longer, since the
        client's process has just started.
    evaluation_s : sequence of float
        Node -> seconds of the evaluate function.
    links : dict of (reader, holder) to float
        Seconds for the transfer of a model, while all nodes exchange theirs.
    sequential : bool (default: False)
        True if the nodes work one after another, as in a simulation.
    postpones : bool (default: True)
        True if a node that will be idle evaluates after it has published its model. It cannot with
        private layers, which the training replaces.
    """

    first_s: Sequence[float]
    round_s: Sequence[float]
    evaluation_s: Sequence[float]
    links: Mapping[Pair, float] = field(default_factory=dict)
    sequential: bool = False
    postpones: bool = True

    def scaled(self, work: float, transfer: float) -> MeasuredSpeed:
        """Return the speed with all times of the nodes, and of the links, multiplied."""
        return replace(
            self,
            first_s=[work * seconds for seconds in self.first_s],
            round_s=[work * seconds for seconds in self.round_s],
            evaluation_s=[work * seconds for seconds in self.evaluation_s],
            links={pair: transfer * seconds for pair, seconds in self.links.items()},
        )

    def shortened(self, seconds: float) -> MeasuredSpeed:
        """Return the speed with rounds that are so much shorter."""
        return replace(
            self,
            first_s=[max(0.0, one - seconds) for one in self.first_s],
            round_s=[max(0.0, one - seconds) for one in self.round_s],
        )

    def lines(self) -> tuple[dict[int, float], dict[int, float]]:
        """Return each node's fastest transfer as a reader and as a holder.

        These show the speed of its own line. A pair that was not measured is as slow as the slower
        of its two lines.
        """
        reading: dict[int, float] = {}
        sending: dict[int, float] = {}
        for (reader, holder), seconds in self.links.items():
            reading[reader] = min(seconds, reading.get(reader, seconds))
            sending[holder] = min(seconds, sending.get(holder, seconds))
        return reading, sending


def finish_times(
    plan: Plan, speed: MeasuredSpeed, first: int, last: int, evaluate_every: int | None = None
) -> dict[int, float]:
    """Return node -> the seconds from the start of the clients until it has finished all rounds.

    With ``evaluate_every``, nodes evaluate the models of its multiples before they train them.
    A node that will be idle at that point evaluates in its last turn.
    """
    last_turns: set[tuple[int, int]] = set()
    if evaluate_every and plan.has_idle_nodes:
        for round in plan.next_evaluations(first, last, evaluate_every):
            last_turns.update(plan.last_turns(round, evaluate_every).items())
    reading, sending = speed.lines()
    overlaps = plan.algorithm.overlaps and not speed.sequential
    free: dict[int, float] = {}  # node -> when it has finished its latest round
    ready: dict[int, float] = {}  # node -> when it has published its model of the previous round
    now = 0.0
    for round in range(first, last + 1):
        finished: dict[int, float] = {}
        evaluates = evaluate_every is not None and round > 1 and (round - 1) % evaluate_every == 0
        for node, slot in holders(plan, round).items():
            asks = began = now if speed.sequential else free.get(node, 0.0)
            for source in plan.row(slot, round - 1) if round > 1 else ():
                if (holder := source.node) != node:
                    slower = max(reading.get(node, 0.0), sending.get(holder, 0.0))
                    transfer_s = speed.links.get((node, holder), slower)
                    began = max(began, asks + transfer_s, ready.get(holder, 0.0) + transfer_s)
            work_s = speed.round_s[node] if node in free else speed.first_s[node]
            trained = max(asks + work_s, began) if overlaps else began + work_s
            finished[node] = trained + evaluates * speed.evaluation_s[node]
            idle_evaluation_s = speed.evaluation_s[node] if (node, round) in last_turns else 0.0
            free[node] = now = finished[node] + idle_evaluation_s
            if not speed.postpones:
                finished[node] = now
        ready = finished
    return free


@dataclass(frozen=True, slots=True)
class SiteForecast:
    """The forecast for one node over the whole run.

    Parameters
    ----------
    name : str
        Its identity, such as "partition-id 2".
    round_s : float
        Seconds of a round without the wait for others, mostly those of the train function.
    bytes_received, bytes_sent : int
        The models that it exchanges with other nodes.
    client_memory, peer_memory : int
        The peak memory of the two processes in bytes, as measured. The peer's includes its models
        in shared memory. Both are 0 in a simulation, where processes are shared.
    certificate_ends : float
        The Unix time until which the peer's certificate is valid, or 0.
    """

    name: str
    round_s: float
    bytes_received: int
    bytes_sent: int
    client_memory: int
    peer_memory: int
    certificate_ends: float = 0.0


@dataclass(frozen=True, slots=True)
class Forecast:
    """The forecast for a run, from a rehearsal; ``str(forecast)`` is a summary for people.

    Parameters
    ----------
    seconds : float
        The duration of the run, from the call of ``start``. It includes the time that the nodes
        took to join the rehearsal, which a run's log leaves out.
    num_rounds, num_messages : int
        The rounds, and the Flower messages to each node for them: one for each lease, or for each
        order to train if the ServerApp cannot call all peers.
    sites : tuple of SiteForecast
        The nodes.
    links : dict of (reader, holder) to float
        Seconds for the transfer of a model between two nodes, as measured.
    unreachable : tuple of Unreachable
        The pairs of nodes that cannot connect.
    failures : dict of int to str
        Node -> why it failed in the rehearsal.
    savings : dict of str to float
        Option of the strategy -> the share of the time that it would save. That of
        ``"overlap=False"`` is for the same rounds, and may be a little below 0.
    relayed : dict of (reader, holder) to int
        The bytes that went through a relay in the rehearsal.
    made : float
        The Unix time of the forecast.
    overlap_advice : str
        The sentence with the computed times, if ``savings`` has the option ``overlap``.
    """

    seconds: float
    num_rounds: int
    num_messages: int
    sites: tuple[SiteForecast, ...]
    links: Mapping[Pair, float] = field(default_factory=dict)
    unreachable: tuple[Unreachable, ...] = ()
    failures: Mapping[int, str] = field(default_factory=dict)
    savings: Mapping[str, float] = field(default_factory=dict)
    made: float = field(default_factory=time.time)
    relayed: Mapping[Pair, int] = field(default_factory=dict)
    overlap_advice: str = ""

    @property
    def expiring(self) -> list[int]:
        """The nodes whose certificates end before the run does, if it starts now."""
        ends = self.made + self.seconds
        return [node for node, site in enumerate(self.sites) if 0 < site.certificate_ends < ends]

    @property
    def slowest_site(self) -> tuple[int, float] | None:
        """The node that trains slowest, and how many times the median it needs.

        None if it does not stand out, or if its training is a small part of the run.
        """
        return self._slowest({node: site.round_s for node, site in enumerate(self.sites)})

    @property
    def slowest_link(self) -> tuple[Pair, float] | None:
        """The slowest (reader, holder), and how many times the median it needs; None as above."""
        return self._slowest(self.links)

    def _slowest(self, seconds: Mapping[T, float]) -> tuple[T, float] | None:
        slowest = max(seconds, key=lambda key: seconds[key], default=None)
        if slowest is None or self.num_rounds * seconds[slowest] < WORTHWHILE * self.seconds:
            return None
        ratio = seconds[slowest] / (median(seconds.values()) or math.inf)
        return (slowest, ratio) if ratio >= STANDS_OUT else None

    def __str__(self) -> str:
        """Return one line for each result, the most important first, and a table of the sites."""
        lines = [
            f"The run will take about {time_text(self.seconds)}: "
            f"{counted(self.num_rounds, 'round')}, in "
            f"{counted(self.num_messages, 'Flower message')} to each node."
        ]
        lines += [
            f"Node {node} ({self.sites[node].name}) failed: {brief(reason, 200)}"
            for node, reason in self.failures.items()
        ]
        lines += [f"No connection: {one}" for one in self.unreachable]
        if self.relayed:
            lines.append(f"In the rehearsal, {relayed_text(self.relayed)}")
        for node in self.expiring:
            site = self.sites[node]
            ends = datetime.fromtimestamp(site.certificate_ends, UTC)
            lines.append(
                f"The certificate of node {node} ({site.name}) expires on {ends:%Y-%m-%d at %H:%M} "
                "UTC, before the end of the run. Renew it; the peer needs no restart."
            )
        if self.slowest_site:
            node, times = self.slowest_site
            lines.append(
                f"Slowest site: node {node} ({self.sites[node].name}) needs "
                f"{time_text(self.sites[node].round_s)} to train a round, {times:.1f} times "
                "the median."
            )
        if self.slowest_link:
            (reader, holder), times = self.slowest_link
            lines.append(
                f"Slowest link: a model from node {holder} to node {reader} takes "
                f"{time_text(self.links[reader, holder])}, {times:.1f} times the median."
            )
        for option, share in sorted(self.savings.items(), key=lambda item: -item[1]):
            lines.append(self._advice(option, share))
        return "\n".join(lines + self._table())

    def _advice(self, option: str, share: float) -> str:
        """Return the sentence about an entry of ``savings``."""
        # Overlap changes the number of rounds too, so the share alone would mislead.
        if self.overlap_advice and option.startswith("overlap="):
            return self.overlap_advice
        return f"{option} would save about {share:.0%} of the time."

    def _table(self) -> list[str]:
        """Return the traffic and the memory of each site, or of those with the most traffic."""
        order = sorted(
            range(len(self.sites)),
            key=lambda node: -self.sites[node].bytes_received - self.sites[node].bytes_sent,
        )
        shown = sorted(order[:MOST_SITES])
        more = len(order) - len(shown)
        rows: list[tuple[str, ...]] = [
            ("node", "receives", "sends", "peak memory: client", "peer", "name")
        ]
        for node in shown:
            site = self.sites[node]
            sizes = site.bytes_received, site.bytes_sent, site.client_memory, site.peer_memory
            rows.append(
                (str(node), *(size_text(size) if size else "-" for size in sizes), site.name)
            )
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        return [
            "  ".join(cell.rjust(width) for cell, width in zip(row[:-1], widths, strict=False))
            + f"  {row[-1]}"
            for row in rows
        ] + [f"{more:,} more nodes have less traffic."] * (more > 0)
