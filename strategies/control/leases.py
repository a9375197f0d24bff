"""The leases of a run: when they begin and end, and which way each message takes."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from logging import DEBUG, INFO

from flwr.app import ArrayRecord, ConfigRecord, Error, Message

from ...server_free.errors import GossipError, WireError
from ...server_free.flower_internals import ErrorCode, unpack_reply
from ...server_free.lease_messages import LeaseReply
from ...server_free.messages import MAX_COUNT, MAX_TEXT, RECORD, read
from ...server_free.peers.orders.lines import AtDesk, Event, Gone, Lines, Unanswered
from ...server_free.peers.orders.ways import PeerAddress
from ...server_free.support.logs import WaitLog, brief, listed, log
from .contact import Contact, LineState
from .fallbacks import Fallbacks
from .gate import Gate, GateStep
from .lease import Lease, LeaseSite, PackedMessage, Phase
from .reply_box import ReplyBox
from .terms import Terms

_LOOK_S = 2.0
"""Seconds between two looks at the sites whose leases are missing."""

_SLOW_BYTES_PER_S = 1e6

REFUSED = "Flower accepts no message for it: its SuperNode has left, or Flower's log says why"

_ABANDONED = LeaseReply(ending="cut", reason="the node is absent", taken=MAX_COUNT)


@dataclass(slots=True)
class Leases:
    """The state of all leases, by Flower node id. Any thread may call its methods.

    Only :meth:`wait_for_turn` waits. What goes through Flower is left for :meth:`for_flower`.
    """

    lines: Lines
    box: ReplyBox
    terms: Terms
    contact: Contact
    changed: threading.Event = field(default_factory=threading.Event)
    """Set when there is something to send through Flower, or to expect from it."""
    fallbacks: Fallbacks = field(default_factory=Fallbacks)
    _lock: threading.RLock = field(default_factory=threading.RLock)
    _leases: dict[int, Lease] = field(default_factory=dict)
    _held: set[int] = field(default_factory=set)  # the sites of the latest call of hold
    _invited: dict[int, float] = field(default_factory=dict)  # with the time of that
    _gate: Gate | None = None
    _needs_gate: bool = True  # the next leases are new for all nodes
    _due_at: float = math.inf
    _used_at: float = 0.0  # the latest time at which the run had an order for the nodes
    _num_rounds: int = 0  # of the current leases
    _for_flower: list[PackedMessage] = field(default_factory=list)

    # ----- called by the run

    def hold(self, sites: Mapping[int, LeaseSite], removed: Collection[int] = ()) -> None:
        """Give a lease to each of the ``sites`` that can have one.

        Other nodes keep a lease that has begun, unless they are ``removed`` or replaced: a site
        that was only cut off returns over it.
        """
        with self._lock:
            self._held = set(sites)
            self.contact.expect({node_id: site.name for node_id, site in sites.items()})
            self._invited = {id: at for id, at in self._invited.items() if id not in sites}
            for node_id in self._leases.keys() - sites.keys() - self._entering():
                other = self._leases[node_id]
                if other.phase is not Phase.LIVE or (other.is_silent and node_id in removed):
                    # Flower may have lost the lease's message or its reply. The requests to join
                    # again must not wait behind that.
                    self.lines.end(node_id)
                    _settle_running(self.box, other, _ABANDONED)
                    self._remove(node_id, None)
                elif node_id in removed:
                    other.expire(None)
            for node_id, site in sites.items():
                self._provide(node_id, site)
            if self._needs_gate:
                self._needs_gate = False
                # A node that still works on an earlier message follows when it is done.
                busy = {node_id for node_id, lease in self._leases.items() if lease.running}
                awaited = {node_id: site for node_id, site in sites.items() if node_id not in busy}
                self._gate = _gate_for(awaited, self.terms, self.contact)
            self._used_at = time.monotonic()
            self._advance()

    def invite(self, node_id: int, site: LeaseSite) -> bool:
        """Begin the lease of a site that wants to enter; return False while it is starting."""
        with self._lock:
            self._invited.setdefault(node_id, time.monotonic())
            self.contact.follow(node_id, site.name)
            self._provide(node_id, site)  # each time, since an earlier lease may just have ended
            return node_id not in self._entering() or self._leases[node_id].has_begun

    def begin_rounds(self, num_rounds: int, sites: Mapping[int, LeaseSite]) -> None:
        """Renew all leases before these rounds, if that is due; only ``sites`` get a new one."""
        with self._lock:
            has_too_many = self._num_rounds + num_rounds > (self.terms.num_rounds or math.inf)
            is_due = has_too_many or time.monotonic() >= self._due_at
            if is_due and self._num_rounds:  # new leases serve at least one segment
                log(DEBUG, "The leases end, and new ones are asked for.")
                self._expire_all(new=self._entering() - sites.keys())
                self.hold(sites)
            self._num_rounds += num_rounds

    def keep(self, sites: Mapping[int, LeaseSite], removed: Collection[int] = ()) -> None:
        """Keep the leases of a run that has no order yet, and renew them if that is due.

        After ``flwr stop``, only leases that have begun can still deliver the final model.
        """
        with self._lock:
            self._used_at = time.monotonic()
            if self._used_at >= self._due_at:
                self._expire_all()
            # Not each time, or a site that is offline would be asked for a lease again and again.
            if self._needs_gate or sites.keys() != self._held:
                self.hold(sites, removed)

    def wait_for_turn(self) -> None:
        """Wait until the leases have begun, so that this time counts toward no order's timeout."""
        waiting = WaitLog()
        while True:
            gate = self._gate
            if gate is None or gate.opened.wait(_LOOK_S):
                return
            self.box.check()
            if self.contact.is_in_outage:
                waiting.restart()
                continue
            with self._lock:
                leases = {id: self._leases[id] for id in gate.awaited & self._leases.keys()}
                missing = {id: one.site for id, one in leases.items() if not one.has_begun}
            names = listed([site.name for site in missing.values()])
            waiting.update(
                f"the SuperNodes may be down or work for another run: still waiting for {names}"
            )
            # Flower takes a minute to miss a machine that has died since its last lease. Behind a
            # relay, a closed port says nothing.
            if self._num_rounds and len(missing) < len(leases) and not self.terms.has_relays:
                down = _down_among(missing, self.terms.peer_timeout_s)
                with self._lock:
                    gate.awaited.difference_update(down)
                    self._advance()

    def accept(self, node_id: int) -> bool:
        """Return whether a message for this node goes over its lease."""
        with self._lock:
            self.fallbacks.add_message(node_id)
            return self.has_lease(node_id)

    def send(self, parcel: PackedMessage) -> None:
        """Send a message for which :meth:`accept` was true; its reply comes to the reply box."""
        node_id = parcel.bare.metadata.dst_node_id
        with self._lock:
            lease = self._leases.get(node_id)
            if lease is not None:
                lease.waiting.append(parcel)
                self._advance_one(node_id, lease)
            else:  # it has just ended
                self._for_flower.append(parcel)
                self.changed.set()

    def has_lease(self, node_id: int) -> bool:
        """Return whether the node has a lease now, which may still be starting."""
        with self._lock:
            return node_id in self._leases

    def is_serving(self, node_id: int) -> bool:
        """Return whether the node's ClientApp runs, and would take a message at once."""
        with self._lock:
            lease = self._leases.get(node_id)
            if lease is None or lease.is_expired or lease.running:
                return False
            return lease.phase is Phase.LIVE

    @property
    def left_s(self) -> float:
        """Seconds until the leases are due."""
        return min(self.terms.lease_s, max(0.0, self._due_at - time.monotonic()))

    def end(self, kept: Collection[str]) -> None:
        """End all leases. Only the messages with the ids ``kept`` are still answered."""
        with self._lock:
            self.box.forget(self.box.ids().difference(kept))
            self._gate = None
            for lease in self._leases.values():
                lease.expire(None)
            self._advance()
            self.changed.set()

    def nodes(self, only_idle: bool = False) -> set[int]:
        """Return the nodes whose leases are not over."""
        with self._lock:
            return {id for id, one in self._leases.items() if not (only_idle and one.running)}

    # ----- called by the threads of the keeper

    @property
    def is_changing(self) -> bool:
        """True while leases begin or end."""
        with self._lock:
            return any(lease.is_changing for lease in self._leases.values())

    def watch(self, online: Collection[int]) -> dict[int, Message]:
        """Act on silence, and on the time that has passed; ``online`` are Flower's nodes.

        Returns node -> the message of its lease, if that may have ended without a word.
        """
        with self._lock:
            leases, now = self._leases, time.monotonic()
            live = {id: one for id, one in leases.items() if one.phase is Phase.LIVE}
            states = {id: _line_state(self.lines, id, one) for id, one in live.items()}
            busy = [node_id for node_id, lease in live.items() if lease.is_dismissed]
            lost = self.contact.update(online, states, busy, self.lines.lacks_relay)
            for node_id in lost.keys() & live.keys():
                if _give_up(self.box, live[node_id], lost[node_id]):
                    self.lines.dismiss(node_id)

            # Overdue leases end while the project's code waits, perhaps for another run to end.
            running = {one.running.id for one in leases.values() if one.running}
            if running & self.box.ids() - self.box.ids_of_project():
                self._used_at = now
            elif now >= max(self._due_at, self._used_at + self.terms.unused_s):
                log(DEBUG, "The leases end, since the run has no order for its nodes.")
                self._expire_all()
            doubtful = {
                id: one for id, one in leases.items() if _may_be_lost(id, one, self.contact)
            }
            return {node_id: one.request for node_id, one in doubtful.items() if one.request}

    def for_flower(self) -> tuple[list[Message], list[PackedMessage]]:
        """Return the messages that begin leases now, and those that take Flower's way after all."""
        with self._lock:
            self._advance()
            now, requests = time.monotonic(), []
            for node_id, lease in self._leases.items():
                if lease.phase is Phase.DUE and now >= lease.not_before:
                    invitation = self.lines.invite(node_id, PeerAddress.of(lease.site.join_reply))
                    requests.append(lease.ask(node_id, invitation, self.terms))
            parcels, self._for_flower = self._for_flower, []
            return requests, [one for one in parcels if self.box.is_wanted(one.id)]

    def add_event(self, event: Event) -> None:
        """Take in what has come from a node's peer."""
        with self._lock:
            lease = self._leases.get(event.node)
            if lease is None or lease.phase not in (Phase.ASKED, Phase.LIVE):
                return
            if isinstance(event, AtDesk):
                lease.phase = Phase.LIVE
                lease.is_silent = False
                self.fallbacks.add_call(event.node)
                self._advance()
            elif isinstance(event, Unanswered):  # before that, the client may not have started
                lease.is_silent = lease.phase is Phase.LIVE
                lease.was_silent |= lease.is_silent
                self.changed.set()
            elif isinstance(event, Gone):  # Flower's reply will say why
                if event.crashed:  # that may take a minute, in which further orders are written
                    self.fallbacks.add_crash(event.node)
                    self.contact.add_crash(event.node)
                self._hang_up(event.node, lease)
            elif lease.running and event.number == lease.num_sent:
                asked = lease.running.bare
                if event.is_final:
                    lease.finish()
                _deliver(self.box, event.data, asked, event.is_final)
                self._advance_one(event.node, lease)

    def add_reply(self, reply: Message) -> None:
        """Take in Flower's reply to the message of a lease, which is then over."""
        node_id = reply.metadata.src_node_id
        with self._lock:
            lease = self._leases.get(node_id)
            if lease is None or not lease.is_ended_by(reply):  # it was abandoned
                return
            problem = self.lines.problem(node_id) if lease.phase is Phase.ASKED else ""
            self.lines.end(node_id)
            if reply.has_error() and _is_only_lost(reply.error, self.contact.is_lost(node_id)):
                if lease.is_silent:  # its machine may have restarted
                    self.fallbacks.add_crash(node_id)
                if lease.running:  # the node may have taken it, and none must run twice
                    self.box.put_error(lease.running.bare, reply.error)
                is_wanted = self.contact.is_counted(node_id)
                self._remove(node_id, lease.next_one() if is_wanted else None)
                return
            if reply.has_error():
                self.fallbacks.add_crash(node_id)
                if reply.error.code == ErrorCode.CLIENT_APP_CRASHED and lease.has_answered:
                    self.fallbacks.log_crash(lease.site)
                _pass_on_error(self.box, lease, reply.error)
                self._remove(node_id, lease.successor)
                return
            told = _read_reply(reply)
            _settle_running(self.box, lease, told)
            had_outage = self.contact.outages.has_any(since=lease.asked_at)
            # In an outage the sites need their network anyway, and Flower's way is slow.
            if told.ending == "silent" and had_outage:
                self._remove(node_id, lease.next_one(), is_unreached=self.contact.is_in_outage)
            elif told.ending == "told":
                self._remove(node_id, lease.successor)
            elif told.ending != "uncalled":
                self.fallbacks.log_cut(lease.site, told.reason)
                if not lease.waiting:
                    self.fallbacks.add_cut(node_id)
                self._remove(node_id, None)
            elif self.fallbacks.retries(node_id, had_outage, self.terms.lease_s):
                self._remove(node_id, lease.next_one(), is_unreached=True)
            else:
                self.fallbacks.add_uncalled(node_id, lease.site)
                if not lease.is_expired or lease.successor:  # else it was not needed any more
                    self.fallbacks.log_uncalled(lease.site, told.reason or problem)
                self._remove(node_id, None)

    # ----- with the lock held

    def _provide(self, node_id: int, site: LeaseSite) -> None:
        self.fallbacks.retry_if_moved(node_id, site)
        lease = self._leases.get(node_id)
        if lease is None and self.fallbacks.allows_lease(node_id):
            self._leases[node_id] = Lease(site)
            self.changed.set()
        elif lease is not None and not lease.goes_on_with(site):
            lease.expire(Lease(site))

    def _entering(self) -> set[int]:
        """Return the invited nodes whose leases are kept for them.

        A lease that ended before its node is let in would have to start again, perhaps forever.
        """
        since = time.monotonic() - self.terms.longest_wait_s
        return {id for id, at in self._invited.items() if at > since and id in self._leases}

    def _expire_all(self, new: Collection[int] = ()) -> None:
        """Let the leases end, so that the next :meth:`hold` asks for new ones together."""
        for node_id, lease in self._leases.items():
            # One that was asked for is still new, and a lost site returns over its own.
            is_new = lease.phase is Phase.ASKED or node_id in new
            if not is_new and not self.contact.is_lost(node_id):
                lease.expire(None)
        self.fallbacks.retry_older(self.terms.lease_s)
        self._needs_gate = True
        self._due_at = math.inf
        self._num_rounds = 0

    def _advance(self) -> None:
        if self._gate:
            self._pass_gate(self._gate)
        for node_id, lease in list(self._leases.items()):
            self._advance_one(node_id, lease)

    def _pass_gate(self, gate: Gate) -> None:
        now = time.monotonic()
        awaited = [self._leases[node_id] for node_id in gate.awaited & self._leases.keys()]
        begun = [lease for lease in awaited if lease.has_begun]
        missing = [lease.site.name for lease in awaited if not lease.has_begun]
        if missing and self.contact.is_in_outage:
            return
        step = gate.step(now - self.contact.outages.stood_s, len(begun), len(missing))
        if step is GateStep.RELEASE:
            text = "No ClientApp has started yet on %s, which may work for another run. %s"
            log(INFO, text, listed(missing), "The other nodes are released, and asked again.")
            not_before = now + gate.delay_s()
            for lease in begun:  # each attempt would send the initial arrays once more
                lease.expire(Lease(lease.site._replace(initial=None), not_before))
        elif step is not GateStep.WAIT:
            if step is GateStep.GIVE_UP:
                log(INFO, "The run begins its next round without waiting for %s.", listed(missing))
            self._gate = None
            gate.opened.set()
            self._due_at = now + self.terms.lease_s

    def _advance_one(self, node_id: int, lease: Lease) -> None:
        """End a lease or send its next message, if it is time for that."""
        if lease.is_expired and lease.phase is Phase.DUE:
            self._remove(node_id, lease.successor)
        elif lease.phase is not Phase.LIVE or lease.running:
            return
        elif lease.is_expired:
            self._hang_up(node_id, lease)
        elif self._gate is None:
            while lease.waiting and not self.box.is_wanted(lease.waiting[0].id):
                lease.waiting.popleft()
            if lease.waiting:
                self.lines.send(node_id, *lease.take_next())

    def _hang_up(self, node_id: int, lease: Lease) -> None:
        self.lines.end(node_id)
        lease.phase = Phase.ENDED
        lease.changed_at = time.monotonic()
        self.changed.set()

    def _remove(self, node_id: int, successor: Lease | None, is_unreached: bool = False) -> None:
        """Pass the waiting messages of a lease that is over on to the next one, or to Flower."""
        waiting = self._leases.pop(node_id).waiting
        self.contact.end_line(node_id, is_unreached and successor is not None)
        if successor is None:
            self._for_flower += waiting
        else:
            successor.waiting.extend(waiting)
            self._leases[node_id] = successor
        self.changed.set()


