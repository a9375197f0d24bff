"""Times a server-directed run (``serverless``) on a simulated network, order by order.

The clients run immediately, and their replies count only if they arrive in simulated time, as with
a server. One simulated node computes each mean and hands it to all. The clock separately tracks
where a deployment would have each model, and simulates a transfer only when a training or the
ServerApp needs the model. Its cost model:

- Joining, and each lease, costs one Flower message (``message_s``).
- An order and its report cost the latency and their records. Evaluations and queries cost nothing.
- A mean costs one exchange among the nodes that trained: a tree all-reduce, unless they are few and
  the model is small. Other nodes that train the mean fetch it from them, and each forwards it to
  two more. They fetch as much as the simulated clients did: with a server optimizer's state and the
  travelling records, and without frozen arrays.
- Under masks, a masked sum replaces that exchange, in an order of its own. With ``secure``,
  it follows the training at once, and an evaluation costs its sum.
- Reading a mean at the server (``collect``) costs one transfer; the final model is always read. A
  masked mean that is read in every round goes there in parts, while its members exchange them.
- A model that the strategy has changed goes from the server to two nodes (``upload``), which pass
  it on.
- A lost transfer of a model is repeated after ``peer_timeout``. A node that stays offline for so
  long is given up. If it has reported, it is left out of the mean, and listed in
  ``result.missing_models``.
- With ``wait_for``, a late node's update is fetched from that node in each round that uses it.
  So is its model, if late nodes have much of the weight. The run ends without waiting for its last
  training, which a deployment does.
- If all nodes that have a model are offline, the run waits for one, with a warning, unless the
  server has that model too. The server fetches it before the strategy waits for more nodes, unless
  it is the mean of a single reply.
- The time of a round in the report includes its mean, and the upload if user code reads it.

With a sparse topology, ``robust``, ``overlap`` or another option that mixes by a rule,
``serverless`` follows a plan. A seed then draws the nodes, and the log says so. Reading the mean is
charged only for ``evaluate_fn`` and the old API's ``evaluate`` in such a run.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from math import inf

import numpy as np
from flwr.app import Message, MetricRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.secure.server.unmasked_sums import sum_sizes
from flwr_gossip.addons.secure.sizes import ONLY_ZEROS, MaskedMean, SumSizes
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.broadcast import MIN_NODES, num_parts
from flwr_gossip.server_free.arrays.mean_steps import SERVER
from flwr_gossip.server_free.compression.codec import NONE
from flwr_gossip.server_free.errors import NoNodesLeft, NoRoundFits
from flwr_gossip.server_free.flower_internals import content_bytes, unavailable
from flwr_gossip.server_free.messages import OTHER_MODELS, MissingModel
from flwr_gossip.server_free.messages.reports import Measured
from flwr_gossip.server_free.plans import Plan, has_repeats
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.sections.model_orders import (
    INITIAL_NUMBER,
    MOST_HOLDERS,
    ModelAtNodes,
)
from flwr_gossip.server_free.simulation.network import transfer_clock
from flwr_gossip.server_free.simulation.network.app_timeline import broadcast_s
from flwr_gossip.server_free.simulation.network.description import add_work
from flwr_gossip.server_free.simulation.network.exact_mean import MeanEnd, cost_alone
from flwr_gossip.server_free.simulation.network.jobs import Job, Transfer
from flwr_gossip.server_free.simulation.network.known_speeds import KnownSpeeds
from flwr_gossip.server_free.simulation.network.lease_times import LeaseTimes
from flwr_gossip.server_free.simulation.network.networks import Network, cutting_on
from flwr_gossip.server_free.simulation.network.server_clock import (
    OFFLINE,
    warn_of_absent_model,
    warn_of_waiting,
)
from flwr_gossip.server_free.simulation.network.transfer_clock import (
    MeanWork,
    TrainingEnd,
    TrainingOrder,
    TransferClock,
    Turn,
)
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.planning.codec_choice import CodecChoice
from flwr_gossip.strategies.planning.initial_model import is_passed_on, passing_limit_s
from flwr_gossip.strategies.results import TrafficTotal
from flwr_gossip.strategies.runtimes.runtime import Send
from flwr_gossip.strategies.values.order import Order, SegmentOrder, UserRecords
from flwr_gossip.strategies.values.outcome import (
    ClockChange,
    CostChange,
    MixingChange,
    Outcome,
    SimulatedRound,
)
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .late_answers import LateAnswers
from .node_offers import NodeOffers
from .round_costs import RoundCosts
from .run_clock import ClockOptions, lease_times

_THIS_MEAN, _NEXT_MEAN = -1, -2
"""Model numbers for the hypothetical means of a look-ahead."""

_REAL_TIMEOUT_S = 12 * 3600.0
"""The strategy's timeout counts simulated seconds, so it must not end a real wait."""


