"""The runtimes for simulations on a simulated network, with its times, traffic and outages.

The clients really train, and a clock computes how long that would take. :class:`PlannedNetwork`
serves runs that follow a plan, and :class:`OrderedNetwork` server-directed runs (``serverless``).
"""

from __future__ import annotations

from collections.abc import Sequence
from logging import WARNING
from typing import Any

from msgspec.structs import replace

from flwr_gossip.addons.secure.server.masked_run import lost_sum
from flwr_gossip.addons.secure.server.unmasked_sums import unmasked_sums
from flwr_gossip.server_free.messages import Arrived
from flwr_gossip.server_free.plans import Plan, holders
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.support.logs import format_list, log, sanitize
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.runtimes.runtime import Runtime, Send
from flwr_gossip.strategies.runtimes.shared_peer import SharedPeer
from flwr_gossip.strategies.values.order import EvaluationOrder, Order, SegmentOrder, UserRecords
from flwr_gossip.strategies.values.outcome import Outcome
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .order_clock import OrderClock
from .run_clock import ClockOptions, RunClock

_CLOCK_START_S = 0.01
"""The wait for a client that has not started; offline nodes must not cost real time."""


def on_network(
    roster: Roster, network: Network, options: ClockOptions, kind: str, host: Any
) -> Runtime:
    """Return the runtime of this ``kind`` whose nodes share the peer ``host``."""
    _warn_of_order(roster, network)
    runtime = OrderedNetwork if options.orders_models else PlannedNetwork
    return runtime(kind, host, network, options, roster)


def _warn_of_order(roster: Roster, network: Network) -> None:
    """Warn if named nodes may get other rows of the network than the user expects."""
    names = [member.join_reply.name for member in roster.members]
    ids = [member.node_id for member in roster.members]
    has_matrix = getattr(network.latency_s, "ndim", 0) == 2
    if all(names) and (has_matrix or ids != sorted(ids)):
        text = (
            "The nodes get the simulated network's devices in alphabetical order: %s. Names in a "
            "file do not count, and a strategy with a server goes by partition-id. Choose "
            "peer-names that sort like both, such as site-02."
        )
        log(WARNING, text, format_list([sanitize(name) for name in names]))


class SimulatedNetwork(SharedPeer):
    """A simulation that takes its times, traffic and offline nodes from a simulated clock."""

    time: RunClock | OrderClock

    def __init__(
        self, kind: str, host: Any, network: Network, options: ClockOptions, roster: Roster
    ) -> None:
        super().__init__(kind, True, host, options.policy, unmasked_sums)
        self.network = described(network)
        self._network = network
        self._options = options
        self._roster = roster
        self._pin = host.pin

    def begin_again(self, spec: RunSpec) -> None:
        """Register the restarted run, and notify the clock of the model's new size."""
        super().begin_again(spec)
        self.time.begin_again(spec)

    def add_answers(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the masked sums that are lost; the clock counts the traffic."""
        rounds = sorted(set(self.time.lost.values()) - state.result.secure_sums.keys())
        reason = "too many devices have gone offline during it"
        return [lost_sum(state, t, holders(state.plan, t), reason) for t in rounds]

    def _start_s(self, spec: RunSpec) -> float:
        return _CLOCK_START_S


class PlannedNetwork(SimulatedNetwork):
    """A simulation on a :class:`.RunClock`, which decides round by round who trains.

    The clients therefore get one round at a time.
    """

    time: RunClock

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Register the run with the peer, and start the clock."""
        super().begin(spec, plan)
        self.time = RunClock(self._network, spec, plan, self._options, self._pin)
        return self.time.totals.take()

    def request_fields(
        self, spec: RunSpec, plan: Plan, order: Order, nodes: Sequence[int], started: set[int]
    ) -> dict[int, dict[str, Any]]:
        """Return for each node which models have arrived for the slot that it mixes."""
        deliveries = self.time.deliveries
        if deliveries is None:
            return {}
        if isinstance(order, EvaluationOrder) or not order.has_rounds:
            slots: dict[int, int | None] = {node: order.tasks[node].slot for node in nodes}
        else:
            slots = {node: plan.slot(node, order.first) for node in nodes}
        arrivals = {n: deliveries.arrived(s) for n, s in slots.items() if s is not None and s >= 0}
        for round in self.time.lost:
            complete = Arrived(round, {}, {}, None)
            arrivals = {n: replace(arrivals.get(n) or complete, is_lost=True) for n in nodes}
        if self._sums:  # a node without a slot may be asked for the mean
            arrivals = {node: self._sums.delivered(arrivals.get(node)) for node in nodes}
        return {node: {"arrived": arrived} for node, arrived in arrivals.items()}

    def start_segment(self, order: SegmentOrder) -> Outcome:
        """Return the models that are missing or stale for this round's nodes."""
        return self.time.start_round(order.first)

    def timings(self, answers: Answers) -> dict[int, tuple[float | None, float | None]]:
        """Return node -> its simulated training time and upload rate."""
        return self.time.timings(answers.last)


class OrderedNetwork(SimulatedNetwork):
    """A simulation on an :class:`.OrderClock`, in which a user's strategy directs each step."""

    time: OrderClock

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Register the run with the peer, and start the clock."""
        super().begin(spec, plan)
        self.time = OrderClock(self._network, spec, self._roster, self._options)
        return self.time.take()

    def request_fields(
        self, spec: RunSpec, plan: Plan, order: Order, nodes: Sequence[int], started: set[int]
    ) -> dict[int, dict[str, Any]]:
        """Return request fields that say what has become of the masked sum of the order's mean."""
        if order.model and (round := self.time.lost.get(order.model.model.number)):
            return {node: {"arrived": Arrived(round, {}, {}, None, is_lost=True)} for node in nodes}
        return super().request_fields(spec, plan, order, nodes, started)

    def carry_out(self, plan: Plan, order: Order, records: UserRecords, send: Send) -> Answers:
        """Return the answers that arrive in simulated time."""
        return self._pooled(plan, order, self.time.carry_out(plan, order, records, send))
