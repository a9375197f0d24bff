"""A deployment around the real ``Control``, in simulated time: Flower, sites, lines and a run.

A test gives it a script of events, each with its time, and reads what has happened. Hours take
milliseconds. The tests on real peers show that the sites here behave as real ones do.
"""

import math
from collections import Counter, deque
from dataclasses import dataclass, field
from random import Random

from flwr.app import Error, RecordDict

from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.messages.leases import Absences, LeaseReply
from flwr_gossip.server_free.peers.orders.events import ClientReport, Connected, Gone, Unanswered
from flwr_gossip.strategies.control.machine import actions
from flwr_gossip.strategies.control.machine.control import REPEAT_S, Control
from flwr_gossip.strategies.control.machine.failure_detector import ConnectionState, HealthCheck
from flwr_gossip.strategies.control.machine.lease_config import LeaseConfig

TIMEOUT_S, PEER_TIMEOUT_S = 900.0, 10.0
START_S, WORK_S, OFFLINE_S = 4.0, 5.0, 45.0
"""The start of a ClientApp, an order, and the time after which Flower misses a node."""


@dataclass
class Line:
    """The ServerApp's end of a lease."""

    action: object
    heard_at: float
    queue: deque = field(default_factory=deque)
    is_heard: bool | None = None
    num_sent: int = 0
    dismissed: int = 0
    without: frozenset = frozenset()


@dataclass
class Client:
    """A ClientApp that works on a message of Flower: a lease, or a single order."""

    message: object
    action: object
    began: float
    heard_at: float | None = None
    taken: int = 0
    order: str | None = None
    done_at: float = 0.0
    linked_at: dict = field(default_factory=dict)
    """Node -> the last time in this order at which its peer has answered, or the order's start."""
    unsent: bytes = b""


@dataclass
class Site:
    cut_at: float | None = None
    """Since when it reaches nobody."""
    is_uncallable: bool = False
    """True if only the ServerApp's line to it is broken."""
    is_dead: bool = False
    """True if its machine refuses connections."""
    side: int = 0
    swallows: int = 0
    """The number of further messages of Flower, or replies, that get lost."""
    has_lost_message: bool = False
    """True if one of Flower has got lost, with no error in its place."""
    client: Client | None = None
    inbox: deque = field(default_factory=deque)
    outbox: deque = field(default_factory=deque)
    leases: int = 0
    questions: int = 0


@dataclass
class Order:
    """One round, as the ServerApp has seen it."""

    asked: frozenset
    began: float
    replied: set = field(default_factory=set)
    failed: dict = field(default_factory=dict)
    ended: float = math.inf


