"""Runs a strategy on the clock of a simulated network.

The clients run one round per message, as in any simulation. A timeline is played ahead of them. It
decides who trains and which models are missing or stale, and the requests pass that on. It has to
estimate the costs of rounds that are not trained yet. If an estimate turns out wrong and no
decision depends on time, a second timeline follows behind the training and gives the exact times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from dataclasses import replace as replace_fields
from functools import partial
from math import ceil, inf, nan
from operator import add
from typing import Any

import numpy as np
from flwr.app import Message, MetricRecord
from msgspec.structs import replace

from ..server_free import overlap_advice
from ..server_free.arrays.models import num_bytes
from ..server_free.arrays.weighting import EXAMPLES
from ..server_free.compression import Codec, coded_bytes
from ..server_free.compression.choco import WHOLE_EVERY
from ..server_free.compression.codec import NONE
from ..server_free.errors import NoNodesLeft, PlanError
from ..server_free.flower_internals import from_record
from ..server_free.messages import Measured, Report
from ..server_free.peers.types import ModelId
from ..server_free.plans import VACANT, Plan
from ..server_free.runs.devices import DeviceStates
from ..server_free.runs.rows import CrossSiteRow, DevicesRow, MissingModelRow, Row, SegmentRow
from ..server_free.simulation.network.app_timeline import AppTimeline, Cost, Costs, Played
from ..server_free.simulation.network.networks import Network
from ..server_free.simulation.network.replay import replayed_advice
from ..server_free.simulation.network.timeline import Step
from ..server_free.simulation.warm_up import WarmUp, call_of
from ..server_free.support.logs import warn_once
from .deliveries import Deliveries, is_online
from .nodes.replies import Reported
from .results import GossipResult
from .segments import SegmentPlanner, SegmentScheduler

MAX_NEIGHBOURS = 256
"""Limit of the models that a node mixes on average. The clock's work grows with their square."""


class Segments:
    """The segments that a deployment would have, from their simulated times.

    If the network says nothing of the server and nobody asks for segments, the whole run is one.
    ``ends`` is the first round of each segment -> its last one.
    """

    def __init__(self, planner: SegmentPlanner, num_rounds: int, network: Network) -> None:
        fixed = planner.settings.rounds_per_message
        self.scheduler = SegmentScheduler(num_rounds, None, fixed, planner.timeout_s)
        self.ends: dict[int, int] = {}
        self._message_s = network.message_s
        self._has_server = bool(network.message_s or network.server_bytes_per_s)
        self._began = (1, 0.0)

    @property
    def exist(self) -> bool:
        """False if the whole run is one segment."""
        return bool(self._has_server or self.scheduler.fixed or self.scheduler.by_round)

    def last_round(self, first: int, now_s: float) -> int:
        """Begin a segment, which cuts the one before it short, and return its last round."""
        wall_s = now_s - self._began[1]
        self.scheduler.record_duration(first - self._began[0], wall_s - self._message_s, wall_s)
        self._began = first, now_s
        while self.ends and (before := next(reversed(self.ends))) >= first:
            del self.ends[before]
        if self.ends:
            self.ends[next(reversed(self.ends))] = first - 1
        last = self.scheduler.last_round(first) if self.exist else self.scheduler.num_rounds
        self.ends[first] = last
        return last


