"""The runtimes of simulations, in which one peer serves the models of all nodes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from ...server_free.flower_internals import from_record
from ...server_free.messages import Measured
from ...server_free.peers.client.connect import describe
from ...server_free.plans import Plan
from ...server_free.simulation.baselines.call_stack import find_poller, is_configuring_evaluation
from ...server_free.simulation.baselines.patches import replaced_sleep, replaced_wait_for
from ...server_free.simulation.network.networks import Network
from ..nodes.messenger import Answers
from ..nodes.roster import Roster
from ..planning.codec_choice import CodecChoice
from ..results import TrafficTotal
from ..run.order import EvaluationOrder, Order, SegmentOrder, UserRecords
from ..run.outcome import Outcome
from ..run.spec import RunSpec
from ..run.state import RunState
from .ordered_time import OrderClock
from .runtime import START_S, PeerSetup, Runtime, Send
from .simulated_time import ClockOptions, RunClock

if TYPE_CHECKING:
    from ...server_free.peers.in_process_peer import InProcessPeer
    from ...server_free.peers.server.peer_process import PeerProcess

_SEQUENTIAL_START_S = 2.0
"""Seconds that a client may take to start if earlier ones ended before its message was sent."""

_CLOCK_START_S = 0.01
"""The same with a simulated network, whose offline nodes must not cost real time."""


class SharedPeer(Runtime):
    """A simulation in real time."""

    def __init__(self, kind: str, sequential: bool, host: InProcessPeer | PeerProcess) -> None:
        self.kind = kind
        self.sequential = sequential
        self._host = host
        self._failed_writes = 0

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Register the run with the peer, and give it the initial model."""
        self._open(spec)
        return Outcome()

    def begin_again(self, spec: RunSpec) -> None:
        """Do the same for the new training."""
        self._open(spec)

    def peer_setup(self, spec: RunSpec) -> PeerSetup:
        """Return the peer's addresses. Whole models are in memory already, so none is cut up."""
        return PeerSetup(
            addresses=(self._host.address,),
            start_s=self._start_s(spec),
            local=self._host.local_address,
            measures=spec.settings.rehearsal,
        )

    def has_stored_models(self, timeout_s: float) -> bool:
        """Return whether the peer has written all models. It ends with the run, unlike a site's."""
        before = self._failed_writes
        self._failed_writes = describe(self._host.local_address, timeout_s=timeout_s).failed_writes
        return self._failed_writes <= before

    def _open(self, spec: RunSpec) -> None:
        self._host.open(spec.training, spec.key, spec.resumed, spec.run_no)
        self._host.put_initial(spec.training, from_record(spec.initial.shared))

    def _start_s(self, spec: RunSpec) -> float:
        return max(_SEQUENTIAL_START_S if self.sequential else START_S, spec.settings.peer_timeout)


class SimulatedNetwork(SharedPeer):
    """A simulation whose times, traffic and offline nodes are those of a :class:`.RunClock`.

    The clock decides on each round anew, so clients get one round at a time.
    """

    _clock: RunClock

    def __init__(self, kind: str, host: Any, network: Network, options: ClockOptions) -> None:
        super().__init__(kind, True, host)
        self.network: Network = network
        self._pin = host.pin
        self._options = options

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Also start the clock."""
        super().begin(spec, plan)
        self._clock = RunClock(self.network, spec, plan, self.places, self._options)
        return self._clock.totals.take()

    def begin_again(self, spec: RunSpec) -> None:
        """Also tell the clock, since the model has another size now."""
        super().begin_again(spec)
        self._clock.begin_again(spec)

    def online(self, plan: Plan, first: int, nodes: set[int]) -> Collection[int]:
        """Return the nodes that were online when the simulated ServerApp last asked."""
        return self._clock.live(plan, first, nodes)

    def working(self, first: int, active: set[int]) -> Collection[int]:
        """Return the nodes that stay online long enough to train."""
        return self._clock.readers(first).values()

    def is_online(self, slot: int) -> bool:
        """Return whether the slot's node is online in the exchange after the last round."""
        deliveries = self._clock.deliveries
        return deliveries is None or deliveries.is_online(slot)

    def request_fields(
        self, spec: RunSpec, plan: Plan, order: Order, nodes: Sequence[int], started: set[int]
    ) -> dict[int, dict[str, Any]]:
        """Return for each node which models have arrived for the slot that it mixes."""
        deliveries = self._clock.deliveries
        if deliveries is None:
            return {}
        if isinstance(order, EvaluationOrder) or not order.has_rounds:
            slots: dict[int, int | None] = {node: order.tasks[node].slot for node in nodes}
        else:
            slots = {node: plan.slot(node, order.first) for node in nodes}
        return {
            node: {"arrived": deliveries.arrived(slot)}
            for node, slot in slots.items()
            if slot is not None and slot >= 0
        }

    def start_segment(self, order: SegmentOrder) -> Outcome:
        """Return the models that the nodes of this round do without."""
        return self._clock.start_round(order.first)

    def add_answers(self, answers: Answers, before: TrafficTotal) -> TrafficTotal:
        """Return the traffic as it was: only what the clock has moved counts."""
        return before

    def end_segment(self, plan: Plan, answers: Answers, codecs: CodecChoice) -> Outcome:
        """Play the exchange after the round, and keep the older models that it may read."""
        deliveries = self._clock.add_round(plan, answers, codecs.sizes)
        self._pin(self._clock.spec.training, deliveries.old_models())
        return self._clock.totals.take()

    def measured(self, answers: Answers, codecs: CodecChoice) -> list[Measured]:
        """Return the simulated times of the slowest node."""
        return self._clock.measured(codecs.sizes.get(codecs.current, 0))

    def is_out_of_time(self) -> bool:
        """Return whether the next round would end after ``max_seconds``."""
        return self._clock.is_out_of_time

    def has_no_arrivals(self) -> bool:
        """Return whether no model has arrived."""
        return not self._clock.totals.has_arrivals

    def finish(self, state: RunState, is_complete: bool) -> Outcome:
        """Add the last exchange, and the final model's way to the server if it ``is_complete``."""
        return self._clock.finish(state, is_complete)

    def _start_s(self, spec: RunSpec) -> float:
        return _CLOCK_START_S


