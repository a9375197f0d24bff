"""The threads that keep a run's leases: one talks to Flower, and one listens to the peers.

So no round waits for the SuperLink.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import cast

from flwr.app import Error, Message
from flwr.serverapp import Grid

from ...server_free.flower_internals import ErrorCode, unavailable, unpack
from ..nodes.pending_messages import PendingMessages
from .flowers_way import FlowersWay
from .lease import PackedMessage
from .leases import REFUSED, Leases
from .roll_call import RollCall

_FAST_S, _CHANGING_S, _SLOW_S = 0.005, 0.2, 0.5
"""Seconds between two requests to Flower: after a change, at most while leases change, and else."""


class Keeper:
    """Runs until :meth:`stop`, or after :meth:`finish` until nothing is left to do."""

    def __init__(self, leases: Leases, flower: FlowersWay) -> None:
        self._leases = leases
        self._flower = flower
        self._roll_call = RollCall()
        self._pending = PendingMessages(cast(Grid, flower))
        self._forwarded: dict[str, Message] = {}  # Flower's id -> the message that was pushed here
        self._is_finishing = False
        self._is_stopped = False
        self._stepped = threading.Condition()
        self._threads = [self._thread(self._talk_to_flower), self._thread(self._listen)]
        for thread in self._threads:
            thread.start()

    def finish(self, timeout_s: float) -> None:
        """Wait for the end of the leases that no message holds up."""

        def is_done() -> bool:
            return self._is_stopped or not self._leases.nodes(only_idle=True)

        self._is_finishing = True
        self._leases.changed.set()
        with self._stepped:
            self._stepped.wait_for(is_done, timeout_s)

    def stop(self, timeout_s: float) -> None:
        """End the threads and the connections."""
        self._is_stopped = True
        self._leases.changed.set()
        self._leases.lines.wake()
        self._leases.lines.close()
        for thread in self._threads:
            if thread is not threading.current_thread():
                thread.join(timeout_s)

    def _thread(self, work: Callable[[], None]) -> threading.Thread:
        def guarded() -> None:
            try:
                work()
            except BaseException as error:  # Flower's grid may raise SystemExit
                self._leases.box.fail(error)
            if not self._is_stopped:
                self.stop(0.0)
            with self._stepped:
                self._stepped.notify_all()

        return threading.Thread(target=guarded, name="flwr-gossip-leases", daemon=True)

    def _listen(self) -> None:
        while not self._is_stopped:
            event = self._leases.lines.receive(_SLOW_S)
            if event is not None:
                self._leases.add_event(event)

    def _talk_to_flower(self) -> None:
        leases, pause = self._leases, _FAST_S
        while not self._is_stopped:
            leases.changed.clear()
            self._add_replies(self._pending.pull())
            doubtful = leases.watch(set(self._flower.online()))
            self._pending.push(self._roll_call.questions(doubtful))
            self._push(*leases.for_flower())
            with self._stepped:
                self._stepped.notify_all()
            if self._is_finishing and not (leases.nodes() or self._forwarded):
                return
            most = _CHANGING_S if leases.is_changing or self._forwarded else _SLOW_S
            pause = _FAST_S if leases.changed.wait(pause) else min(most, pause * 1.5)

    def _push(self, requests: list[Message], parcels: list[PackedMessage]) -> None:
        copies = [unpack(b"".join(parcel.pieces)) for parcel in parcels]
        refused = self._pending.push([*copies, *requests])
        for copy, parcel in zip(copies, parcels, strict=True):
            if copy in refused:
                error = Error(ErrorCode.NODE_UNAVAILABLE, REFUSED)
                self._leases.box.put_error(parcel.bare, error)
            else:
                self._forwarded[copy.metadata.message_id] = parcel.bare
        for request in requests:
            if request in refused:
                self._leases.add_reply(unavailable(request, REFUSED))

    def _add_replies(self, replies: Sequence[Message]) -> None:
        for reply in replies:
            asked = self._forwarded.pop(reply.metadata.reply_to_message_id, None)
            if asked is None:
                self._leases.add_reply(reply)
            elif reply.has_error():
                self._leases.box.put_error(asked, reply.error)
            else:  # its sender knows the message by another id than Flower
                self._leases.box.put(Message(reply.content, reply_to=asked))
        # Afterwards, since the reply of a lease may have come together with the later one.
        for reply in replies:
            lost = self._roll_call.conclusion(reply)
            if lost is not None:
                self._leases.box.put_join_reply(reply)
                self._pending.messages.pop(lost.metadata.reply_to_message_id, None)
                self._leases.add_reply(lost)