@dataclass(slots=True)
class Totals:
    """The time and the traffic of a run, which go into its result and its rows.

    ``by_round`` has the seconds, the bytes between clients and the bytes through the server until
    the models of each round were mixed. Rows wait in ``held`` until their round is among them.
    """

    result: GossipResult
    by_round: list[tuple[float, int, int]] = field(default_factory=lambda: [(0.0, 0, 0)])
    held: list[Row] = field(default_factory=list)
    has_arrivals: bool = False
    _received: Counter[int] = field(default_factory=Counter)
    _sent: Counter[int] = field(default_factory=Counter)
    _server_bytes: int = 0  # for the round whose exchange is next
    _newest: Step | None = None

    def add(self, played: Played) -> None:
        """Add the exchange before a round, unless another timeline has done so."""
        step, server_bytes = played.step, self._server_bytes
        self._server_bytes = played.server_bytes
        if step.round - 1 == len(self.by_round):
            seconds, between, through = self.by_round[-1]
            # If nodes do not wait, the last one may begin a round later than others the next.
            seconds = max(seconds, step.mixed_s)
            self.by_round.append((seconds, between + step.bytes, through + server_bytes))
            self._newest = step
            self.has_arrivals |= bool(step.received)
            self._received.update(step.received)
            self._sent.update(step.sent)
            self.enter(*self.by_round[-1])

    def withdraw(self, round: int) -> None:
        """Take back the exchange after a round, if it was added."""
        if self._newest and self._newest.round > round:
            self.by_round.pop()
            self._received -= Counter(self._newest.received)
            self._sent -= Counter(self._newest.sent)

    def enter(self, seconds: float, between: int, through: int) -> None:
        """Set the totals of the result."""
        self.result.simulated_seconds = seconds
        self.result.traffic.bytes_between_clients = between
        self.result.traffic.bytes_through_server = through

    def timed(self, rows: Iterable[Row]) -> list[Row]:
        """Return those of the rows so far whose simulated times are known, with these times."""
        self.held += rows
        done: list[Row] = []
        for row in self.held:
            if isinstance(row, MissingModelRow | CrossSiteRow | DevicesRow):
                done.append(row)
                continue
            round = row.last if isinstance(row, SegmentRow) else getattr(row, "round", 0)
            if round >= len(self.by_round):
                break
            seconds, between, through = self.by_round[round]
            fields: dict[str, Any] = {"simulated_seconds": seconds}
            if isinstance(row, SegmentRow):
                nodes = sorted(self._sent | self._received)
                own = {n: (self._received.pop(n, 0), self._sent.pop(n, 0)) for n in nodes}
                fields |= {"bytes_between_clients": between, "bytes_through_server": through}
                fields["node_bytes"] = own
            done.append(replace(row, **fields))
        del self.held[: len(done)]
        return done


