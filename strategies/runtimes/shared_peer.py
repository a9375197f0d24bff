"""The ServerApp's runtime for simulations, in which one peer serves the models of all nodes.

It reports the traffic that a deployment would have. Clients that run sequentially cannot take part
in secure aggregation together, so their sums are computed without masks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from logging import INFO
from typing import TYPE_CHECKING, Any, Protocol

from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import Arrived
from flwr_gossip.server_free.peers.client.connect import describe
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from flwr_gossip.strategies.values.order import Order, Policy, SegmentOrder, UserRecords
from flwr_gossip.strategies.values.outcome import Outcome
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .deployed_traffic import DeployedTraffic, MaskedBytes
from .runtime import START_S, PeerSetup, Runtime, Send, TransferredBytes

if TYPE_CHECKING:
    from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
    from flwr_gossip.server_free.peers.server.peer_process import PeerProcess

_SEQUENTIAL_START_S = 2.0
"""Seconds that a client may take to start if earlier ones ended before its message was sent."""

_WITHOUT_MASKS = (
    "The clients of this simulation run in turn, so its secure sums have no masks. The numbers are "
    "those of a deployment."
)


class SumsInTurn(Protocol):
    """Computes the secure sums of clients that cannot wait for each other."""

    @property
    def sizes(self) -> MaskedBytes:
        """The sizes of the sums' messages."""

    @property
    def arrived(self) -> Arrived | None:
        """The models that the latest sum has left out."""

    def pooled(self, answers: Answers, absent: Collection[int] = ()) -> Answers:
        """Return the answers with each node's metrics replaced by its group's."""

    def delivered(self, simulated: Arrived | None) -> Arrived | None:
        """Return ``arrived`` for a reader, given what a simulated network delivers to it."""


SumsOf = Callable[[RunSpec], SumsInTurn | None]


class SharedPeer(Runtime):
    """A simulation in real time; ``host`` is the shared peer."""

    def __init__(
        self,
        kind: str,
        sequential: bool,
        host: InProcessPeer | PeerProcess,
        policy: Policy,
        sums_of: SumsOf,
    ) -> None:
        self.kind = kind
        self.sequential = sequential
        self._host = host
        self._policy = policy
        self._failed_writes = 0
        self._sums_of = sums_of
        self._sums: SumsInTurn | None = None

    def begin(self, spec: RunSpec, plan: Plan) -> Outcome:
        """Register the run with the peer, and give it the initial model."""
        self._open(spec)
        scheduler = SegmentScheduler.of(spec, plan)
        self._traffic = self._new_traffic(spec, scheduler)
        if self._sums:
            log(INFO, _WITHOUT_MASKS)
        return []

    def begin_again(self, spec: RunSpec) -> None:
        """Register the restarted run with the peer, and reset the traffic estimate."""
        self._open(spec)
        self._traffic = self._new_traffic(spec, self._traffic.scheduler)

    def carry_out(self, plan: Plan, order: Order, records: UserRecords, send: Send) -> Answers:
        """Send an order, and compute any secure sum that the clients leave to the ServerApp."""
        return self._pooled(plan, order, send(order, records))

    def request_fields(
        self, spec: RunSpec, plan: Plan, order: Order, nodes: Sequence[int], started: set[int]
    ) -> dict[int, dict[str, Any]]:
        """Return request fields that name the models left out of the latest secure sum."""
        arrived = self._sums and self._sums.arrived
        return {node: {"arrived": arrived} for node in nodes} if arrived else {}

    def peer_setup(self, spec: RunSpec) -> PeerSetup:
        """Return the peer's addresses. Models are in memory already, so none is split up."""
        return PeerSetup(
            addresses=(self._host.address,),
            start_s=self._start_s(spec),
            local=self._host.local_address,
        )

    def has_stored_models(self, timeout_s: float) -> bool:
        """Return whether the peer has written all models to disk since the last call.

        Unlike a site's peer, it ends with the run, so a resumed run finds only its files.
        """
        previous = self._failed_writes
        self._failed_writes = describe(self._host.local_address, timeout_s=timeout_s).failed_writes
        return self._failed_writes <= previous

    def _new_traffic(self, spec: RunSpec, scheduler: SegmentScheduler) -> DeployedTraffic:
        sums = self._sums_of(spec) if spec.is_masked else None
        sizes = sums.sizes if sums else None
        return DeployedTraffic(spec, self._policy, scheduler, self.sequential, sizes)

    def _transferred(self, state: RunState, order: Order, answers: Answers) -> TransferredBytes:
        simulated = super()._transferred(state, order, answers)
        return self._traffic.transferred_bytes(state, order, answers, simulated)

    def _pooled(self, plan: Plan, order: Order, answers: Answers) -> Answers:
        if self._sums is None or answers.new_form:
            return answers
        if isinstance(order, SegmentOrder) and order.has_rounds:
            return self._sums.pooled(answers, absent=self.time.sum_securely(plan, answers))
        summing = [node for node, answer in answers.reports.items() if answer.report.secure_sums]
        self.time.sum_evaluation(sorted(summing), answers.last)
        return self._sums.pooled(answers)

    def _open(self, spec: RunSpec) -> None:
        self._host.open(spec.training, spec.key, spec.rewound, spec.run_no)
        self._host.put_initial(spec.training, from_record(spec.initial.shared))
        if spec.settings.secure and self.sequential:
            self._sums = self._sums_of(spec)

    def _start_s(self, spec: RunSpec) -> float:
        return max(_SEQUENTIAL_START_S if self.sequential else START_S, spec.settings.peer_timeout)
