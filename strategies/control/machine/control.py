"""The ServerApp's state machine that starts and ends leases, routes messages, and drops nodes.

A *lease* keeps a ClientApp running, so that messages reach it through its peer; nodes without a
lease get theirs through Flower. Leases are renewed together, behind a barrier (the *gate*): a
SuperNode serves one run at a time, so two runs that each held some sites would deadlock. A silent
node is *lost*, unless most nodes are silent, which is an *outage*. The machine does no I/O: the
lease manager feeds it the time and events, and executes its actions.

A lease is ``DUE``, then ``ASKED`` for through Flower, ``LIVE`` once connected, and ``ENDED`` until
Flower's reply comes. An *expired* lease ends after its running message. An *uncalled* peer is one
that the ServerApp could not reach. ``Hurry`` asks for an early :meth:`Control.tick`.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import count
from logging import DEBUG, INFO, WARNING
from random import Random

from flwr.app import ArrayRecord, Error

from flwr_gossip.server_free.arrays.speeds import SLOW_BYTES_PER_S
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.flower_internals.error_replies import crashed
from flwr_gossip.server_free.messages import MAX_COUNT, MAX_TEXT
from flwr_gossip.server_free.messages.leases import Absences, LeaseReply
from flwr_gossip.server_free.peers.orders.events import Connected, Event, Gone, Unanswered
from flwr_gossip.server_free.support.causes import without_details
from flwr_gossip.server_free.support.logs import format_list, sanitize

from .actions import (
    Action,
    Answer,
    AskLease,
    AskWho,
    Dismiss,
    Forward,
    HangUp,
    Hurry,
    Interim,
    LeaseSite,
    Log,
    PackedMessage,
    Send,
    Tell,
)
from .failure_detector import FailureDetector, HealthCheck
from .gate import Gate, GateStep
from .lease import AHEAD_S, Calls, Lease, Phase
from .lease_config import LEASE_PER_START, LONGEST_LEASE_S, LeaseConfig

REPEAT_S = 60.0
"""Seconds between two :class:`.AskWho` probes of a node."""

OVERDUE_S = 60.0
"""A lease's message may be lost if starting or ending takes this plus twice the slowest start."""

_SLOW_START_S = 120.0
"""The assumed duration of the slowest start until one has been measured."""

REFUSED = "Flower accepts no message for it: its SuperNode has left, or Flower's log says why"


_ABANDONED = LeaseReply(ending="cut", reason="the node is absent", taken=MAX_COUNT)

_EXPIRED = "Error: Message Unavailable - The message has expired before its reply came."

_UNCALLED = (
    "The ServerApp cannot call the peer of {name}: {why}. Flower's messages carry its tasks "
    "instead, which takes several seconds for each. Check that peer's --advertise. Let the "
    "ServerApp's machine reach that port, or start 'flwr-gossip relay' and give the strategy "
    'relay="HOST:PORT".'
)

_UNSAVED = (
    "Flower saves Context.state only when a ClientApp ends normally. With a checkpoint, as under "
    "'flwr-gossip run', the node gets it back from its peer. Without one, what it has stored there "
    "since its start is lost, private layers included; rounds_per_message lets Flower save it more "
    "often."
)
_CRASHED = "The ClientApp of {name} has died. " + _UNSAVED
# A SuperNode gives up a ClientApp that misses its heartbeats, and reports that as a crash too.
_GIVEN_UP = (
    "Flower has given up the ClientApp of {name} after that site was silent, as a suspended "
    "machine is. " + _UNSAVED
)

_RESTARTED = (
    "The process of {name}'s script has ended before the run. The script starts again, without "
    "what its client kept between rounds, such as an optimizer's state. Unless the run has a "
    "checkpoint, Context.state and private layers may be lost too."
)


