"""Segments: how many rounds one Flower message asks for, and the contents of the messages.

A Flower message takes seconds to reach a client, far longer than many rounds. So one message asks
for a segment of several rounds, in which the clients exchange their models without the server.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from flwr.app import ConfigRecord, Message, MessageType, RecordDict
from msgspec import structs

from ..server_free.arrays.models import Signature, signature
from ..server_free.arrays.weighting import EXAMPLES
from ..server_free.compression.codec import NONE
from ..server_free.flower_internals import from_record
from ..server_free.messages import (
    EVALUATION_RECORD,
    GIVEN_RECORD,
    INITIAL_RECORD,
    MAX_SECONDS,
    PRIVATE_RECORD,
    RECORD,
    Arrived,
    EvaluationRequest,
    ExchangeOptions,
    RunSetup,
    SegmentRequest,
    WorkRequest,
    read_request,
)
from ..server_free.peers.late_models import signed_text
from ..server_free.peers.own_keys import make_key
from ..server_free.plans import VACANT, Plan, PlanContent
from ..server_free.schedules import sample
from .codec_choice import CodecChoice
from .initial import InitialModel
from .nodes.membership import member_list
from .nodes.relays import Relays
from .nodes.roster import Roster
from .observed_arrays import ObservedArrays
from .runtimes import Runtime
from .settings import Settings

Task = Mapping[str, Any]
"""The work of a node after the last round: the fields slot, sketch and collect of its request."""

_FIRST_ROUNDS = 2
"""Rounds of the first segment. It is short to report mistakes early and to time a round."""

_FASTEST_S = 1e-3
"""Lower limit of the measured time of a round, which limits a segment to 60,000 rounds."""

_TARGET_S = 60.0
"""Duration of later segments. A SuperNode does nothing else until it has replied."""

_NUM_PAUSES = 25
"""A segment lasts as long as this many pauses between segments, if that is more. They then cost
4 % of the time, which leaves room for their variation."""

_LONGEST_S = 600.0
"""Limit for that, since results and checkpoints wait for the end of a segment."""

_START_S = 120.0
"""Seconds that a client may take to start: it must receive the message and start a process."""

_SEQUENTIAL_START_S = 2.0
"""The same for sequential runtimes, where earlier clients ended before a message is sent."""

_CLOCK_START_S = 0.01
"""The same with a simulated network, whose absences must not cost real time."""

_MAX_COLLECTED = 16
"""Default of ``fetch_models`` with ``robust``, where the single models go to the server."""

_LOOK_BACK = 70
"""Rounds of the plan before a segment that a client gets, to find its own last model."""


@dataclass(slots=True)
class SegmentScheduler:
    """Divides the rounds of a run into segments.

    Parameters
    ----------
    num_rounds : int
        Rounds of the run.
    evaluate_every : int, optional
        The nodes evaluate after the multiples of this number. None: no evaluation.
    fixed : int, optional
        Rounds per segment: the option ``rounds_per_message``, or 1 if clients run one after
        another. None: as many as fit into a minute, or into 25 pauses between segments.
    timeout_s : float
        Deadline for the replies. A segment is planned to take at most a quarter of it.
    pauses : bool (default: True)
        Whether segments end where the nodes evaluate, since the ServerApp waits for the models or
        the metrics.
    resumed : int (default: 0)
        The last round of the earlier run that this run resumes; 0 for a new run.
    by_round : bool (default: False)
        Whether each segment has one round in any case, since the ServerApp configures each round.
    """

    num_rounds: int
    evaluate_every: int | None
    fixed: int | None
    timeout_s: float
    pauses: bool = True
    resumed: int = 0
    by_round: bool = False
    seconds_per_round: float | None = None
    _pauses_s: list[float] = field(default_factory=list)
    _newest: tuple[int, float] = (1, 0.0)  # rounds and wall seconds of the newest segment

    def last_round(self, first: int, *, is_short: bool = False) -> int:
        """Return the last round of the segment that starts with ``first``.

        One that ``is_short`` has at most as many rounds as the first, unless the length is fixed.
        """
        if self.by_round:
            return first
        if self.fixed is not None:
            length = self.fixed
        elif self.seconds_per_round is None:
            length = _FIRST_ROUNDS
        else:
            length = max(1, int(self._target_s / self.seconds_per_round), self._paying_length)
            length = min(length, _FIRST_ROUNDS) if is_short else length
        end = min(self.num_rounds, first + length - 1)
        if every := self.evaluate_every:
            next_evaluation = -(-first // every) * every
            if self.pauses:
                end = min(end, next_evaluation)
            elif self.fixed is None and first - self.resumed <= every:
                # Evaluate only once, in the next round, which shows how long it takes.
                end = min(end, next_evaluation + 1)
        return end

    def fix_length(self, rounds: int) -> None:
        """Give the next segments this number of rounds."""
        self.fixed = rounds

    def record_duration(self, rounds: int, seconds: float, wall_s: float) -> None:
        """Record how long a segment took.

        ``seconds`` is the time that the nodes report, without the start of processes. One of them
        may lie. So at the pace of ``wall_s``, the time until all replies were here, the next
        segment takes at most half of the timeout.
        """
        if rounds > 0:
            least_s = wall_s * self._target_s / (self.timeout_s / 2)
            self.seconds_per_round = max(max(seconds, least_s) / rounds, _FASTEST_S)
            self._pauses_s.append(max(0.0, wall_s - seconds))
            self._newest = rounds, wall_s

    def expected_s(self, rounds: int) -> float:
        """Return the wall time that a segment is expected to take, 0 before the first one."""
        before, wall_s = self._newest
        round_s = max(self.seconds_per_round or 0.0, (wall_s - self._pause_s) / before)
        return self._pause_s + rounds * round_s

    @property
    def _pause_s(self) -> float:
        """The time of a segment that is not spent on rounds: for messages and new processes.

        The median ignores a single wait for a node that has failed. Nodes that do not wait for
        each other drift apart, which looks like a pause that grows with the segment. So the first
        segment, which is short and has the most to set up, gives a limit.
        """
        return min(median(self._pauses_s[-5:]), 2 * self._pauses_s[0]) if self._pauses_s else 0.0

    @property
    def _paying_length(self) -> int:
        """The rounds that make up for a pause, at the pace of the wall time: no node can lie."""
        rounds, wall_s = self._newest
        wanted_s = min(_NUM_PAUSES * self._pause_s, _LONGEST_S, self.timeout_s / 4)
        return int(wanted_s / max(wall_s / rounds, _FASTEST_S))

    @property
    def _target_s(self) -> float:
        return min(_TARGET_S, self.timeout_s / 4)


@dataclass(slots=True)
class SegmentPlanner:
    """Writes the messages of one run.

    Parameters
    ----------
    training, key, resumed, run_no, checkpoint
        As in :class:`.RunContext`.
    evaluate_config : ConfigRecord
        The user's config for evaluations within a segment.
    timeout_s : float
        Deadline for the replies, in seconds. Within a segment, clients wait at most a quarter of it
        for a neighbour that is still training.
    wants_evaluate_records : bool (default: False)
        Whether code of the user reads the replies of the evaluate function.
    as_sent : bool (default: False)
        As in :class:`.RunSetup`.
    whole_models : bool (default: False)
        Whether the training never exchanges models in parts, as its checkpoint may demand.
    relays : Relays, optional
        Those of the option ``relay``, in a deployment.
    signing_key : Ed25519PrivateKey
        Signs the final model.
    identity : (bytes, bytes)
        The key and the certificate with which the ServerApp calls peers, to end a segment early.
    arrived, is_online : callable, optional
        Slot -> the outcome of its latest exchange on a simulated network, and if it took part.
    """

    settings: Settings
    roster: Roster
    runtime: Runtime
    initial: InitialModel
    arrays: ObservedArrays
    compression: CodecChoice
    training: str
    key: bytes
    evaluate_config: ConfigRecord
    timeout_s: float
    wants_evaluate_records: bool = False
    as_sent: bool = False
    resumed: int = 0
    run_no: int = 0
    checkpoint: int = -1
    whole_models: bool = False
    relays: Relays | None = None
    signing_key: Ed25519PrivateKey = field(default_factory=Ed25519PrivateKey.generate)
    identity: tuple[bytes, bytes] = field(default_factory=make_key, repr=False)
    arrived: Callable[[int], Arrived | None] | None = None
    is_online: Callable[[int], bool] | None = None
    started: set[int] = field(default_factory=set)  # nodes that have got a message of this run
    signature: Signature = ()
    model_bytes: int = 0
    mean_bytes: int = 0  # of the latest mean model, as it travels between nodes
    num_segments: int = 0
    num_setups: int = 0

    def __post_init__(self) -> None:
        self.signature = signature(from_record(self.initial.shared))
        self.model_bytes = self.mean_bytes = self.compression.sizes[NONE]

    @property
    def in_parts(self) -> bool:
        """True if nodes that average exactly exchange large models in parts.

        In a simulation, whole models are in memory already.
        """
        return self.runtime.deployed and self.allows_parts

    @property
    def allows_parts(self) -> bool:
        """True if a deployment of this run would exchange large models in parts.

        Nodes that do not wait for each other cannot share the work. Further records and the errors
        of a codec come with whole models.
        """
        settings = self.settings
        needs_whole = settings.max_staleness or settings.travelling or self.compression.feeds_back
        return not (needs_whole or self.whole_models)

    def segment_messages(
        self, plan: Plan, first: int, last: int, config: ConfigRecord, tasks: Mapping[int, Task]
    ) -> list[Message]:
        """Return the messages for rounds first..last, one for each live node of ``tasks``.

        If last < first, the nodes only register this run with their peers, probe the peers of
        others, and carry out their task.
        """
        segment = secrets.token_hex(4)
        self.num_segments += 1
        own = {
            node: {
                "segment": segment,
                "first": first,
                "last": last,
                "digest": plan.digest(node, first, last),
                "max_epsilon": self.settings.max_epsilon or 0.0,
                **tasks[node],
            }
            for node in sorted(tasks.keys() & self.roster.live)
        }
        return self._messages(SegmentRequest, plan, first, config, own)

    def begin_again(self, plan: Plan, shapes: Signature) -> None:
        """Go on as a new training with these shapes, of which the peers have no models yet."""
        self.training = secrets.token_hex(16)
        self.initial = initial = self.initial.reshaped(shapes, self.settings)
        self.whole_models = not initial.fits_parts
        self.compression = CodecChoice(self.settings, self.runtime, initial, plan, {})
        self.__post_init__()
        self.arrays = replace(
            self.arrays, signature=self.signature, roles=initial.roles, layout=initial.layout
        )
        if host := self.runtime.host:
            host.open(self.training, self.key, self.resumed, self.run_no)
            host.put_initial(self.training, from_record(initial.shared))

    def repeated(self, plan: Plan, contents: Iterable[RecordDict]) -> list[Message]:
        """Return messages for the new training, with the ``contents`` of the first segment."""
        run, messages = self._setup(plan), []
        asked = [(read_request(dict(one[RECORD].items())), one) for one in contents]
        starting = sorted(self.roster.live & {request.node for request, _ in asked})
        self.started = set(starting)
        for request, records in (pair for pair in asked if pair[0].node in self.started):
            request = structs.replace(request, run=run)
            if self.relays:
                start_s = run.options.start_s
                access = self.relays.access(run.training, request.node, starting, start_s)
                request = structs.replace(request, relays=access)
            records[RECORD] = ConfigRecord(request.to_values())
            records[GIVEN_RECORD] = self.initial.whole
            if self.runtime.deployed:
                records[INITIAL_RECORD] = self.initial.shared
            messages.append(self._message(records, request.node, MessageType.TRAIN))
        return messages

    def spread(
        self, slots: Iterable[int], is_online: Callable[[int], bool] | None = None
    ) -> list[int]:
        """Return at most ``fetch_models`` of ``slots``, evenly spaced; if possible, online ones."""
        held = list(slots)
        if is_online := is_online or self.is_online:
            held = list(filter(is_online, held)) or held
        default = _MAX_COLLECTED if self.settings.robust else len(held)
        wanted = min(len(held), self.settings.fetch_models or default)
        return [held[place * len(held) // wanted] for place in range(wanted)]

    def evaluators(self, plan: Plan, round: int, slots: Sequence[int] = ()) -> dict[int, int]:
        """Return the sample of :meth:`candidates` that evaluates after ``round``."""
        holders = self.candidates(plan, round, slots)
        return {node: holders[node] for node in self.sampled(holders, round)}

    def candidates(self, plan: Plan, round: int, slots: Sequence[int] = ()) -> dict[int, int]:
        """Return node -> slot for the nodes that may be asked to evaluate after ``round``.

        During a run, these are the nodes that train next, with the models that they start from.
        After the last round, or to evaluate certain ``slots``, all live nodes can be sampled, and
        node i evaluates the model of slot i mod k, counted within the k slots. If nobody holds that
        slot, it is one of the others.
        """
        if round < plan.num_rounds and not slots:
            holders = {node: slot for slot, node in enumerate(plan.active(round + 1))}
        else:
            slots, active = slots or range(plan.num_slots), plan.active(round)
            held = [slot for slot in slots if active[slot] != VACANT] or slots
            wanted = {node: slots[node % len(slots)] for node in self.roster.live}
            holders = {
                node: held[node % len(held)] if active[slot] == VACANT else slot
                for node, slot in wanted.items()
            }
        return holders

    def sampled(self, candidates: Iterable[int], round: int) -> list[int]:
        """Return ``fraction_evaluate`` of the candidates that can evaluate, at least one."""
        nodes = sorted(set(candidates) & self.roster.live & self.roster.evaluating)
        count = max(1, int(self.settings.fraction_evaluate * len(nodes) + 0.5)) if nodes else 0
        chosen = sample(self.settings.seed, round, len(nodes), count, purpose="evaluation")
        return [nodes[place] for place in sorted(chosen)]

    def evaluation_messages(
        self,
        plan: Plan,
        round: int,
        config: ConfigRecord,
        evaluators: Mapping[int, int],
        mean_holder: int | None = None,
        digest: str = "",
        save_as: str = "",
        is_final: bool = True,
    ) -> list[Message]:
        """Return the messages that ask the ``evaluators``, node -> slot, to evaluate after a round.

        With a ``mean_holder``, all evaluate the mean model that this node has instead of that of
        their slot, and check its ``digest``. In a deployment they pass it on along a binary tree,
        if it ``is_final``: a peer has a place for one such model.

        With ``save_as``, the name of the strategy, all nodes that save final models get a message.
        The mean model is then signed, for the nodes that come back after the end.
        """
        own: dict[int, dict[str, Any]] = {
            node: {"round": round, "slot": slot} for node, slot in evaluators.items()
        }
        for node in self.roster.saving if save_as else ():
            only_saves = {"round": round, "slot": node % plan.num_slots, "evaluate": False}
            own.setdefault(node, only_saves)
        for fields in own.values():
            fields["save_as"] = save_as
        if mean_holder is not None and not is_final:
            for fields in own.values():
                fields |= {"holders": [mean_holder], "digest": digest}
        elif mean_holder is not None:
            signature = self.signing_key.sign(signed_text(save_as, round, digest))
            for node, source in self.mean_sources(own, mean_holder).items():
                if node in own:
                    own[node]["holders"] = list(dict.fromkeys([source, mean_holder]))
                    own[node] |= {"digest": digest, "final_signature": signature}
        return self._messages(EvaluationRequest, plan, round, config, own)

    def mean_sources(self, nodes: Iterable[int], mean_holder: int) -> dict[int, int]:
        """Return node -> the node from which it gets the final model.

        In a deployment they form a binary tree, in which a node passes on two whole models. It is
        not needed if the holder sends less than that to all, as it omits unchanged arrays.
        """
        order = [mean_holder, *(node for node in nodes if node != mean_holder)]
        is_small = (len(order) - 1) * self.mean_bytes <= 2 * self.model_bytes
        is_tree = self.runtime.deployed and not is_small
        return {
            node: order[max(0, place - 1) // 2] if is_tree else mean_holder
            for place, node in enumerate(order)
        }

    def _setup(self, plan: Plan) -> RunSetup:
        """Return the part of the requests that is the same for all nodes."""
        settings, host = self.settings, self.runtime.host
        peers = [host.address] if host else [m.join_reply.peer for m in self.roster.members]
        start_s = _SEQUENTIAL_START_S if self.runtime.sequential else _START_S
        options = ExchangeOptions(
            codec=self.compression.current,
            max_staleness=settings.max_staleness if self.runtime.deployed else 0,
            travelling=tuple(settings.travelling),
            seed=settings.seed,
            weighted_by=settings.weighted_by_key if settings.weighting == EXAMPLES else "",
            roles=self.initial.roles,
            in_parts=self.in_parts,
            silence_s=settings.peer_timeout,
            start_s=_CLOCK_START_S if self.runtime.network else max(start_s, settings.peer_timeout),
            ceiling_s=self.timeout_s / 4,
        )
        self.num_setups += 1
        server = self.identity[1].decode() if self.runtime.deployed else ""
        return RunSetup(
            training=self.training,
            key=self.key,
            plan_content=PlanContent.of(plan),
            options=options,
            addresses=tuple(peers),
            members=member_list(self.roster.members, self.roster.removed, self.num_setups, server),
            local=host.local_address if host else "",
            resumed=self.resumed,
            run_no=self.run_no,
            signature=self.signature,
            arrays_key=settings.arrayrecord_key,
            config_key=settings.configrecord_key,
            lost=self.roster.absent(),
            wants_train_records=self.as_sent or settings.train_metrics_aggr_fn is not None,
            wants_evaluate_records=self.as_sent or self.wants_evaluate_records,
            as_sent=self.as_sent,
            layout=self.arrays.layout,
            measures=settings.rehearsal or self.runtime.deployed,
        )

    def _messages(
        self,
        kind: type[WorkRequest],
        plan: Plan,
        round: int,
        config: ConfigRecord,
        own: Mapping[int, Mapping[str, Any]],
    ) -> list[Message]:
        """Return one message for each node of ``own``, node -> the fields that only it gets."""
        deployed, num = self.runtime.deployed, self.num_segments
        # Less and less often, since a probe may take ten seconds.
        again = kind is SegmentRequest and num & (num - 1) == 0
        run, relays = self._setup(plan.recent(round - _LOOK_BACK)), self.roster.relays()
        starting = sorted(own.keys() - self.started)
        messages: list[Message] = []
        for node, fields in own.items():
            is_new = node not in self.started
            pairs: Mapping[str, Any] = {}
            if deployed:
                pairs = self.roster.connection_fields(plan, node, relays, is_new, again)
            if self.relays:
                # A peer is not known to the relays before its node's first message.
                probe = [other for other in pairs["probe"] if other in own or other in self.started]
                access = self.relays.access(self.training, node, starting, run.options.start_s)
                pairs = {**pairs, "probe": probe, "relays": access}
            if self.arrived:
                trains = fields.get("first", 1) <= fields.get("last", 0)
                slot = plan.slot(node, round) if trains else fields.get("slot")
                pairs = {"arrived": None if slot is None else self.arrived(slot)}
            request = kind(run=run, node=node, checkpoint=self.checkpoint, **pairs, **fields)
            records = RecordDict({RECORD: ConfigRecord(request.to_values())})
            records[self.settings.configrecord_key] = config
            if fields.get("evaluate_after") or fields.get("evaluate_idle"):
                records[EVALUATION_RECORD] = self.evaluate_config
            if deployed and is_new:
                records[INITIAL_RECORD] = self.initial.shared  # once, with the node's first message
            if self.initial.private and is_new:
                records[PRIVATE_RECORD] = self.initial.private
            self.started.add(node)
            # Flower passes an evaluation only to an app that has an evaluate function.
            evaluates = kind is EvaluationRequest and fields.get("evaluate", True)
            message_type = MessageType.EVALUATE if evaluates else MessageType.TRAIN
            messages.append(self._message(records, node, message_type))
        return messages

    def _message(self, records: RecordDict, node: int, message_type: str) -> Message:
        message = Message(records, self.roster.members[node].node_id, message_type)
        # Flower drops a message, and its reply, when its time to live has passed.
        message.metadata.ttl = max(message.metadata.ttl, min(2.0 * self.timeout_s, MAX_SECONDS))
        return message
