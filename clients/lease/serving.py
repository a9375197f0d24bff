"""The client's message loop during a lease, which avoids starting a ClientApp for every message.

It takes the ServerApp's messages from an inbox at the local peer, calls the ClientApp, and sends
the replies back, until the ServerApp ends the lease or goes silent. :mod:`.run_watch` ends a
message whose run is gone.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from logging import WARNING
from typing import TYPE_CHECKING

from flwr.app import ConfigRecord, Context, Message, Metadata, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients.user.withheld_errors import error_reply, screened
from flwr_gossip.server_free.errors import GossipError, PeerError, one_line
from flwr_gossip.server_free.flower_internals import message_with, pack, unpack, without_lifespan
from flwr_gossip.server_free.messages import INITIAL_RECORD
from flwr_gossip.server_free.messages.leases import (
    MAX_INTERIM_BYTES,
    Ending,
    LeaseReply,
    LeaseRequest,
)
from flwr_gossip.server_free.peers.client.connect import describe
from flwr_gossip.server_free.peers.client.resource_cache import keep_connections
from flwr_gossip.server_free.support.garbage import frozen_imports
from flwr_gossip.server_free.support.logs import log

from .run_watch import RunGone, RunWatch, interrupting

if TYPE_CHECKING:
    from flwr_gossip.server_free.peers.orders.inbox import OrderInbox

_POLL_S = 0.5
"""Seconds between checks of how long the ServerApp has been silent."""


@dataclass(slots=True)
class _Work:
    inbox: OrderInbox
    number: int
    watch: RunWatch
    if_silent: Callable[[], None] | None = None  # the callback of if_server_is_silent


_in_work: dict[str, _Work] = {}
"""Message id -> its lease and sequence number, for each lease message being handled."""


def has_lease(metadata: Metadata) -> bool:
    """Return whether the message that is being handled has come over a lease."""
    return metadata.message_id in _in_work


def is_dismissed(metadata: Metadata) -> bool:
    """Return whether the ServerApp has gone on without the reply to the message being handled.

    The node can rejoin the run only when that message has ended.
    """
    entry = _in_work.get(metadata.message_id)
    return entry is not None and entry.inbox.is_dismissed(entry.number)


def check_run(metadata: Metadata) -> None:
    """Raise ``PeerError`` if the run of the message being handled is gone."""
    entry = _in_work.get(metadata.message_id)
    if entry is not None and (reason := entry.watch.why_gone()):
        raise PeerError(reason)


def count_round(metadata: Metadata) -> None:
    """Record that the message being handled has finished a round of the run's last order."""
    if entry := _in_work.get(metadata.message_id):
        entry.watch.count_round()


def received_notices(metadata: Metadata) -> list[bytes]:
    """Return the ServerApp's notices about the message being handled, oldest first."""
    entry = _in_work.get(metadata.message_id)
    return [] if entry is None else entry.inbox.notices(entry.number)


def if_server_is_silent(metadata: Metadata, work: Callable[[], None]) -> None:
    """Schedule ``work`` to run after the reply to a message, if the ServerApp then stays silent."""
    if entry := _in_work.get(metadata.message_id):
        entry.if_silent = work


def send_interim(metadata: Metadata, content: RecordDict) -> bool:
    """Send records to the ServerApp ahead of a message's reply; return False if they cannot go.

    That needs a lease. This does not wait. The records are lost if the connection breaks for good.
    """
    entry = _in_work.get(metadata.message_id)
    if entry is None:
        return False
    pieces = pack(message_with(content, metadata))
    if 2 * sum(map(len, pieces)) > MAX_INTERIM_BYTES:  # the ServerApp might drop it
        return False
    try:
        entry.inbox.report(entry.number, b"".join(pieces), is_final=False)
    except PeerError:  # too much is queued already
        return False
    return True