class OrderedNetwork(SharedPeer):
    """A simulation on an :class:`.OrderClock`, in which a project's strategy orders each step.

    That strategy sees the nodes as it would with a server on the same network.
    """

    _clock: OrderClock

    def __init__(
        self, kind: str, host: Any, network: Network, options: ClockOptions, roster: Roster
    ) -> None:
        super().__init__(kind, True, host)
        self.network: Network = network
        self._options = options
        self._roster = roster
        self._sleep_patch = ExitStack()
        self._has_slept = self._is_finished = False

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Also start the clock."""
        super().begin(spec, plan)
        self._clock = OrderClock(self.network, spec, self._roster, self._options)
        return self._clock.take()

    def begin_again(self, spec: RunSpec) -> None:
        """Also tell the clock, since the model has another size now."""
        super().begin_again(spec)
        self._clock.begin_again(spec)

    def offered(self, node_ids: list[int]) -> list[int]:
        """Return the nodes that are online, at least one. An evaluation may use all."""
        if self.network.availability is None or is_configuring_evaluation():
            return node_ids
        clock = self._clock.clock
        clock.await_nodes(1)
        online = clock.online(clock.now)
        count = int(online.sum())
        self._sleep_patch.close()
        poller = find_poller() if count < clock.num_nodes else None
        if poller:
            self._sleep_patch.enter_context(replaced_sleep(poller, partial(self._sleep, count)))
        return [id for id in node_ids if online[self._roster.node_of(id)]]

    def waiting_in(self, manager: Any) -> AbstractContextManager[object]:
        """Return the block in which the manager waits on the clock."""

        def wait_for(num_clients: int, timeout: float = inf) -> bool:
            if len(manager.all()) < num_clients:
                self._clock.clock.await_nodes(num_clients)
            return len(manager.all()) >= num_clients  # all() also registers those that have come

        return replaced_wait_for(manager, wait_for)

    def carry_out(self, plan: Plan, order: Order, records: UserRecords, send: Send) -> Answers:
        """Return the answers that arrive on the clock."""
        self._sleep_patch.close()
        self._has_slept = False
        return self._clock.carry_out(plan, order, records, send)

    def add_answers(self, answers: Answers, before: TrafficTotal) -> TrafficTotal:
        """Return the traffic as it was: only what the clock has moved counts."""
        return before

    def end_segment(self, plan: Plan, answers: Answers, codecs: CodecChoice) -> Outcome:
        """Return the time and the traffic so far."""
        return self._clock.take()

    def measured(self, answers: Answers, codecs: CodecChoice) -> list[Measured]:
        """Return the simulated times of the slowest node."""
        return self._clock.measured()

    def is_out_of_time(self) -> bool:
        """Return whether the next round would end after ``max_seconds``."""
        return self._clock.is_out_of_time()

    def finish(self, state: RunState, is_complete: bool) -> Outcome:
        """Return the totals, which have the final model's way to the server."""
        self._sleep_patch.close()
        if self._is_finished:
            return self._clock.take()
        self._is_finished = True
        return self._clock.finish(state.last)

    def _sleep(self, num_online: int, seconds: float) -> None:
        """Let time pass for a strategy that polls. If it sleeps again, it needs more nodes."""
        self._sleep_patch.close()
        clock = self._clock.clock
        if self._has_slept:
            clock.await_nodes(num_online + 1)
        else:
            self._has_slept = True
            clock.run_until(clock.now + seconds)

    def _start_s(self, spec: RunSpec) -> float:
        return _CLOCK_START_S
