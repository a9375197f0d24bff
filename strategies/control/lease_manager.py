"""The I/O driver of :class:`.Control`, the ServerApp's state machine for leases and liveness.

The driver feeds the machine the time and events, and executes its actions. One thread polls Flower,
and another listens on the connections to the nodes' peers, so no round waits for the SuperLink.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from random import SystemRandom
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Error, Message, MessageType, RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.flower_internals import ErrorCode, unavailable, unpack
from flwr_gossip.server_free.messages import INITIAL_RECORD, MAX_COUNT, MAX_SECONDS, RECORD, read
from flwr_gossip.server_free.messages.leases import LAST_REPLY, LeaseReply, LeaseRequest
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.nodes.joining import OFFLINE, join_request
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages

from .channel import Channel, is_own_grid
from .machine import actions
from .machine import control as rules
from .machine.control import Control
from .machine.failure_detector import ConnectionState, HealthCheck
from .machine.lease_config import LeaseConfig
from .reply_box import ReplyBox

_FAST_S, _CHANGING_S, _SLOW_S = 0.005, 0.2, 0.5
"""Intervals for polling Flower: after a change, the maximum while leases change, and otherwise."""

_STEADY_S = 2.0
"""Interval for pulling replies while none is expected, since each pull costs the SuperLink time."""

_NODES_S = 2.0
"""Seconds for which the node list is cached. Flower takes a minute to detect an offline node."""

_LOST = "its ClientApp has died, its SuperNode was restarted, or Flower has lost a message"


class LeaseManager:
    """Runs until :meth:`stop`, or after :meth:`finish` until nothing is left to do.

    Any thread may call its methods.

    Attributes
    ----------
    stops : list
        Callbacks that return whether the user has asked to stop a run.
    round_s : float
        The seconds of a recent round, which new leases tell their clients.
    """

    def __init__(self, below: Channel, connections: OrderConnections, config: LeaseConfig) -> None:
        self.box = ReplyBox()
        self.flower = FlowerChannel(below, self.step)
        self.stops: list[Callable[[], bool]] = []
        self.round_s = 0.0
        self._connections = connections
        self._config = config
        # Not the global generator: the project's strategy uses it, and runs may share a seed.
        self._control = Control(config, SystemRandom())
        self._stepped = threading.Condition()  # guards the machine and the next three lists
        self._outages: list[actions.RecordOutage] = []
        self._join_replies: list[Message] = []
        self._outbox: list[tuple[actions.ForFlower, bytes]] = []  # with a lease's invitation
        self._urgent = threading.Event()
        self._pending = PendingMessages(self.flower)
        self._sent: dict[str, actions.ForFlower] = {}  # by Flower's id of the message
        self._is_finishing = False
        self._is_stopped = False
        self._threads = [
            self._create_thread(self._talk_to_flower),
            self._create_thread(self._listen),
        ]
        for thread in self._threads:
            thread.start()

    @contextmanager
    def step(self) -> Iterator[Control]:
        """Yield the state machine, and execute its actions after the block.

        The block holds the lock that all leases share, so nothing in it may wait.
        """
        with self._stepped:
            self._control.set_time(time.monotonic())
            try:
                yield self._control
            finally:
                for action in self._control.take_actions():
                    self._carry_out(action)
                self._stepped.notify_all()

    def wait_for(self, condition: Callable[[Control], object], timeout_s: float) -> bool:
        """Wait until the machine meets a condition; return False after the timeout."""
        with self._stepped:
            return bool(self._stepped.wait_for(lambda: condition(self._control), timeout_s))

    def take_outages(self) -> list[actions.RecordOutage]:
        """Return the beginnings and ends of outages since the last call."""
        with self._stepped:
            outages, self._outages = self._outages, []
        return outages

    def take_join_replies(self) -> list[Message]:
        """Return and remove the replies to :class:`.AskWho`, which save a message on rejoining."""
        with self._stepped:
            replies, self._join_replies = self._join_replies, []
        return replies

    def finish(self, timeout_s: float) -> None:
        """Wait until the leases without a running message have ended."""
        self._is_finishing = True
        self._urgent.set()
        self.wait_for(lambda c: self._is_stopped or not c.leased(only_idle=True), timeout_s)

    def stop(self, timeout_s: float) -> None:
        """End the threads and the connections."""
        self._is_stopped = True
        self._urgent.set()
        self._connections.wake()
        self._connections.close()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(timeout_s)

    def _carry_out(self, action: actions.Action) -> None:
        match action:
            case actions.Send(node_id, pieces):
                self._connections.send(node_id, *pieces)
            case actions.Answer(message_id, reply):
                self.box.put(message_id, reply)
            case actions.Interim(message_id, data):
                self.box.put_interim(message_id, data)
            case actions.Tell(node_id, note):
                self._connections.notify(node_id, to_json(note))
            case actions.Dismiss(node_id):
                self._connections.dismiss(node_id)
            case actions.HangUp(node_id):
                self._connections.end(node_id)
            case actions.AskLease(node_id, _, site):
                invitation = self._connections.invite(node_id, PeerAddress.of(site.join_reply))
                self._outbox.append((action, invitation))
            case actions.AskWho() | actions.Forward():
                self._outbox.append((action, b""))
            case actions.Hurry():
                self._urgent.set()
            case actions.RecordOutage():
                self._outages.append(action)
            case actions.Log(level, text):
                log(level, text)

    def _create_thread(self, work: Callable[[], None]) -> threading.Thread:
        def guarded() -> None:
            try:
                work()
            except BaseException as error:  # Flower's grid may raise SystemExit
                self.box.fail(error)
            if not self._is_stopped:
                self.stop(0.0)
            with self._stepped:
                self._stepped.notify_all()

        return threading.Thread(target=guarded, name="flwr-gossip-leases", daemon=True)

    def _listen(self) -> None:
        while not self._is_stopped:
            event = self._connections.receive(_SLOW_S)
            if event is not None:
                with self.step() as control:
                    control.add_event(event)

    def _talk_to_flower(self) -> None:
        pause = _FAST_S
        pulled_at, is_steady = -math.inf, False
        while not self._is_stopped:
            self._urgent.clear()
            if not is_steady or pause < _SLOW_S or time.monotonic() >= pulled_at + _STEADY_S:
                pulled_at = time.monotonic()
                self._add_replies(self._pending.pull())
            online = set(self.flower.online())
            with self.step() as control:
                control.tick(self._health_check(control, online))
            self._push()
            is_forwarding = any(isinstance(a, actions.Forward) for a in self._sent.values())
            with self.step() as control:
                if self._is_finishing and not (control.leased() or is_forwarding):
                    return
                is_steady = control.is_steady
                max_pause = _CHANGING_S if control.is_changing or is_forwarding else _SLOW_S
            pause = _FAST_S if self._urgent.wait(pause) else min(max_pause, pause * 1.5)

    def _health_check(self, control: Control, online: set[int]) -> HealthCheck:
        connections = self._connections
        states = {
            id: ConnectionState(*connections.liveness(id), connections.problem(id))
            for id in control.connected_nodes()
        }
        # A stop request matters only in an outage, and checking for it may read a file.
        is_stopped = bool(control.detector.outage) and any(stop() for stop in list(self.stops))
        return HealthCheck(online, states, connections.lacks_relay, is_stopped, time.time())

    def _push(self) -> None:
        with self._stepped:
            outbox, self._outbox = self._outbox, []
        messages = [_message_for(*entry, self._config, self.round_s) for entry in outbox]
        refused = self._pending.push(messages)
        for (action, _), message in zip(outbox, messages, strict=True):
            if message in refused:
                self._add_reply(action, unavailable(message, rules.REFUSED))
            elif isinstance(action, actions.Forward):  # avoid keeping a second copy of its models
                bare = action.message._replace(pieces=(), short=())
                self._sent[message.metadata.message_id] = actions.Forward(bare)
            else:
                self._sent[message.metadata.message_id] = action

    def _add_replies(self, replies: Sequence[Message]) -> None:
        pairs = [(self._sent.pop(r.metadata.reply_to_message_id, None), r) for r in replies]
        # Handle probes last. If a lease's reply came in the same pull, that lease is not lost.
        for action, reply in sorted(pairs, key=lambda pair: isinstance(pair[0], actions.AskWho)):
            if action is not None:
                self._add_reply(action, reply)

    def _add_reply(self, action: actions.ForFlower, reply: Message) -> None:
        with self.step() as control:
            match action:
                case actions.Forward(packed):
                    body = reply.error if reply.has_error() else reply.content
                    control.answer([actions.Answer(packed.id, body)])
                case actions.AskLease(node_id, number):
                    problem = self._connections.problem(node_id)
                    control.add_ending(node_id, number, _parse_ending(reply), problem)
                # SuperNodes answer in order, so no reply to the lease's message will come.
                case actions.AskWho(node_id, number) if _is_from_node(reply):
                    self._join_replies.append(reply)
                    self._forget_lease(number)
                    error = Error(ErrorCode.MESSAGE_UNAVAILABLE, _LOST)
                    control.add_ending(node_id, number, error)

    def _forget_lease(self, number: int) -> None:
        for message_id, action in list(self._sent.items()):
            if isinstance(action, actions.AskLease) and action.number == number:
                del self._sent[message_id]
                self._pending.messages.pop(message_id, None)


class FlowerChannel(Channel):
    """The channel below the leases. ``step`` gives locked access to their state machine.

    It reports each node's reply to the failure detector as a sign of life. Up to Flower 1.42,
    pulling the reply of an offline node creates an error reply and deletes the message, so that the
    real reply is refused later. Such pulls are skipped for nodes that may return.
    """

    def __init__(self, below: Channel, step: Callable[[], AbstractContextManager[Control]]) -> None:
        super().__init__(below.grid, below)
        self._step = step
        self._online: tuple[float, list[int]] | None = None  # (time of the query, node ids)
        self._nodes: dict[str, int] = {}  # unanswered message's id -> node id

    def online(self, age_s: float = _NODES_S) -> list[int]:
        """Return the nodes that are online, from a cache that is at most ``age_s`` old."""
        cached = self._online
        is_local = is_own_grid(self.grid)
        if is_local or cached is None or time.monotonic() - cached[0] >= age_s:
            cached = self._online = time.monotonic(), super().get_node_ids()
        return cached[1]

    def get_node_ids(self) -> list[int]:
        """Return the nodes from which a reply may still come."""
        online = self.online()
        with self._step() as control:
            return list(control.detector.awaited().union(online))

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids."""
        messages = list(messages)
        ids = super().push_messages(messages)
        self._nodes.update({m.metadata.message_id: m.metadata.dst_node_id for m in messages})
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        online = self.online(age_s=0.0)
        with self._step() as control:
            skipped = control.detector.awaited().difference(online)
            skipped |= control.detector.may_go_offline(control.now)
        to_pull = [id for id in message_ids if self._nodes.get(id) not in skipped]
        replies = super().pull_messages(to_pull) if to_pull else []
        for reply in replies:
            node_id = self._nodes.pop(reply.metadata.reply_to_message_id, None)
            if node_id is not None and _is_from_node(reply):
                with self._step() as control:
                    control.detector.add_reply(control.now, node_id)
        return replies