def _gate_for(sites: Mapping[int, LeaseSite], terms: Terms, contact: Contact) -> Gate:
    initial = next((site.initial for site in sites.values() if site.initial), ArrayRecord())
    transfer_s = sum(len(array.data) for array in initial.values()) / _SLOW_BYTES_PER_S
    deadline = time.monotonic() - contact.outages.stood_s + terms.turn_s
    return Gate(set(sites), terms.longest_wait_s, deadline, transfer_s)


def _line_state(lines: Lines, node_id: int, lease: Lease) -> LineState:
    heard_at, is_refused = lines.signs(node_id)
    return LineState(heard_at, lease.is_silent, is_refused, lines.problem(node_id))


def _give_up(box: ReplyBox, lease: Lease, reason: str) -> bool:
    """Answer the messages of a lost node; return whether its client must be told of that."""
    error = Error(ErrorCode.NODE_UNAVAILABLE, reason)
    while lease.waiting:
        box.put_error(lease.waiting.popleft().bare, error)
    if lease.running is None or lease.is_dismissed:
        return False
    box.put_error(lease.running.bare, error)
    lease.is_dismissed = True
    return True


def _may_be_lost(node_id: int, lease: Lease, contact: Contact) -> bool:
    """Return whether a reboot or an outage may have swallowed a lease's message, or its reply."""
    has_met_outage = lease.is_changing and contact.outages.has_any(since=lease.changed_at)
    # A line that returns may only deliver the last words of a client that has ended meanwhile.
    has_met_silence = lease.is_silent or (lease.was_silent and lease.phase is Phase.ENDED)
    return (has_met_silence or has_met_outage) and contact.has_supernode(node_id)