class RunClock:
    """The clock of one run; its methods are in the order in which a round calls them.

    Attributes
    ----------
    by_round : bool
        Whether code of the user configures each round, so that each costs a Flower message.
    is_recorded : bool
        Whether the states of the devices are collected.
    is_out_of_time : bool
        Whether the next round would end after ``max_seconds``.
    advice : str
        After the run: the advice to switch overlap on or off, or "".
    """

    def __init__(
        self,
        network: Network,
        plan: Plan,
        planner: SegmentPlanner,
        result: GossipResult,
        by_round: bool,
    ) -> None:
        _check_density(plan)
        self.network, self.by_round = network, by_round
        self.is_recorded = self.is_out_of_time = False
        self.advice = ""
        self.totals = Totals(result)
        self.totals.enter(0.0, 0, 0)
        self._deliveries: Deliveries | None = None
        self._plan, self._planner = plan, planner
        self._allows_stale = planner.settings.max_staleness > 0
        self._max_seconds: float = getattr(planner.roster.grid, "max_seconds", None) or inf
        self._initial = from_record(planner.initial.shared)
        self._quantizer = Codec(planner.compression.current).quantizer
        coded = coded_bytes(self._initial, self._quantizer, planner.initial.roles)
        # With no time for the first training, all nodes that can finish it are asked to.
        guess = Cost(float(network.compute_per == "call"), coded, 0, planner.model_bytes)
        self._unit = Network(compute_per=network.compute_per)  # its times are the costs' amounts
        self._costs = Costs(plan.num_nodes, guess)
        self._warm_up = WarmUp()
        self._segments = Segments(planner, plan.num_rounds, network)
        self._ahead: AppTimeline | None = None
        self._behind: AppTimeline | None = None
        self._behind_first = 0
        self._played: dict[int, Played] = {}
        self._ahead_s = [0.0]  # the time of each round on the timeline ahead
        self._given: tuple[Collection[int], bool] = ((), by_round)
        self._trained = 0
        self._warned: set[str] = set()
        self._is_finished = False

    def live(self, plan: Plan, first: int, nodes: Collection[int]) -> Collection[int]:
        """Return those of the ``nodes`` that are in the plan of round ``first``."""
        if self._given != (nodes, self.by_round):  # as in a deployment, a new segment begins
            self._given = set(nodes), self.by_round
            self._plan = plan.with_live(first, nodes)
            self._restart(first)
        return self._play(first).step.plan.live_in(first) or nodes

    def start_round(self, round: int) -> Collection[int]:
        """Return the nodes that train in a round, and note the models that they do without."""
        active = enumerate(self._play(round).step.active)
        readers = {slot: node for slot, node in active if node != VACANT}
        self._enter(readers)
        if not readers:
            text = (
                "Nobody trains in round %d: its nodes are all offline. Such rounds count, and each "
                "takes peer_timeout. If the network has server_bytes_per_s, a run waits for nodes "
                "instead, unless they never stay online for a whole round."
            )
            warn_once(self._warned, "offline", text, round)
        return set(readers.values())

    def add_round(
        self, plan: Plan, round: int, reports: Mapping[int, Reported], replies: Iterable[Message]
    ) -> None:
        """Learn the costs of a round from its replies, and play the exchange after it."""
        planner, holders = self._planner, plan.active(round)
        slots = {node: slot for slot, node in enumerate(holders)}
        by_node = {planner.roster.node_of(one.metadata.src_node_id): one for one in replies}
        seconds = self._warm_up.discounted(
            {
                node: call_of(by_node[node])._replace(seconds=one.report.call_s)
                for node, one in reports.items()
                if one.report.call_s is not None and self.network.compute_per == "measured"
            }
        )
        found = {
            slots[node]: self._cost(
                round, node, reported.report, by_node[node], seconds.get(node, 0)
            )
            for node, reported in reports.items()
        }
        asked = self._played[round].step.active
        was_right = self._costs.add(round, holders, found)
        self._trained = round
        if round == 1:
            if not was_right:
                self._restart(1).keep_first(plan)
            self.totals.add(self._play(1))
        elif not (was_right or self._behind or self._depends_on_time):
            self._follow_behind()
        before = self._deliveries.trained if self._deliveries else {}
        trained = {
            slot: ModelId(round, slot, node)
            for slot, node in enumerate(self._play(round).step.active)
            if VACANT != node == asked[slot]
        }
        self._catch_up()
        self._check_time(round)
        played = self._end() if self.is_out_of_time else self._play(round + 1)
        self._deliveries = Deliveries(
            plan, played.step, before | trained, before, self._allows_stale
        )
        planner.arrived = self._deliveries.arrived
        planner.is_online = partial(is_online, played.step, self._allows_stale)
        host: Any = planner.runtime.host
        host.pin(planner.training, self._deliveries.old_models())
        self._ahead_s.append(max(self._ahead_s[-1], played.step.mixed_s))
        self._played.pop(round - 1, None)
        if not self._behind:
            self.totals.add(played)

    def measured(self) -> list[Measured]:
        """Return the times of the slowest node at the end of a segment, to choose a codec."""
        round = self._trained
        if round < 2 or (self._segments.exist and round not in self._segments.ends.values()):
            return []
        played, codecs = self._played[round], self._planner.compression
        transfer_s = played.s_per_byte * codecs.sizes.get(codecs.current, 0)
        return [Measured(rounds_s=[played.training_s], links={0: (1, transfer_s)})]

    def finish(self, is_complete: bool = True) -> None:
        """Add the last exchange, and the final model's way to the server if it ``is_complete``."""
        if self._is_finished or not (self._deliveries and self._ahead):
            return
        self._is_finished = True
        if is_complete and self._trained < self._plan.num_rounds and not self._depends_on_time:
            self.totals.withdraw(self._trained)  # should_stop or the user has ended the run
            self._end()
        self._catch_up(to_the_end=True)
        if not is_complete:
            return
        served, holders = (
            self.totals.result.served_slots,
            self._deliveries.plan.active(self._trained),
        )
        self._enter({s: holders[s] for s in served or range(len(holders)) if holders[s] != VACANT})
        serving = [holders[slot] for slot in served]
        way_back = self._ahead.way_back(serving, self._trained, self._planner.mean_bytes)
        by_round = self.totals.by_round
        seconds, between, through = map(add, by_round[-1], way_back)
        self.totals.enter(seconds, between, through)
        by_round[-1] = by_round[-1][0], between, through  # the last row has the run's traffic
        self._advise([*(times[0] for times in by_round[1:-1]), seconds])

    @property
    def states(self) -> DeviceStates | None:
        """The states of the devices, if the run is recorded and has begun."""
        timeline = self._behind or self._ahead
        return timeline.states if timeline else None

    @property
    def _depends_on_time(self) -> bool:
        return self.network.availability is not None or self._allows_stale

    @property
    def _new_timeline(self) -> Callable[..., AppTimeline]:
        planner = self._planner  # its sizes may change with the first training
        return partial(
            AppTimeline,
            initial_bytes=planner.model_bytes,
            whole_bytes=planner.model_bytes if planner.allows_parts else 0,
            timeout_s=planner.settings.peer_timeout,
            max_staleness=planner.settings.max_staleness,
        )

    def _timeline(self, last_round: Callable[[int, float], int], replans: bool) -> AppTimeline:
        timeline = self._new_timeline(
            self.network, self._plan, self._costs, last_round, replans=replans
        )
        if self.is_recorded:
            timeline.states = DeviceStates(self._plan.num_nodes, self.network.online)
        return timeline

    def _advise(self, times: list[float]) -> None:
        """Find out whether the run would be faster with or without overlap."""
        planner, plan = self._planner, replace_fields(self._plan, num_rounds=self._trained)
        if other := overlap_advice.switched(
            plan, planner.settings.changed(), *planner.runtime.places
        ):
            length = ceil(self._trained / len(self._segments.ends))
            new_timeline = partial(
                self._new_timeline,
                costs=self._costs.typical(),
                last_round=lambda first, _: first + length - 1,
            )
            self.advice = replayed_advice(plan, other, times, self.network, new_timeline)

    def _restart(self, first: int) -> AppTimeline:
        """Play the timeline ahead anew from round ``first`` on."""
        if first == 1:
            self._segments = Segments(self._planner, self._plan.num_rounds, self.network)
        self._segments.scheduler.by_round = self.by_round
        earlier = self._ahead
        self._ahead = self._timeline(self._segments.last_round, self._segments.exist)
        self._played = {t: one for t, one in self._played.items() if t < first}
        if earlier and first > 1:
            self._ahead.begin_after(self._played[first - 1].step, earlier)
        return self._ahead

    def _play(self, round: int) -> Played:
        while round not in self._played and self._ahead:
            played = self._ahead.next()
            self._played[played.step.round] = played
        return self._played[round]

    def _ending(self, round: int) -> Played:
        """Return the exchange after a round, if that is the last one."""
        step, ahead = self._play(round).step, self._ahead
        if ahead is None or round == self._plan.num_rounds:
            return self._play(round + 1)
        if not self._allows_stale:
            return ahead.ending(step)
        played = self._play(round + 1)  # slow nodes have skipped the round, so older models count
        return replace_fields(played, step=ahead.collectable(played.step))

    def _end(self) -> Played:
        """Make the latest round the last one, and return the exchange after it."""
        played = self._ending(self._trained)
        self._plan = replace_fields(self._plan, num_rounds=self._trained)
        if not self._depends_on_time:
            self._follow_behind()
        return played

    def _follow_behind(self) -> None:
        def last_round(first: int, _: float) -> int:
            self._behind_first = first
            return self._segments.ends[first]

        self._behind = self._timeline(last_round, replans=False)
        if self._ahead:
            self._ahead.states = None

    def _catch_up(self, to_the_end: bool = False) -> None:
        """Play the timeline behind as far as the costs are known, or else through all rounds."""
        num_rounds = self._plan.num_rounds
        # After the last round, only estimates can tell how a longer run would have gone on.
        known = num_rounds + 2 if to_the_end else self._trained
        while self._behind and len(self.totals.by_round) <= self._trained:
            last = self._segments.ends.get(self._behind_first, 0)
            last = last if last < num_rounds else num_rounds + 1
            if (played := self._behind.next_without_estimates(known, self._plan, last)) is None:
                return
            self.totals.add(played)

    def _check_time(self, round: int) -> None:
        """Find out if the next round fits; raise ``PlanError`` if not even the first one does."""
        if self._max_seconds == inf or self._ahead is None:
            return
        exact = len(self.totals.by_round) - 1
        error_s = self.totals.by_round[exact][0] - self._ahead_s[exact]
        for checked in (1, 2) if round == 1 else (round + 1,):
            if checked > self._plan.num_rounds:
                return
            try:
                step = self._ending(checked).step
            except NoNodesLeft:
                if checked == 1:
                    raise
                self.is_out_of_time = True
                return
            holders = step.plan.active(checked)
            held = (slot for slot, node in enumerate(holders) if node != VACANT)
            served = self._planner.spread(held, partial(is_online, step, self._allows_stale))
            sent = self._planner.compression.sizes[NONE]  # without the arrays that do not travel
            back_s, _, _ = self._ahead.way_back([holders[slot] for slot in served], checked, sent)
            end_s = max(self._ahead_s[-1], step.mixed_s) + error_s + back_s
            self.is_out_of_time = end_s > self._max_seconds
            if self.is_out_of_time and checked == 1:
                raise PlanError(
                    f"max_seconds is {self._max_seconds!r}, but the first round takes {end_s:.4g} "
                    f"simulated seconds, {back_s:.4g} of them to collect the final model; allowed "
                    "is that time or more."
                )

    def _cost(self, round: int, node: int, report: Report, reply: Message, call_s: float) -> Cost:
        """Return the cost of the training that a node reports."""
        planner, amount = self._planner, 0.0
        if report.call_s is not None:
            metrics = reply.content.metric_records.get("metrics", MetricRecord())
            # A training that has failed reports no examples.
            examples = metrics.get(planner.settings.weighted_by_key, nan) if report.rounds else 0
            amount = self._unit.training_seconds(np.array([node]), round, examples, call_s).item()
        model_bytes, slot_bytes = report.published
        # With one round per message, clients never send differences. In a deployment they do.
        may_differ = planner.compression.feeds_back and round % WHOLE_EVERY
        if may_differ and round not in self._segments.ends.values():
            omitted = set(report.omitted)
            sent = {name: one for name, one in self._initial.items() if name not in omitted}
            coded = coded_bytes(sent, self._quantizer, planner.initial.roles)
            model_bytes = model_bytes * coded // max(1, num_bytes(sent))
        return Cost(amount, model_bytes, slot_bytes, planner.compression.sizes[NONE])

    def _enter(self, readers: Mapping[int, int]) -> None:
        if self._deliveries:
            is_weighted = self._planner.settings.weighting == EXAMPLES
            self._deliveries.enter(self.totals.result, readers, is_weighted)


def _check_density(plan: Plan) -> None:
    """Raise ``PlanError`` if the clock would take too long for the transfers of a round."""
    left = MAX_NEIGHBOURS * plan.num_slots
    for slot in range(plan.num_slots if plan.num_slots > MAX_NEIGHBOURS else 0):
        left -= (count := len(plan.row(slot, 1)))
        if left < 0:
            raise PlanError(
                f"in the topology {plan.topology.spec!r}, a node mixes {count:,} models; with a "
                f"network, allowed are {MAX_NEIGHBOURS} on average, since each transfer is "
                "simulated. Use a sparse topology such as 'base-graph:3', or fewer active nodes."
            )