@dataclass
class Whereabouts:
    """The state of a simulated deployment: which nodes have which model, and its leases.

    Models are known by their number. Here a model's ``holders`` are the nodes that store it.
    """

    clock: TransferClock
    leases: LeaseTimes
    speeds: KnownSpeeds
    holders: dict[int, frozenset[int]] = field(default_factory=dict)
    at_server: set[int] = field(default_factory=set)
    started: set[int] = field(default_factory=set)
    """The nodes that have the initial model."""
    averaging: frozenset[int] = frozenset()
    """The nodes that have just averaged. A deployment gives them their next task in that order."""

    def fork(self) -> Whereabouts:
        """Return a copy with its own clock, to look ahead without changing this state."""
        old = self.clock
        clock = TransferClock(old.network, old.num_nodes, lambda _: None, old.nodes.timeout_s)
        clock.now = old.now
        copies = dict(self.holders), set(self.at_server), set(self.started)
        return Whereabouts(clock, self.leases, self.speeds.copy(), *copies, self.averaging)

    def average(self, number: int, mean: MeanWork, round: int) -> MeanEnd:
        """Simulate the averaging of model ``number``."""
        self._report_averaging(round)
        averaged, is_at_server = transfer_clock.average(self.clock, mean, self.speeds, round)
        self.holders[number] = self.averaging = averaged.holders
        if is_at_server:
            self.at_server.add(number)
            self.averaging = frozenset()
        elif mean.masked:  # no other work shares its order
            self._report_averaging(round)
        return averaged

    def collect(self, number: int, size: int, round: int) -> None:
        """Simulate a model's upload to the server, unless the server has it."""
        if number == INITIAL_NUMBER or number in self.at_server:
            return
        holders = self.holders[number]
        # Unless its holders have just averaged it, asking for the model takes another order.
        if self.averaging != holders:
            self._report_averaging(round)
            transfer_clock.signal(self.clock, sorted(holders)[:1], round)
        self.averaging = frozenset()
        transfer_clock.collect(self.clock, holders, size, round)
        self.at_server.add(number)

    def renew(self, round: int) -> None:
        """Charge a Flower message if the leases must be renewed before ``round``."""
        clock = self.clock
        if self.leases.is_due(round, clock.now):
            clock.run_until(clock.now + clock.network.message_s)
            self.leases = self.leases.renewed(round, clock.now)

    def pass_initial(self, nodes: list[int], size: int, round: int, limit_s: float) -> bool:
        """Simulate the initial model's broadcast; return False if it exceeds ``limit_s``."""
        clock = self.clock
        seconds = broadcast_s(clock.network, nodes, size, round)
        clock.run_until(clock.now + min(seconds, limit_s))
        if seconds > limit_s:
            return False
        self.started.update(nodes)
        self.speeds.add(clock.network, nodes, size // num_parts(len(nodes)))
        return True

    def train(
        self,
        number: int,
        turns: Mapping[int, Turn],
        size: int,
        fetched: int,
        round: int,
        simulate: Callable[[TrainingOrder], TrainingEnd],
    ) -> TrainingEnd:
        """Simulate the training of model ``number``, which has ``size`` bytes.

        A node that gets the model from another node fetches ``fetched`` bytes.
        """
        is_briefed = self.averaging == turns.keys()
        if not is_briefed:
            self._report_averaging(round)
        self.averaging = frozenset()
        holders = self._sources(number, turns, size, round)
        newcomers = {n: turn for n, turn in turns.items() if n not in self.started}
        newcomers = {n: t._replace(order_bytes=t.order_bytes + size) for n, t in newcomers.items()}
        speeds = self.speeds.latest()
        training = TrainingOrder(
            self.clock, round, {**turns, **newcomers}, holders, fetched, speeds, is_briefed
        )
        trained = simulate(training)
        self.started |= trained.started
        if holders:
            self.holders[number] = trained.replica_nodes or frozenset(holders)
        return trained

    def unless_stranded(self, number: int, nodes: Iterable[int], end: TrainingEnd) -> TrainingEnd:
        """Mark the nodes that have reported as failed, if all of them are offline by now.

        Nobody could average their models, so the strategy should continue from the starting model.
        This applies only if the server or an online node still has that model.
        """
        online = self.clock.online(self.clock.now)
        reported = [node for node in nodes if node not in end.failures and node not in end.late]
        if online[reported].any():
            return end
        is_kept = online[list(self.holders.get(number, ()))].any()
        if not (number == INITIAL_NUMBER or number in self.at_server or is_kept):
            return end
        return end._replace(failures=end.failures | dict.fromkeys(reported, OFFLINE))

    def _sources(self, number: int, nodes: Collection[int], size: int, round: int) -> list[int]:
        """Return the holders of a model, once some are online; none for the initial model."""
        if number == INITIAL_NUMBER:
            return []
        clock = self.clock
        holders = sorted(self.holders.get(number, ()))
        if number in self.at_server and not clock.online(clock.now)[holders].any():
            return transfer_clock.upload(clock, nodes, size, round)
        online = clock.await_any(holders, f"the model for round {round}")
        # A reader tries up to MOST_HOLDERS holders. If fewer than that are offline, it still
        # reaches an online one, so the offline ones stay listed and cost their failed attempts.
        return holders if len(online) + MOST_HOLDERS > len(holders) else online

    def _report_averaging(self, round: int) -> None:
        transfer_clock.signal(self.clock, self.averaging, round)
        self.averaging = frozenset()


class TrafficCounter:
    """Counts a clock's transfers, and records the devices' activity in ``states``."""

    def __init__(self, states: DeviceStates | None) -> None:
        self.states = states
        self._between = self._through = 0
        self._sent: Counter[int] = Counter()
        self._received: Counter[int] = Counter()
        self._trained_s = defaultdict[int, float](float)

    def add(self, ended: Transfer | Job) -> None:
        """Count a transfer or a training that has ended."""
        if self.states:
            add_work(self.states, [ended])
        if isinstance(ended, Job):
            self._trained_s[ended.node.node] += ended.total_s if ended.trained else 0.0
            return
        if SERVER in (ended.sender.node, ended.receiver.node):
            self._through += ended.sent
        elif ended.sent:
            self._between += ended.sent
            self._sent[ended.sender.node] += ended.sent
            self._received[ended.receiver.node] += 0 if ended.reason else ended.sent

    def add_bytes(self, between: int, through: int = 0) -> None:
        """Count the bytes of transfers that are not simulated individually."""
        self._between += between
        self._through += through

    def totals(self, is_relayed: bool) -> TrafficTotal:
        """Return the traffic so far."""
        return TrafficTotal(self._between, self._through, self._between * is_relayed)

    def close_round(self, seconds: float) -> SimulatedRound:
        """Return the totals so far, with the nodes' bytes since the last call."""
        row = SimulatedRound(
            seconds, self._between, self._through, self._received, self._sent, self._trained_s
        )
        self._sent, self._received, self._trained_s = Counter(), Counter(), defaultdict(float)
        return row


@dataclass(slots=True)
class _Round:
    """The trainings of a round: each node's turn, and slot -> the bytes of its reported model."""

    number: int = 0
    turns: dict[int, Turn] = field(default_factory=dict)
    sizes: dict[int, int] = field(default_factory=dict)
    is_shared: bool = False
    """True once its nodes have averaged together, which they can do only once."""
    timeout_s: float = inf
    secure: MaskedMean | None = None
    summed: MeanEnd | None = None


class OrderClock(NodeOffers):
    """The clock of one server-directed run.

    The strategy sees the nodes as it would with a server on the same network.
    """

    def __init__(
        self, network: Network, spec: RunSpec, roster: Roster, options: ClockOptions
    ) -> None:
        num_nodes = len(roster.members)
        self.spec = spec
        self._network = network
        self._max_seconds = options.max_seconds or inf
        states = DeviceStates(num_nodes, network.online) if options.is_recorded else None
        self._traffic = TrafficCounter(states)
        timeout_s = spec.settings.peer_timeout
        self.clock = TransferClock(network, num_nodes, self._traffic.add, timeout_s)
        self.clock.run_until(network.message_s)  # the message that asks the nodes who they are
        super().__init__(self.clock, roster)
        self._where = Whereabouts(self.clock, lease_times(spec), KnownSpeeds())
        self._costs = RoundCosts(network, spec)
        self._late = LateAnswers()
        self._round = _Round()
        self._plan: Plan | None = None
        self._missing_slots: dict[int, set[int]] = {}  # model -> the slots that its mean lacks
        self.lost: dict[int, int] = {}  # a mean whose masked sum is lost -> its round
        self._rows = {0: SimulatedRound(0.0, 0, 0)}
        self._closed = 0
        self._missing: list[MissingModel] = []
        self._transfer_s = 0.0
        self._repeated_s = 0.0
        self._sent_bytes = spec.model_bytes  # of the arrays that travel, without a codec
        self._fetched_bytes = spec.model_bytes  # of the latest model, with all that goes with it
        self._latest = INITIAL_NUMBER  # the model that was trained or averaged last
        self._as_change = False  # True if the latest read of a model allowed a compressed delta
        self._is_finished = False

    def begin_again(self, spec: RunSpec) -> None:
        """Adopt the spec of a run that has restarted with other arrays or shapes."""
        self.spec = spec
        self._fetched_bytes = spec.model_bytes

    def carry_out(self, plan: Plan, order: Order, records: UserRecords, send: Send) -> Answers:
        """Send an order with ``send``, and return the answers that arrive in simulated time."""
        self.end_polling()
        self._plan = plan
        real = replace(records, early_cutoff=None)
        if records.timeout_s is not None:
            real = replace(real, timeout_s=max(records.timeout_s, _REAL_TIMEOUT_S))
        if order.model is None:
            return send(order, real)
        # The server reads the model if a node's task is to return it.
        is_read = any(task.collect for task in order.tasks.values())
        if is_read:
            self._as_change = order.model.change_from >= 0
        model = self._as_averaged(plan, order.model.model, is_read)
        order = structs.replace(order, model=structs.replace(order.model, model=model))
        if isinstance(order, SegmentOrder) and order.has_rounds:
            return self._train(plan, order, model.number, records, lambda o: send(o, real))
        if order.model and order.model.upload:
            self._where.at_server.add(order.model.upload)
        elif is_read:
            round = order.last if isinstance(order, SegmentOrder) else order.round
            self._where.collect(model.number, self.spec.model_bytes, round)
        return replace(send(order, real), working=self._late.at_work)

    def sum_securely(self, plan: Plan, answers: Answers) -> Collection[int]:
        """Simulate a round's secure sums, and return the nodes that have missed them."""
        sizes, round = sum_sizes(self.spec), self._round
        if sizes is None or round.number != answers.last:
            return ()
        slots = {node: slot for slot, node in enumerate(plan.active(round.number))}
        updates = {node: round.sizes.get(slots[node], 0) for node in answers.reports}
        work = MaskedMean(sizes, updates, num_planned=len(plan.row(0, round.number)))
        summed, _ = transfer_clock.play_mean(self.clock, work.steps, updates, round.number)
        # After a skipped sum, the look-ahead has no mean to simulate.
        model_sizes = {} if summed.is_skipped else round.sizes
        self._round = replace(round, sizes=model_sizes, secure=work, summed=summed)
        return answers.reports.keys() - summed.members

    def sum_evaluation(self, nodes: Sequence[int], round: int) -> None:
        """Charge the secure sum of an evaluation at these nodes."""
        if sizes := sum_sizes(self.spec):
            seconds, between = cost_alone(self._network, sizes.of_evaluation(nodes), round)
            self.clock.run_until(self.clock.now + seconds)
            self._traffic.add_bytes(between)

    def take(self) -> Outcome:
        """Return the totals, with the rounds and the missing models since the last call."""
        rows, missing = self._rows, tuple(self._missing)
        self._rows, self._missing = {}, []
        return [
            ClockChange(seconds=self.clock.now, rounds=rows),
            CostChange(traffic=self._traffic.totals(bool(self._network.relay_bytes_per_s))),
            MixingChange(missing_models=missing),
        ]

    def end_segment(self, plan: Plan, answers: Answers, codecs: CodecChoice) -> Outcome:
        """Return the time and the traffic so far."""
        self._sent_bytes = codecs.sizes[NONE]
        return self.take()

    def measured(self, answers: Answers, codecs: CodecChoice) -> list[Measured]:
        """Return the slowest training's time and a typical transfer's time, to choose a codec."""
        if not (self._transfer_s and self._round.turns):
            return []
        training_s = max(turn.seconds for turn in self._round.turns.values())
        return [Measured(rounds_s=[training_s], links={0: (1, self._transfer_s)})]

    def is_out_of_time(self) -> bool:
        """Return whether one more round like the latest would end after ``max_seconds``.

        That includes uploading its mean. The run still ends late if the round turns out slower, or
        waits for a minimum number of nodes. Raises ``PlanError`` if not even the first round fits.
        """
        if self._max_seconds == inf or not self._round.turns:
            return False
        if self._round.number == 1 and (end_s := self._end_s(more=False)) > self._max_seconds:
            raise NoRoundFits(
                f"max_seconds must cover at least one round, got {self._max_seconds!r}: the first "
                f"round takes {end_s:.4g} simulated seconds, with collecting the mean."
            )
        return self._end_s(more=True) > self._max_seconds

    def finish(self, state: RunState, is_complete: bool) -> Outcome:
        """Return the totals, which include the final model's upload."""
        self.end_polling()
        if self._is_finished:
            return self.take()
        self._is_finished = True
        self._close_rounds(state.last)
        warn_of_waiting(self.clock.waited_s)
        warn_of_absent_model(self.clock.waited_for_model_s)
        states, seconds = self._traffic.states, self.clock.now
        devices = states.row(seconds) if states and seconds else None
        return [*self.take(), ClockChange(devices=devices, repeated_s=self._repeated_s)]

    def _as_averaged(self, plan: Plan, model: ModelAtNodes, is_read: bool) -> ModelAtNodes:
        """Simulate the averaging of a new mean, and return it without the missing models."""
        # A model without weights is not a mean, or can no longer be computed.
        if not model.weights:
            return model
        if model.number not in self._missing_slots:
            active = plan.active(model.round)
            slots = [slot for slot, weight in model.weights.items() if weight]
            mean = self._mean(plan, slots, model.catch_up)._replace(is_read=is_read)
            averaged = self._where.average(model.number, mean, model.round)
            self._round = replace(self._round, is_shared=True)
            self._latest = model.number
            self._transfer_s = averaged.transfer_s
            self._repeated_s += averaged.repeated_s
            if averaged.is_skipped:
                self.lost[model.number] = model.round
            missing = {slot for slot in slots if active[slot] not in averaged.members}
            self._missing_slots[model.number] = missing
            reader = min(averaged.holders)
            reader_slot = active.index(reader)
            self._missing += [
                MissingModel(
                    round=model.round,
                    slot=slot,
                    holder=active[slot],
                    reader=reader,
                    reader_slot=reader_slot,
                    kind="offline",
                    reason="simulated: sender offline",
                    used=OTHER_MODELS,
                )
                for slot in sorted(missing)
            ]
        missing = self._missing_slots[model.number]
        weights = {slot: weight for slot, weight in model.weights.items() if slot not in missing}
        return structs.replace(model, weights=weights)

    def _mean(self, plan: Plan, slots: Collection[int], catch_up: float = 1.0) -> MeanWork:
        """Return how a deployment averages these slots of the latest round.

        A slot without a reported size is late, and sends its stale update. ``catch_up`` damps such
        updates; below 1, the formula needs the late node's trained model too, which doubles its
        bytes.
        """
        round, spec = self._round, self.spec
        active = plan.active(round.number)
        late_bytes = spec.model_bytes * (2 if catch_up < 1 else 1)
        sizes: Counter[int] = Counter()
        for slot in slots:
            sizes[active[slot]] += round.sizes.get(slot, late_bytes)
        # A secure sum has already left the mean at its holders.
        if round.summed:
            return MeanWork(sizes, holders=round.summed.holders)
        if messages := sum_sizes(spec):
            return self._masked_mean(messages, sizes, len(plan.row(0, round.number)))
        # One node fetches all models if the trainers have averaged before, the options need whole
        # models, or a node holds several slots.
        if round.is_shared or not spec.allows_parts or has_repeats(plan, round.number):
            return MeanWork(sizes)
        averagers = sorted(active[slot] for slot in round.sizes)
        # The cutting has the sizes and the slowest link's speed, which decide on the parts of an
        # all-reduce. The group is empty if models travel whole.
        cutting = cutting_on(self._network, averagers, self._sent_bytes)
        group = parts.group(plan, min(slots), round.number, spec.model_bytes, cutting)
        members = [active[slot] for slot in group]
        mean = MeanWork(sizes, averagers, members, spec.model_bytes, cutting=cutting)
        return mean._replace(as_change=self._as_change)

    def _masked_mean(
        self, messages: SumSizes, sizes: Mapping[int, int], num_planned: int
    ) -> MeanWork:
        """Return how a deployment averages the updates of these nodes under the default masks."""
        body_bytes = messages.rescaled(max(sizes.values()), num_planned, len(sizes))
        updates = dict.fromkeys(sizes, max(ONLY_ZEROS + 1, body_bytes))
        work = MaskedMean(messages, updates, len(sizes), has_roll_call=False)
        whole_bytes = self.spec.model_bytes
        return MeanWork(sizes, whole_bytes=whole_bytes, as_change=self._as_change, masked=work)

    def _train(
        self,
        plan: Plan,
        order: SegmentOrder,
        number: int,
        records: UserRecords,
        send: Callable[[SegmentOrder], Answers],
    ) -> Answers:
        """Have the clients train, simulate the order, and keep the answers that arrive in time."""
        round = order.first
        nodes = [node for node in order.tasks if node in self._roster.live]
        self._close_rounds(round - 1)
        self._where.renew(round)
        lost = set(compress(nodes, self.clock.lost(nodes, round)[0]))
        tasks = {node: task for node, task in order.tasks.items() if node not in lost}
        answers = send(structs.replace(order, tasks=tasks))
        # With new shapes, the order is given again.
        if answers.new_form or not (nodes or records.early_cutoff):
            return answers
        costs = self._costs.reported(answers, self.spec.model_bytes, ends_segment=True)
        amounts = [costs[node].amount if node in costs else 0.0 for node in nodes]
        seconds = self._network.compute(np.array(nodes, np.int64), round) * amounts
        turns = {
            node: Turn(_order_bytes(records, node), train_s, _report_bytes(answers, node))
            for node, train_s in zip(nodes, seconds.tolist(), strict=True)
        }
        timeout_s = records.timeout_s or inf
        simulate = partial(TrainingOrder.play, timeout_s=timeout_s)
        if records.early_cutoff:
            simulate = partial(self._late.simulate, answers, records.early_cutoff, timeout_s)
        self._pass_initial(plan, nodes, round, timeout_s)
        # All clients have fetched the model, except the client that computed it.
        fetched = (answer.report.traffic.bytes_fetched for answer in answers.reports.values())
        self._fetched_bytes = min(filter(None, fetched), default=self._fetched_bytes)
        trained = self._where.train(
            number, turns, self.spec.model_bytes, self._fetched_bytes, round, simulate
        )
        if records.early_cutoff:
            answers = self._late.arrived(answers)
        else:
            trained = self._where.unless_stranded(number, turns, trained)
        answers = self._arrived(answers, trained, timeout_s)
        if self._round.number != round:
            self._round = _Round(round, timeout_s=timeout_s)
        late = answers.working.training
        self._round.turns.update({node: turn for node, turn in turns.items() if node not in late})
        self._latest = number
        for node, answer in answers.reports.items():
            if round in answer.report.rounds:
                self._round.sizes[order.tasks[node].trains_slot] = int(costs[node].model_bytes)
        return replace(answers, recipients=tuple(nodes))

    def _pass_initial(self, plan: Plan, nodes: list[int], round: int, timeout_s: float) -> None:
        """Simulate the initial model's broadcast among new nodes, if a deployment would do one.

        Without a broadcast, the order carries the model. It also does so for all nodes if the
        broadcast times out, although some real nodes may have finished. Outages during the
        broadcast are not simulated.
        """
        started_at = self.clock.now
        new = sorted(set(nodes) - self._where.started)
        if (
            len(new) < MIN_NODES
            or self._network.relay_bytes_per_s
            or not is_passed_on(self.spec, plan)
        ):
            return
        size = self.spec.model_bytes + self._network.overhead_bytes
        is_done = self._where.pass_initial(new, size, round, passing_limit_s(timeout_s))
        self._traffic.add_bytes(is_done * (len(new) - 1) * size, through=size)
        if states := self._traffic.states:
            for node in new:
                states.add(node, "transfer", started_at, self.clock.now)

    def _arrived(self, answers: Answers, trained: TrainingEnd, timeout_s: float) -> Answers:
        """Return the answers with an error for each node that has failed on the clock."""
        roster = self._roster
        replies = {n: reply for n, reply in answers.replies.items() if n not in trained.late}
        for node, reason in sorted(trained.failures.items()):
            roster.record_failure(node, reason)
            message = Message(RecordDict(), roster.members[node].node_id, "train")
            replies[node] = unavailable(message, reason)
        for node in sorted(trained.late):
            roster.record_failure(node, f"no reply within timeout={timeout_s:g} simulated seconds")
        failed = trained.late.union(trained.failures)
        reports = {node: report for node, report in answers.reports.items() if node not in failed}
        return replace(answers, replies=dict(sorted(replies.items())), reports=reports)

    def _close_rounds(self, last: int) -> None:
        """Record the end times of the rounds up to ``last``, which the strategy has finished."""
        for round in range(self._closed + 1, last + 1):
            self._rows[round] = self._traffic.close_round(self.clock.now)
        self._closed = max(self._closed, last)

    def _end_s(self, more: bool) -> float:
        """Return when the run would end after the latest round, or after one ``more`` like it."""
        where, round, size = self._where.fork(), self._round, self.spec.model_bytes
        number = self._latest
        try:
            if self._plan and round.sizes and not round.is_shared:
                number = _THIS_MEAN
                mean = self._mean(self._plan, round.sizes)._replace(is_read=not more)
                where.average(number, mean, round.number)
            if more:
                number = self._try_round(where, number)
            where.collect(number, size, round.number + more)
        except NoNodesLeft:
            return inf
        return where.clock.now

    def _try_round(self, where: Whereabouts, number: int) -> int:
        """Simulate a round like the latest one, and return the resulting model's number."""
        round, size, clock = self._round, self.spec.model_bytes, where.clock
        where.renew(round.number + 1)
        clock.await_nodes(1)
        online = clock.online(clock.now)
        turns = {node: turn for node, turn in round.turns.items() if online[node]} or round.turns
        simulate = partial(TrainingOrder.play, timeout_s=round.timeout_s)
        trained = where.train(number, turns, size, self._fetched_bytes, round.number + 1, simulate)
        nodes = sorted(turns.keys() - trained.late - trained.failures.keys())
        if not nodes:
            return number
        sizes = dict.fromkeys(nodes, max(round.sizes.values(), default=size))
        mean = MeanWork(sizes)
        if round.secure:
            work = round.secure._replace(num_planned=len(turns), updates=sizes)
            summed, _ = transfer_clock.play_mean(clock, work.steps, nodes, round.number + 1)
            if summed.is_skipped:
                return number
            mean = MeanWork(sizes, holders=summed.holders)
        elif messages := sum_sizes(self.spec):
            mean = self._masked_mean(messages, sizes, len(round.turns))._replace(is_read=True)
        elif self.spec.allows_parts:
            cutting = cutting_on(self._network, nodes, self._sent_bytes)
            group = sorted(turns) if parts.count(len(turns), size, cutting) else []
            mean = MeanWork(sizes, nodes, group, size, is_read=True, cutting=cutting)
            mean = mean._replace(as_change=self._as_change)
        where.average(_NEXT_MEAN, mean, round.number + 1)
        return _NEXT_MEAN


def _order_bytes(records: UserRecords, node: int) -> int:
    """Return the size of the records that the strategy sends to a node beside the model."""
    content = (records.by_node or {}).get(node)
    return content_bytes(content) if content else 0


def _report_bytes(answers: Answers, node: int) -> int:
    """Return the size of the records that a node's function has returned beside the model."""
    if node not in answers.reports:
        return 0
    metrics = answers.replies[node].content.metric_records.get("metrics", MetricRecord())
    records = answers.reports[node].train_records.get(answers.last)
    return content_bytes(RecordDict({"metrics": metrics}) if records is None else records)