class Control:
    """The leases and messages of one grid's nodes, by Flower node id.

    A step consists of :meth:`set_time`, calls of other methods, and then :meth:`take_actions`. Each
    message gets exactly one :class:`.Answer`, unless its sender withdraws it.
    """

    def __init__(self, config: LeaseConfig, random: Random) -> None:
        self.now = 0.0
        self.detector = FailureDetector(config.call_s)
        self._config = config
        self._random = random
        self._actions: deque[Action] = deque()
        self._leases: dict[int, Lease] = {}
        self._calls: defaultdict[int, Calls] = defaultdict(Calls)
        self._numbers = count(1)
        self._held_sites: set[int] = set()  # the sites of the latest call of ``hold``
        self._invited: dict[int, float] = {}  # node -> time of its invitation
        self._probed_at: dict[int, float] = {}  # for the leases that may be lost
        self._crashed: set[int] = set()
        self._warned: dict[str, set[str]] = {}  # warning -> the sites that it has named
        self._gate: Gate | None = None
        self._needs_gate = True  # the next ``hold`` starts new leases for all nodes
        self._due_at = self._usual_due_at = math.inf
        self._latest_due_at = 0.0  # the limit for extensions of the current leases
        self._used_at = 0.0  # the latest time at which the run had an order for the nodes
        self._is_ended = False
        self._num_rounds = 0  # the rounds begun under the current leases
        self._open: dict[str, float] = {}  # unanswered message's id -> expiry time
        self._for_flower: list[PackedMessage] = []
        self._notices: dict[int, Absences] = {}  # node -> the notice about its latest message

    def set_time(self, now: float) -> None:
        """Begin a step. The time is in seconds, and never goes back."""
        self.now = now

    def take_actions(self) -> Iterator[Action]:
        """Yield each action that has not been taken yet."""
        while self._actions:
            yield self._actions.popleft()

    # ----- requests of the run

    def hold(self, sites: Mapping[int, LeaseSite], removed: Collection[int] = ()) -> None:
        """Give a lease to each of the ``sites`` that can have one.

        Other nodes keep a lease that has begun, unless they are ``removed`` or replaced: a site
        that was only disconnected returns over its old lease.
        """
        self._held_sites = set(sites)
        self.detector.expect({node_id: site.name for node_id, site in sites.items()})
        self._invited = {id: at for id, at in self._invited.items() if id not in sites}
        for node_id in self._leases.keys() - sites.keys() - self._entering():
            lease = self._leases[node_id]
            if lease.phase is not Phase.LIVE or (lease.is_silent and node_id in removed):
                # Flower may have lost the lease's message or its reply. Requests to rejoin must not
                # queue behind that lease.
                self._actions.append(HangUp(node_id))
                self.answer(lease.settle(_ABANDONED))
                self._remove(node_id, None)
            elif node_id in removed:
                lease.expire(None)
        for node_id, site in sites.items():
            self._provide(node_id, site)
        if self._needs_gate:
            self._needs_gate = False
            # A node that still works on an earlier message follows when it is done.
            busy = {node_id for node_id, lease in self._leases.items() if lease.running}
            self._gate = self._gate_for({id: site for id, site in sites.items() if id not in busy})
        self._used_at = self.now
        self._advance()

    def invite(self, node_id: int, site: LeaseSite) -> bool:
        """Begin the lease of a joining or returning site; return False while it is starting."""
        self._invited.setdefault(node_id, self.now)
        self.detector.follow(node_id, site.name)
        self._provide(node_id, site)  # each time, since an earlier lease may just have ended
        return node_id not in self._entering() or self._leases[node_id].has_begun

    def lease_ahead(self, node_id: int, site: LeaseSite) -> None:
        """Begin a lease speculatively for a node that has not joined, so that it joins over it.

        If ``site`` is out of date, the node joins through Flower, and this does not count as a
        failure.
        """
        if node_id not in self._leases and self._calls[node_id].allows_lease:
            self.detector.follow(node_id, site.name)
            self._leases[node_id] = Lease(site, is_ahead=True)
            self._actions.append(Hurry())

    def begin_rounds(self, num_rounds: int, sites: Mapping[int, LeaseSite]) -> None:
        """Count the next rounds, after renewing the leases if due; only ``sites`` get new ones."""
        has_too_many = self._num_rounds + num_rounds > (self._config.num_rounds or math.inf)
        is_due = has_too_many or self.now >= self._due_at
        if is_due and self._num_rounds:  # new leases serve at least one segment
            self._log(DEBUG, "The leases are due for renewal.")
            self._expire_all(new=self._entering() - sites.keys())
            self.hold(sites)
        self._num_rounds += num_rounds

    def extend(self, is_allowed: bool = True) -> None:
        """Postpone the renewal of leases that were slow to start; undo that unless ``is_allowed``.

        The leases are never due later than new leases would be. So another run that arrives after
        this call waits no longer for its turn, and no segment gets longer.
        """
        extended = min(self._latest_due_at, self.now + self._config.lease_s)
        self._due_at = max(self._usual_due_at, extended if is_allowed else 0.0)

    def keep(self, sites: Mapping[int, LeaseSite], removed: Collection[int] = ()) -> None:
        """Keep the leases of a run that has no order yet, and renew them if that is due.

        After ``flwr stop``, only leases that have begun can still deliver the final model.
        """
        self._used_at = self.now
        if self.now >= self._due_at:
            self._expire_all()
        # Not on every call, or an offline site would be asked for a lease again and again.
        if self._needs_gate or sites.keys() != self._held_sites:
            self.hold(sites, removed)

    def accept(self, node_id: int) -> bool:
        """Return whether a message for this node goes over its lease."""
        self._calls[node_id].is_cut = False
        return node_id in self._leases

    def send(self, message: PackedMessage) -> None:
        """Send a message for which :meth:`accept` was true."""
        self._open[message.id] = message.expires_at
        self._notices.pop(message.node_id, None)
        lease = self._leases.get(message.node_id)
        if lease is not None:
            lease.waiting.append(message)
            self._advance_one(message.node_id, lease)
        else:  # the lease has just ended
            self._for_flower.append(message)
            self._actions.append(Hurry())

    def withdraw(self, message_ids: Iterable[str]) -> None:
        """Cancel these messages: drop their replies, and do not send them if they are queued."""
        for message_id in message_ids:
            self._open.pop(message_id, None)

    def tell(self, node_ids: Iterable[int], notice: Absences) -> None:
        """Send a notice about each node's message: now, and after the message if that is queued."""
        for node_id in node_ids:
            self._notices[node_id] = notice
            self._actions.append(Tell(node_id, notice))

    def replace_unheard(self, restarted: set[int]) -> None:
        """Stop waiting for the unresponsive nodes among ``restarted``, which have new ids."""
        for node_id in restarted & self.detector.unheard():
            self.detector.dismiss(node_id, "its SuperNode has a new Flower node id")

    def end(self) -> None:
        """End all leases. Messages that were not withdrawn are still answered."""
        self._is_ended = True
        self._gate = None
        for lease in self._leases.values():
            lease.expire(None)
        self._advance()
        self._actions.append(Hurry())

    # ----- events

    def tick(self, health: HealthCheck) -> None:
        """Handle silent nodes and expired timers. Only this method sends through Flower.

        ``health`` must cover the :meth:`connected_nodes`. Raises ``NoNodesLeft`` if an outage has
        lasted too long.
        """
        self._lose_silent(health)
        self.expire_messages(list(self._open))
        # Overdue leases end while the project's code waits, perhaps for another run to end.
        running = [lease.running for lease in self._leases.values() if lease.running]
        if any(m.id in self._open and not m.is_of_project for m in running):
            self._used_at = self.now
        elif self.now >= max(self._due_at, self._used_at + self._config.unused_s):
            self._log(DEBUG, "The leases are due, and the run has no order for its nodes.")
            self._expire_all()
        for lease in self._leases.values():
            if lease.is_ahead and lease.has_begun and self.now >= lease.changed_at + AHEAD_S:
                lease.expire(None)
        self._ask_who()
        self._advance()
        self._actions += [Forward(m) for m in self._for_flower if m.id in self._open]
        self._for_flower = []
        for node_id, lease in self._leases.items():
            if lease.phase is Phase.DUE and self.now >= lease.not_before:
                lease.phase = Phase.ASKED
                lease.number = next(self._numbers)
                lease.requested_at = lease.changed_at = self.now
                self._actions.append(AskLease(node_id, lease.number, lease.site))

    def add_event(self, event: Event) -> None:
        """Handle an event on the connection to a node's peer."""
        lease = self._leases.get(event.node)
        if lease is None or lease.phase not in (Phase.ASKED, Phase.LIVE):
            return
        if isinstance(event, Connected):
            calls = self._calls[event.node]
            calls.start_s = min(calls.start_s or math.inf, self.now - lease.requested_at)
            calls.failed_at = math.inf
            lease.phase = Phase.LIVE
            lease.changed_at = self.now
            lease.is_silent = False
            self._advance()
        elif isinstance(event, Unanswered):  # a lease that is not live may be starting
            lease.is_silent = lease.phase is Phase.LIVE
            lease.was_silent |= lease.is_silent
            self._actions.append(Hurry())
        elif isinstance(event, Gone):  # Flower's reply will say why
            if event.crashed:  # that reply may take a minute, during which further orders are built
                lease.has_crashed = True
                self._crashed.add(event.node)
                self.detector.add_crash(event.node)
            self._hang_up(event.node, lease)
        elif lease.running and event.number == lease.num_sent:
            message_id = lease.running.id
            if event.is_final:
                lease.finish()
                self.answer([Answer(message_id, event.data)])
                self._advance_one(event.node, lease)
            elif self._is_open(message_id):
                self._actions.append(Interim(message_id, event.data))

    def add_ending(
        self, node_id: int, number: int, ending: LeaseReply | Error, problem: str = ""
    ) -> None:
        """Handle Flower's reply to :class:`.AskLease`; ``problem`` is the connection's error."""
        lease = self._leases.get(node_id)
        if lease is None or lease.number != number:  # the lease was abandoned
            return
        self._actions.append(HangUp(node_id))
        if lease.is_ahead:  # the node has trained nothing, and its join request will show any error
            self._crashed.discard(node_id)
            self.answer(lease.fail(ending) if isinstance(ending, Error) else lease.settle(ending))
            self._remove(node_id, lease.successor)
            return
        if isinstance(ending, Error):
            self._remove(node_id, self._after_error(node_id, lease, ending))
            return
        self.answer(lease.settle(ending))
        calls, had_outage = self._calls[node_id], self.detector.had_outage(since=lease.requested_at)
        # Retry the lease. In an outage the sites must wait for their network anyway, and Flower's
        # messages are slow.
        if ending.ending == "silent" and had_outage:
            self._remove(node_id, lease.replacement(self.now), self.detector.outage is not None)
        elif ending.ending == "told":
            # The ServerApp itself has ended the lease.
            self._remove(node_id, lease.successor)
        elif ending.ending != "uncalled":
            # The client had an error, or lost contact outside an outage.
            why = without_details(sanitize(ending.reason, MAX_TEXT))
            self._log(INFO, f"The ClientApp of {lease.site.name} has ended early: {why}")
            calls.is_cut |= not lease.waiting
            self._remove(node_id, None)
        elif calls.retries(self.now, had_outage, self._config.lease_s):
            self._remove(node_id, lease.replacement(self.now), is_unreached=True)
        else:
            calls.uncalled = lease.site.peer
            calls.uncalled_at = self.now
            if not lease.is_expired or lease.successor:  # otherwise the lease was no longer needed
                why = ending.reason or (problem if lease.phase is Phase.ASKED else "")
                self._warn_once(_UNCALLED, lease.site, sanitize(why or "no answer", MAX_TEXT))
            self._remove(node_id, None)

    def answer(self, answers: Iterable[Answer]) -> None:
        """Deliver the first reply to each message. Late replies are dropped, as in Flower."""
        for answer in answers:
            if self._is_open(answer.message_id):
                del self._open[answer.message_id]
                self._actions.append(answer)

    def expire_messages(self, message_ids: Iterable[str]) -> None:
        """Answer the messages whose time to live has passed, as the SuperLink does."""
        for message_id in message_ids:
            if self._open.get(message_id, math.inf) < self.now:
                del self._open[message_id]
                error = Error(ErrorCode.MESSAGE_UNAVAILABLE, _EXPIRED)
                self._actions.append(Answer(message_id, error))

    def begin_without(self, down: Collection[int]) -> None:
        """Stop waiting for the leases of the nodes ``down``, whose ports were found closed."""
        if self._gate:
            self._gate.awaited.difference_update(down)
            self._advance()

    # ----- queries

    @property
    def is_starting(self) -> bool:
        """True while the messages are held back until all leases have begun."""
        return self._gate is not None

    @property
    def is_changing(self) -> bool:
        """True while leases begin or end, so that a reply of Flower may come at any moment."""
        return any(lease.phase is not Phase.LIVE for lease in self._leases.values())

    @property
    def is_steady(self) -> bool:
        """True if all leases are live and responsive, so their connections report any change."""
        is_silent = any(lease.is_silent for lease in self._leases.values())
        return not (self.is_changing or is_silent or self.detector.outage)

    def missing(self) -> dict[int, LeaseSite]:
        """Return the sites whose leases the gate is still waiting for."""
        return {id: lease.site for id, lease in self._awaited().items() if not lease.has_begun}

    def worth_probing(self) -> dict[int, LeaseSite]:
        """Return the :meth:`missing` sites if a closed port would prove that they are down.

        Flower takes a minute to notice that a machine has died since its last lease. Behind a
        relay, a closed port proves nothing.
        """
        missing = self.missing()
        have_others_begun = len(missing) < len(self._awaited())
        is_conclusive = self._num_rounds and have_others_begun and not self._config.has_relays
        return missing if is_conclusive else {}

    def leased(self, only_idle: bool = False) -> set[int]:
        """Return the nodes whose leases are not over; these may still be starting."""
        return {id for id, lease in self._leases.items() if not (only_idle and lease.running)}

    def connected_nodes(self) -> list[int]:
        """Return the nodes whose clients have accepted the connection for their current leases."""
        return [id for id, lease in self._leases.items() if lease.phase is Phase.LIVE]

    def has_lease(self, node_id: int) -> bool:
        """Return whether the node has a lease now, which may still be starting."""
        return node_id in self._leases

    def allows_lease(self, node_id: int) -> bool:
        """Return whether the node has a lease, or can have one for its next message."""
        return self._calls[node_id].allows_lease

    def is_serving(self, node_id: int) -> bool:
        """Return whether the node's ClientApp runs, and would take a message at once."""
        lease = self._leases.get(node_id)
        return lease is not None and lease.has_begun and not lease.running

    def take_crashed(self) -> set[int]:
        """Return the nodes that have lost their ``Context.state`` since the last call."""
        node_ids, self._crashed = self._crashed, set()
        return node_ids

    # ----- silence

    def _lose_silent(self, health: HealthCheck) -> None:
        leases = {node_id: self._leases[node_id] for node_id in self.connected_nodes()}
        states = {
            id: health.connections[id]._replace(is_silent=lease.is_silent)
            for id, lease in leases.items()
        }
        busy = {node_id for node_id, lease in leases.items() if lease.is_dismissed}
        health = health._replace(connections=states)
        lost, outage_actions = self.detector.poll(self.now, health, busy)
        self._actions += outage_actions
        for node_id in lost.keys() & leases.keys():
            self.answer(leases[node_id].give_up(lost[node_id]))
            if leases[node_id].is_dismissed and node_id not in busy:
                self._actions.append(Dismiss(node_id))

    def _ask_who(self) -> None:
        # A needless probe may cost a slow site another start of its ClientApp.
        overdue_s = OVERDUE_S + 2 * (self._start_s(self._leases) or _SLOW_START_S)
        suspects = {
            id: lease
            for id, lease in self._leases.items()
            if self._may_be_lost(id, lease, overdue_s)
        }
        self._probed_at = {id: at for id, at in self._probed_at.items() if id in suspects}
        for node_id, lease in suspects.items():
            if self.now >= self._probed_at.get(node_id, -math.inf) + REPEAT_S:
                self._probed_at[node_id] = self.now
                self._actions.append(AskWho(node_id, lease.number))

    def _may_be_lost(self, node_id: int, lease: Lease, overdue_s: float) -> bool:
        """Return whether a lease's message or its reply may have been lost."""
        is_changing = lease.phase in (Phase.ASKED, Phase.ENDED)
        has_met_outage = is_changing and self.detector.had_outage(since=lease.changed_at)
        # A restored connection may only deliver the last data of a client that has since ended.
        has_met_silence = lease.is_silent or (lease.was_silent and lease.phase is Phase.ENDED)
        due_at = lease.changed_at + overdue_s
        is_doubtful = has_met_silence or has_met_outage or (is_changing and self.now >= due_at)
        return is_doubtful and self.detector.has_supernode(self.now, node_id)

    def _after_error(self, node_id: int, lease: Lease, error: Error) -> Lease | None:
        """Handle Flower's error reply to a lease, and return the next lease, if any."""
        if lease.has_crashed and error.code == ErrorCode.MESSAGE_UNAVAILABLE:
            error = crashed()  # Flower 1.47 sends no reply then, so a probe has found the loss
        if _is_only_lost(error, self.detector.is_lost(node_id)):
            if lease.is_silent:  # its machine may have restarted
                self._crashed.add(node_id)
            if lease.running:  # the node may have taken the message, which must not run twice
                self.answer([Answer(lease.running.id, error)])
            return lease.replacement(self.now) if self.detector.is_available(node_id) else None
        self._crashed.add(node_id)
        has_crashed = error.code == ErrorCode.CLIENT_APP_CRASHED and lease.has_answered
        if has_crashed and not self._config.keeps_clients:
            self._warn_once(_GIVEN_UP if lease.was_silent else _CRASHED, lease.site)
        self.answer(lease.fail(error))
        return lease.successor

    # ----- the beginning and the end of leases

    def _provide(self, node_id: int, site: LeaseSite) -> None:
        """Ensure that the node has a lease with the peer of ``site``, if it may have one."""
        calls, lease = self._calls[node_id], self._leases.get(node_id)
        if calls.uncalled != site.peer:  # a new peer deserves an attempt
            calls.uncalled = None
        if lease is None and calls.allows_lease:
            self._leases[node_id] = Lease(site)
            self._actions.append(Hurry())
        elif lease is not None and not lease.goes_on_with(site):
            lease.expire(Lease(site))
        elif lease is not None and lease.is_ahead and not lease.is_expired:
            lease.site = site._replace(initial=None)  # the lease's Flower message had no model
            lease.is_ahead = False

    def _entering(self) -> set[int]:
        """Return the invited nodes whose leases are kept for them.

        A lease that ended before its node is let in would have to start again, perhaps forever.
        """
        since = self.now - self._config.longest_wait_s
        return {id for id, at in self._invited.items() if at > since and id in self._leases}

    def _expire_all(self, new: Collection[int] = ()) -> None:
        """Let the leases end, so that the next :meth:`hold` asks for new ones together."""
        for calls in self._calls.values():
            if self.now - calls.uncalled_at >= self._config.lease_s:
                calls.uncalled = None
        self._num_rounds = 0
        if self._config.keeps_clients:  # only the period begins again
            self._due_at = self._usual_due_at = self.now + self._config.lease_s
            return
        for node_id, lease in self._leases.items():
            # A requested lease is still new, and a lost site needs its old lease to return.
            is_new = lease.phase is Phase.ASKED or node_id in new
            if not is_new and not self.detector.is_lost(node_id):
                lease.expire(None)
        self._needs_gate = True
        self._due_at = self._usual_due_at = math.inf

    def _gate_for(self, sites: Mapping[int, LeaseSite]) -> Gate:
        initial = next((site.initial for site in sites.values() if site.initial), ArrayRecord())
        transfer_s = sum(len(array.data) for array in initial.values()) / SLOW_BYTES_PER_S
        deadline = self.now - self.detector.stood_s(self.now) + self._config.turn_s
        return Gate(set(sites), self._config.longest_wait_s, deadline, self._random, transfer_s)

    def _start_s(self, node_ids: Iterable[int]) -> float:
        """Return the seconds that the slowest of these nodes needs to start; 0 if none is known."""
        return max((self._calls[node_id].start_s for node_id in node_ids), default=0.0)

    def _awaited(self) -> dict[int, Lease]:
        awaited = self._gate.awaited if self._gate else set()
        return {node_id: self._leases[node_id] for node_id in awaited & self._leases.keys()}

    def _advance(self) -> None:
        if self._gate:
            self._pass_gate(self._gate)
        for node_id, lease in list(self._leases.items()):
            self._advance_one(node_id, lease)

    def _pass_gate(self, gate: Gate) -> None:
        """Open the gate, keep waiting, or release the leases that have begun and retry later."""
        begun = [lease for lease in self._awaited().values() if lease.has_begun]
        missing = [site.name for site in self.missing().values()]
        if missing and self.detector.outage:
            return
        start_s = self._start_s(gate.awaited)
        without_outages = self.now - self.detector.stood_s(self.now)
        step = gate.step(without_outages, len(begun), len(missing), start_s)
        if step is GateStep.RELEASE:
            text = (
                f"No ClientApp has started yet on {format_list(missing)}, which may work for "
                "another run. The other nodes are released, and asked again."
            )
            self._log(INFO, text)
            not_before = self.now + gate.delay_s()
            for lease in begun:  # without the initial model, which each attempt would send again
                lease.expire(Lease(lease.site._replace(initial=None), not_before))
        elif step is not GateStep.WAIT:
            if step is GateStep.GIVE_UP:
                text = f"The run begins its next round without waiting for {format_list(missing)}."
                self._log(INFO, text)
            self._gate = None
            self._due_at = self._usual_due_at = self.now + self._config.lease_s
            self._latest_due_at = self.now + min(LEASE_PER_START * start_s, LONGEST_LEASE_S)

    def _advance_one(self, node_id: int, lease: Lease) -> None:
        """End a lease or send its next message, if it is time for that."""
        if lease.is_expired and lease.phase is Phase.DUE:
            self._remove(node_id, lease.successor)
        elif lease.phase is not Phase.LIVE or lease.running:
            return
        elif lease.is_expired:
            self._hang_up(node_id, lease)
        elif self._gate is None:
            while lease.waiting and not self._is_open(lease.waiting[0].id):
                lease.waiting.popleft()
            if lease.waiting:
                self._actions.append(Send(node_id, lease.take_next()))
                if node_id in self._notices:
                    self._actions.append(Tell(node_id, self._notices[node_id]))

    def _hang_up(self, node_id: int, lease: Lease) -> None:
        self._actions.append(HangUp(node_id))
        lease.phase = Phase.ENDED
        lease.changed_at = self.now
        self._actions.append(Hurry())

    def _remove(self, node_id: int, successor: Lease | None, is_unreached: bool = False) -> None:
        """Remove a lease, and move its queued messages to its ``successor``, or else to Flower."""
        lease = self._leases.pop(node_id)
        waiting = lease.waiting
        # Without a lease, each message to an uncalled peer's node starts a process.
        has_state = (lease.num_sent and not lease.is_ahead) or self._calls[node_id].uncalled
        if self._config.keeps_clients and has_state and not self._is_ended:
            self._warn_once(_RESTARTED, lease.site)
        self.detector.end_connection(node_id, is_unreached and successor is not None)
        if successor is None:
            self._for_flower += waiting
        else:
            successor.waiting.extend(waiting)
            self._leases[node_id] = successor
        self._actions.append(Hurry())

    # ----- messages and the log

    def _is_open(self, message_id: str) -> bool:
        self.expire_messages([message_id])
        return message_id in self._open

    def _log(self, level: int, text: str) -> None:
        self._actions.append(Log(level, text))

    def _warn_once(self, text: str, site: LeaseSite, why: str = "") -> None:
        """Log the full warning for the first site, and only its first sentence for later sites."""
        warned = self._warned.setdefault(text, set())
        if not warned:
            self._log(WARNING, text.format(name=site.name, why=why))
        elif site.name not in warned:
            self._log(INFO, text.partition(". ")[0].format(name=site.name, why=why))
        warned.add(site.name)


def _is_only_lost(error: Error, is_node_lost: bool) -> bool:
    """Return whether ``error`` means only that Flower dropped the message of a surviving node."""
    if error.code == ErrorCode.NODE_UNAVAILABLE:
        return not is_node_lost and error.reason != REFUSED
    return bool(error.code == ErrorCode.MESSAGE_UNAVAILABLE)