class Deployment:
    """Node numbers and Flower node ids are the same here."""

    def __init__(self, num_nodes, script=(), *, rounds_per_lease=None, seed=0, **terms):
        self.terms = LeaseConfig(TIMEOUT_S, PEER_TIMEOUT_S, rounds_per_lease, **terms)
        self.control = Control(self.terms, Random(seed))
        self.now = 0.0
        self.script = deque(sorted(script, key=lambda event: event[0]))
        self.lacks_relay = self.is_stopped = False
        self.sites = [Site() for _ in range(num_nodes)]
        self.live = set(range(num_nodes))
        self.lines = {}
        self.pending = {}  # Flower's unanswered messages -> their time
        self.orders = []
        self.answers = {}  # message id -> all its answers
        self.ran = Counter()  # message id -> how often a client has begun it
        self.through_flower = []
        self.outages = []  # the times at which they have begun and ended
        self.log = []
        self.longest_wait_s = 0.0  # for leases, without outages
        self._changed_at = 0.0

    # ----- the events of a script; each is for all nodes unless some are named

    def cut(self, *nodes):
        for site in self._sites(nodes):
            site.cut_at = self.now if site.cut_at is None else site.cut_at

    def cut_lines(self, *nodes):
        for site in self._sites(nodes):
            site.is_uncallable = True

    def split(self, *sides):
        """Let the sites of each side reach only each other, and the ServerApp."""
        for number, side in enumerate(sides):
            for site in self._sites(side):
                site.side = number

    def mend(self, *nodes):
        for site in self._sites(nodes):
            site.cut_at, site.is_uncallable, site.is_dead, site.side = None, False, False, 0

    def lose_power(self, *nodes):
        self.cut(*nodes)
        for site in self._sites(nodes):
            site.has_lost_message |= bool(site.client or site.outbox)
            site.client = None
            site.outbox.clear()

    def kill(self, *nodes):
        self.lose_power(*nodes)
        for site in self._sites(nodes):
            site.is_dead = True

    def crash(self, node):
        site = self.sites[node]
        if site.client:
            if self._line_of(node):
                self.control.add_event(Gone(node, "it has crashed", crashed=True))
            self._reply(site, Error(ErrorCode.CLIENT_APP_CRASHED, "it died"))

    def last_words(self, node):
        self.control.add_event(Gone(node, "its client has closed its desk", crashed=False))

    def swallow(self, node):
        self.sites[node].swallows += 1

    def stop(self):
        self.is_stopped = True

    def _sites(self, nodes):
        return [self.sites[node] for node in nodes] or self.sites

    # ----- the run

    def run(self, num_rounds):
        """Give an order to the live nodes in each round. One that fails returns once it can."""
        for _ in range(num_rounds):
            self.live |= {node for node in self._online() if self._may_return(node)}
            if not self.live:
                break
            self.control.hold(self.leased_sites())
            self._wait_for_turn()
            self.control.begin_rounds(1, self.leased_sites())
            self._wait_for_turn()
            self._carry_out()
        return self

    def wait(self, seconds):
        until = self.now + seconds
        while self.now < until:
            self._step()

    def _may_return(self, node):
        site = self.sites[node]
        if self.live and self.orders and node in self.orders[-1].failed:
            return False  # its reply to a join request takes longer
        is_free = site.client is None or site.client.order is None
        return site.cut_at is None and is_free and not self.control.detector.is_lost(node)

    def leased_sites(self):
        return {node: _lease_site(node) for node in sorted(self.live)}

    def _wait_for_turn(self):
        began = self._without_outages()
        while self.control.is_starting:
            self._step()
            if not self.control.detector.outage:
                missing = self.control.worth_probing()
                self.control.begin_without([node for node in missing if self.sites[node].is_dead])
        self.longest_wait_s = max(self.longest_wait_s, self._without_outages() - began)

    def _carry_out(self):
        order, control = Order(frozenset(self.live), self.now), self.control
        self.orders.append(order)
        awaited = {node: f"{len(self.orders)}/{node}" for node in sorted(order.asked)}
        for node, id in awaited.items():
            self.answers[id] = []
            parcel = actions.PackedMessage(id, node, self.now + 12 * 3600, False, [id.encode()])
            if control.accept(node):
                control.send(parcel)
            else:
                self._act(actions.Forward(parcel), is_direct=True)
        deadline = self._without_outages() + TIMEOUT_S
        while awaited and self._stopwatch() < deadline:
            self._step()
            for node in [node for node, id in awaited.items() if self.answers[id]]:
                reply = self.answers[awaited.pop(node)][0]
                if isinstance(reply, Error):
                    self._fail(node, reply.reason)
                    control.tell(awaited, Absences(failed=frozenset(order.failed)))
                else:
                    order.replied.add(node)
        for node in awaited:
            self._fail(node, "timeout")
        control.withdraw(list(awaited.values()))
        order.ended = self.now

    def _fail(self, node, reason):
        self.live.discard(node)
        self.orders[-1].failed[node] = reason

    def _without_outages(self):
        return self.now - self.control.detector.stood_s(self.now)

    def _stopwatch(self):
        detector = self.control.detector
        return detector.last_seen_at(self.now) - detector.stood_s(self.now)

    # ----- the time

    def _step(self):
        """Let some time pass, and more when nothing has happened for long."""
        self._take_actions()
        calm_s = self.now - self._changed_at
        step_s = 1.0 if calm_s < 200 else 5.0 if calm_s < 1000 else 120.0
        if self.script:
            step_s = max(1.0, min(step_s, self.script[0][0] - self.now))
        self.now += step_s
        self.control.set_time(self.now)
        while self.script and self.script[0][0] <= self.now:
            _, name, *arguments = self.script.popleft()
            getattr(self, name)(*arguments)
            self._changed_at = self.now
            self._take_actions()
        for node, site in enumerate(self.sites):
            self._work(node, site)
            self._listen(node)
            self._take_actions()
        self._pull()
        lines = {node: self._line_state(node) for node in self.control.connected_nodes()}
        self.control.tick(
            HealthCheck(self._online(), lines, self.lacks_relay, self.is_stopped, self.now)
        )
        self._take_actions()

    def _take_actions(self):
        for action in self.control.take_actions():
            self._act(action)
            if not isinstance(action, actions.Log | actions.AskWho | actions.Hurry):
                self._changed_at = self.now

    def _act(self, action, is_direct=False):
        line = self.lines.get(getattr(action, "node_id", None))
        match action:
            case actions.AskLease(node):
                self.lines[node] = Line(action, self.now)
                self._push(node, (action, False))
            case actions.AskWho(node):
                self._push(node, (action, False))
            case actions.Forward(parcel):
                self.through_flower.append(parcel.id)
                self._push(parcel.node_id, (action, is_direct))
            case actions.Send(_, pieces):
                line.queue.append(pieces[0].decode())
                line.num_sent += 1
                line.without = frozenset()
            case actions.Tell(_, note) if line:
                line.without = note.failed
            case actions.Dismiss():
                line.dismissed = line.num_sent
            case actions.HangUp(node):
                self.lines.pop(node, None)
            case actions.Answer(id, reply):
                self.answers[id].append(reply)
            case actions.RecordOutage(at):
                self.outages.append(at)
            case actions.Log(_, text):
                self.log.append(text)

    # ----- Flower

    def _online(self):
        sites = enumerate(self.sites)
        return [n for n, site in sites if site.cut_at is None or self.now < site.cut_at + OFFLINE_S]

    def _push(self, node, sent):
        id = object()
        self.pending[id] = (node, *sent, self.now)
        self.sites[node].inbox.append(id)

    def _reply(self, site, body):
        site.outbox.append((site.client.message, body))
        site.client = None

    def _pull(self):
        detector, replies = self.control.detector, []
        for node, site in enumerate(self.sites):
            while site.outbox and site.cut_at is None:
                id, body = site.outbox.popleft()
                if id in self.pending and not _swallows(site):
                    detector.add_reply(self.now, node)
                    replies.append((self.pending.pop(id), body))
        present = detector.awaited().union(self._online())
        for id, sent in list(self.pending.items()):
            node, action, _, sent_at = sent
            is_question = isinstance(action, actions.AskWho)
            if node not in present or (is_question and self.now > sent_at + 2 * REPEAT_S):
                del self.pending[id]
                if not is_question:
                    replies.append((sent, Error(ErrorCode.NODE_UNAVAILABLE, "the node is offline")))
        for (node, action, is_direct, _), body in replies:
            if is_direct:
                self.answers[action.message.id].append(body)
            elif isinstance(action, actions.Forward):
                self.control.answer([actions.Answer(action.message.id, body)])
            elif isinstance(action, actions.AskLease):
                self.control.add_ending(node, action.number, body, "no answer")
            else:
                lost = Error(ErrorCode.MESSAGE_UNAVAILABLE, "its SuperNode was restarted")
                self.control.add_ending(node, action.number, lost)
            self._take_actions()

    # ----- the sites

    def _is_reached(self, node):
        site = self.sites[node]
        return site.cut_at is None and not site.is_uncallable

    def _line_of(self, node):
        """Return the line of a node if it leads to its client now."""
        line, client = self.lines.get(node), self.sites[node].client
        is_its = line and client and client.action == line.action
        is_ready = is_its and self._is_reached(node) and self.now >= client.began + START_S
        return line if is_ready else None

    def _line_state(self, node):
        line = self.lines[node]
        return ConnectionState(line.heard_at, self.sites[node].is_dead, "no answer")

    def _listen(self, node):
        line = self.lines.get(node)
        if line is None:
            return
        if self._line_of(node):
            line.heard_at = self.now
        elif line.is_heard is not False and self.now >= line.heard_at + self.terms.call_s:
            line.is_heard = False
            self.control.add_event(Unanswered(node, "no answer"))

    def _work(self, node, site):
        while site.client is None and site.inbox and site.cut_at is None:
            id = site.inbox.popleft()
            if id in self.pending and not _swallows(site):
                self._begin(site, id)
        client = site.client
        if client is None or self.now < client.began + START_S:
            return
        if isinstance(client.action, actions.AskLease):
            self._serve(node, site, client)
        elif self.now >= client.began + START_S + WORK_S:
            self._reply(site, RecordDict())

    def _begin(self, site, id):
        action = self.pending[id][1]
        site.client = Client(id, action, self.now)
        site.leases += isinstance(action, actions.AskLease)
        site.questions += isinstance(action, actions.AskWho)
        if isinstance(action, actions.Forward):
            self.ran[action.message.id] += 1

    def _serve(self, node, site, client):
        line = self._line_of(node)
        if line:
            client.heard_at = self.now
            if not line.is_heard:
                line.is_heard = True
                self.control.add_event(Connected(node))
        if client.order and self._may_finish(node, line, client):
            client.unsent, client.order = client.order.encode(), None
        if line and client.unsent:
            self.control.add_event(ClientReport(node, client.taken, client.unsent, is_final=True))
            client.unsent = b""
        if client.order:
            return
        if line and line.queue:
            client.order, client.done_at = line.queue.popleft(), self.now + WORK_S
            asked = self.orders[int(client.order.split("/")[0]) - 1].asked
            client.linked_at = dict.fromkeys(asked, self.now)
            client.taken += 1
            self.ran[client.order] += 1
        elif not line and (ending := self._ending(node, client)):
            told = LeaseReply(ending=ending, reason="", taken=client.taken, reply=client.unsent)
            self._reply(site, told)

    def _ending(self, node, client):
        """Return how an idle client without a line ends now, if it does."""
        if client.heard_at is None:
            is_over = self.now >= client.began + START_S + self.terms.call_s
            return "uncalled" if is_over else None
        if self._is_reached(node):
            return "told"
        return "silent" if self.now >= client.heard_at + self.terms.silence_s else None

    def _may_finish(self, node, line, client):
        """Let a client that has trained finish, once each peer answers or has been given up."""
        linked = {one for one in client.linked_at if self._are_linked(node, one)}
        client.linked_at |= dict.fromkeys(linked, self.now)
        if self.now < client.done_at:
            return False
        if line and line.dismissed >= client.taken:
            return True
        lacking = client.linked_at.keys() - linked - (line.without if line else frozenset())
        return all(
            self.sites[one].is_dead or self.now >= client.linked_at[one] + PEER_TIMEOUT_S
            for one in lacking
        )

    def _are_linked(self, node, other):
        first, second = self.sites[node], self.sites[other]
        is_open = first.cut_at is None and second.cut_at is None and first.side == second.side
        return node == other or is_open


def _swallows(site):
    site.swallows, before = max(0, site.swallows - 1), site.swallows
    site.has_lost_message |= before > 0
    return before > 0


def _lease_site(node):
    reply = JoinReply(
        partition=node,
        num_partitions=0,
        name="",
        peer=f"site-{node}:1",
        host="",
        process=0,
        simulated=False,
    )
    return actions.LeaseSite(f"node {node}", reply)