def _is_only_lost(error: Error, is_node_lost: bool) -> bool:
    """Return whether Flower has given up the message of a lease, whose node has not ended."""
    if error.code == ErrorCode.NODE_UNAVAILABLE:
        return not is_node_lost and error.reason != REFUSED
    return bool(error.code == ErrorCode.MESSAGE_UNAVAILABLE)


def _down_among(sites: Mapping[int, LeaseSite], timeout_s: float) -> list[int]:
    with ThreadPoolExecutor(16) as pool:
        answers = pool.map(lambda site: site.is_down(timeout_s), sites.values())
        return [node_id for node_id, is_down in zip(sites, answers, strict=True) if is_down]


def _read_reply(reply: Message) -> LeaseReply:
    """Return a node's last word. One that cannot be read counts as a lease that never began."""
    record = reply.content.get(RECORD)
    values = dict(record.items()) if isinstance(record, ConfigRecord) else {}
    try:
        return read(LeaseReply, values, "the node")
    except GossipError as error:
        # It may have taken any message, and none must run twice.
        return LeaseReply(ending="uncalled", reason=str(error), taken=MAX_COUNT)


def _deliver(box: ReplyBox, data: bytes, asked: Message, is_final: bool = True) -> None:
    try:
        reply = unpack_reply(data, asked)
    except WireError as error:
        box.put_error(asked, Error(ErrorCode.UNKNOWN, f"its reply is invalid: {error}"))
        return
    if is_final:
        box.put(reply)
    elif reply.has_content():
        box.put_interim(reply, len(data))


def _settle_running(box: ReplyBox, lease: Lease, told: LeaseReply) -> None:
    """Answer the message that was running when a client ended its lease, or let it wait again."""
    running = lease.finish()
    if running is None:
        return
    if told.taken < lease.num_sent:
        lease.waiting.appendleft(running)
    elif told.reply:
        _deliver(box, told.reply, running.bare)
    else:
        reason = f"its reply was lost when its lease ended: {brief(told.reason, MAX_TEXT)}"
        box.put_error(running.bare, Error(ErrorCode.REPLY_MESSAGE_UNAVAILABLE, reason))


def _pass_on_error(box: ReplyBox, lease: Lease, error: Error) -> None:
    """Give the error of a lease's own message to those that would have got it without a lease."""
    running = lease.finish()
    if running is not None:
        lease.waiting.appendleft(running)
    if error.code == ErrorCode.NODE_UNAVAILABLE:
        num_failed = len(lease.waiting)
    else:  # a ClientApp that dies between two messages has lost nothing
        num_failed = int(running is not None or (lease.num_sent == 0 and bool(lease.waiting)))
    for _ in range(num_failed):
        box.put_error(lease.waiting.popleft().bare, error)