def serve_lease(
    request: LeaseRequest, attached: RecordDict, app: ClientApp, ctxt: Context, address: str
) -> LeaseReply:
    """Answer the messages that come through the peer at ``address``; return how the lease ended.

    The initial arrays are taken out of ``attached``, the content of the lease's own message.
    """
    # Imported here, since runs in one process need no gRPC.
    from flwr_gossip.server_free.peers.orders.inbox import OrderInbox

    info = describe(address, timeout_s=request.return_s)
    if (info.address, info.certificate) != (request.address, request.certificate):
        return LeaseReply(ending="cut", reason="its peer has another address or key now")
    with (
        frozen_imports(),
        OrderInbox(address, request.invitation, return_s=request.return_s) as inbox,
        keep_connections(),
    ):
        if not inbox.wait_for_call(request.call_s):
            inbox.close(0.0)
            return LeaseReply(ending="uncalled")
        # The lifespan was entered for the lease's own message, and is still open.
        return _Lease(inbox, without_lifespan(app), ctxt, request, attached).serve()


@dataclass(slots=True)
class _Lease:
    inbox: OrderInbox
    app: ClientApp
    ctxt: Context
    request: LeaseRequest
    attached: RecordDict
    _taken: int = 0
    _reply: bytes = b""  # the last one, until the ServerApp has it
    _if_silent: Callable[[], None] | None = None
    _watch: RunWatch = field(init=False)

    def __post_init__(self) -> None:
        self._watch = RunWatch(self.inbox, self.request.hung_up_s, self.request.round_s)

    def serve(self) -> LeaseReply:
        from flwr_gossip.server_free.peers.orders.inbox import LeaseEnded

        inbox = self.inbox
        ending: Ending
        try:
            with interrupting(self._watch):
                while self._answer_next() or self._handle_silence():
                    if inbox.is_delivered:
                        self._reply = b""
            ending = "silent"
            reason = f"the ServerApp has been silent for {self._patience_s():g} s"
        except LeaseEnded:
            ending = "told"
            reason = ""
        except RunGone:
            ending = "cut"
            reason = self._watch.why_gone()
        except GossipError as error:
            ending = "cut"
            reason = one_line(error)
        if reason:
            log(WARNING, "gossip_mod: this ClientApp ends, since %s", reason)
        # Nobody listens any more, so a reply that is still on its way goes through Flower.
        is_delivered = inbox.close(0.0)
        return LeaseReply(
            ending=ending,
            reason=reason,
            taken=self._taken,
            reply=b"" if is_delivered else self._reply,
        )

    def _handle_silence(self) -> bool:
        """Run the silence callback if it is due, and return whether to keep waiting."""
        silent_s, patience_s = self.inbox.silent_s, self._patience_s()
        if self._if_silent is None or silent_s < min(self.request.call_s, patience_s):
            return silent_s < patience_s
        work, self._if_silent = self._if_silent, None
        work()
        return True

    def _patience_s(self) -> float:
        request = self.request
        if self.inbox.is_hung_up:
            return min(request.hung_up_s, request.silence_s)
        return request.silence_s

    def _answer_next(self) -> bool:
        """Answer a message if one comes soon, and return whether one did."""
        order = self.inbox.next(_POLL_S)
        if order is None:
            return False
        self._reply = b""  # the ServerApp sends a message only after the previous reply
        number, message = order[0], unpack(order[1])
        del order  # it may hold a model, which the app frees as soon as it can
        self._taken = number
        # A ConfigRecord here is a placeholder for arrays that came with the lease's own message.
        if isinstance(message.content.get(INITIAL_RECORD), ConfigRecord):
            del message.content[INITIAL_RECORD]  # else Flower warns of the other type
            message.content[INITIAL_RECORD] = self.attached.pop(INITIAL_RECORD)
        _in_work[message.metadata.message_id] = _Work(self.inbox, number, self._watch)
        try:
            with self._watch.working():
                self._reply = b"".join(_reply_of(self.app, message, self.ctxt))
        finally:
            work = _in_work.pop(message.metadata.message_id)
            self._if_silent = work.if_silent
        self.inbox.report(number, self._reply)
        return True


def _reply_of(app: ClientApp, message: Message, ctxt: Context) -> list[bytes]:
    """Return the packed reply of the app. An exception becomes the same error as in Flower."""
    try:
        return pack(screened(app(message, ctxt)))
    except Exception as error:
        return pack(error_reply(error, message))