def _is_from_node(reply: Message) -> bool:
    """Return whether a SuperNode sent this reply, rather than the SuperLink on its behalf."""
    return not reply.has_error() or reply.error.code not in OFFLINE


def _message_for(
    action: actions.ForFlower, invitation: bytes, config: LeaseConfig, round_s: float
) -> Message:
    if isinstance(action, actions.Forward):
        return unpack(b"".join(action.message.pieces))
    if isinstance(action, actions.AskWho):
        # The probe expires, or a SuperNode whose lease is alive would have to answer all probes at
        # the lease's end.
        return join_request(action.node_id, ttl_s=2 * rules.REPEAT_S)
    address, certificate = action.site.peer
    request = LeaseRequest(
        invitation=invitation,
        address=address,
        certificate=certificate,
        call_s=config.call_s,
        silence_s=config.silence_s,
        hung_up_s=config.hung_up_s,
        return_s=config.peer_timeout_s,
        round_s=min(round_s, config.timeout_s, MAX_SECONDS),  # it rests on the nodes' reports
    )
    content = RecordDict({RECORD: ConfigRecord(request.to_values())})
    if action.site.initial is not None:
        content[INITIAL_RECORD] = action.site.initial
    message = Message(content, action.node_id, MessageType.TRAIN)
    # The lease's message must outlive all messages of its last round.
    extra_s = math.inf if config.keeps_clients else 16 * config.timeout_s
    message.metadata.ttl = min(message.metadata.ttl + extra_s, MAX_SECONDS)
    return message


def _parse_ending(reply: Message) -> LeaseReply | Error:
    """Parse the reply that ends a lease. If it is unreadable, the lease counts as never begun."""
    if reply.has_error():
        return reply.error
    record = reply.content.get(RECORD)
    values = dict(record.items()) if isinstance(record, ConfigRecord) else {}
    try:
        ending = read(LeaseReply, values, "the node")
    except GossipError as error:
        # The node may have taken any message, and no message may run twice.
        return LeaseReply(ending="uncalled", reason=str(error), taken=MAX_COUNT)
    arrays = reply.content.array_records.get(LAST_REPLY, ArrayRecord())
    return replace(ending, reply=b"".join(array.data for array in arrays.values()))
