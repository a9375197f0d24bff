"""Prevents split-brain training: a client that reaches no majority pauses instead of going on.

``GrpcPeerClient`` fetches through this module under a lease. When a holder is silent, the client
takes a *headcount*: it probes the *voters*, the live nodes that have had an order before. It may go
on without the model if it reaches a majority, if the holder's machine refuses connections, or if
the ServerApp gives the holder up. Otherwise it *pauses*: it repeats the fetch and the headcount.
The probes of a client that enters a run pause in the same way.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Collection, Set
from dataclasses import replace
from functools import partial

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.connectivity.quorum import (
    Headcount,
    PauseState,
    is_cut_off,
    is_left_behind,
    may_go_on,
)
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.fetch import FetchState, RequestedModel
from flwr_gossip.server_free.peers.client.interface import Pausing
from flwr_gossip.server_free.peers.client.node_peers import NodePeers, is_silence
from flwr_gossip.server_free.peers.client.own_peer import LocalPeer
from flwr_gossip.server_free.peers.types import FetchTimeouts, LeftBehind, Missing, ModelId
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.support.logs import node_list, time_text

from .headcount import HeadCounter

SHORTEST_COUNT_S, LONGEST_COUNT_S = 1.0, 5.0
"""A headcount waits for half of the time that a fetch allows for silence, within these bounds."""

RETURN_S = 60.0
"""How long a silent holder is still waited for when a majority is back after a pause.

Routers, relays and TCP itself restore the connections at different times.
"""


class PausingFetches:
    """One client's fetches and probes. Only :meth:`notify_caller` runs outside the event loop."""

    def __init__(
        self, pausing: Pausing, local_peer: LocalPeer, peers: NodePeers, shared: FetchState
    ) -> None:
        self._pause: PauseState | None = None
        self._on_pause = pausing.on_pause
        self._is_hung_up = pausing.is_hung_up
        self._is_pause_reported = False
        self._given_up: frozenset[int] = frozenset()  # only notify_caller replaces it
        # Nodes that were given up keep their vote: they may be part of a majority that trains on.
        self._voters = pausing.voters
        self._local_peer = local_peer
        self._peers = peers
        self._context = shared.context
        self._missing = shared.missing
        self._counter = HeadCounter(shared.context, local_peer, peers)
        self._counting = asyncio.Lock()
        self._count = Headcount(frozenset())  # the latest one after a silence
        self._counted_at = 0.0  # when it ended
        self._was_count_quick = False
        # The nodes that the latest headcount polled; empty if it let the client go on.
        self._asked_in_vain: frozenset[int] = frozenset()
        self._stalled: set[ModelId] = set()
        self._paused_at = 0.0  # the beginning of the latest pause
        self._stalled_at = -math.inf  # of the latest headcount that found no majority

    async def fetch(self, requested: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        """Return a model, or why the client may do without it.

        Raises ``LeftBehind``, or ``PeerError`` if the pause has lasted for too long.
        """
        id = requested.id
        if self._context.is_own(id):
            return await self._peers.fetch(requested, timeouts)
        limit_s = _count_timeout_s(timeouts.silence_s)
        requested = replace(requested, on_response=partial(self._resume, id))
        may_retry = True
        try:
            while True:
                started_at = time.monotonic()
                answer = await self._attempt(requested, timeouts)
                if not isinstance(answer, Missing):
                    return answer
                # No headcount is needed if the ServerApp has lost the holder too. It reports that
                # only while it reaches a majority, so this node is on the side that goes on.
                if not is_silence(answer) or id.node in self._missing.unheard():
                    # "dropped" means that the holder has evicted the model, "gone" that its client
                    # has ended. After a pause, it may have ended because it learned first that it
                    # was left behind.
                    has_paused = self._stalled_at > -math.inf
                    if answer.kind == "dropped" or (answer.kind == "gone" and has_paused):
                        await self._check_in_step(id, limit_s)
                    return answer
                count = await self._count_heads(id.node, limit_s)
                if id.node in self._given_up:
                    return answer
                if not may_go_on(self._voters, count, id.node):
                    # The outage does not count toward the deadlines.
                    self._missing.excuse(id.node, started_at)
                    self._stall(id, answer.reason)
                    continue
                self._resume(id)
                if id.node in count.down:  # the holder's machine refuses connections
                    return answer
                if time.monotonic() < self._stalled_at + RETURN_S:
                    self._missing.excuse(id.node, started_at)
                elif may_retry and (id.node in count.reachable or not self._was_count_quick):
                    may_retry = False  # an outage seems to have just ended, so retry once
                else:
                    return answer
        finally:
            self._resume(id)

    async def _attempt(self, requested: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        """Fetch a model; keep trying if the holder's client has ended and the ServerApp hung up.

        The clients of a run that is gone end one after another, and a fault at the coordinator can
        end all SuperNodes. The last nodes must not use that time to train without the first, since
        a resumed run would keep these rounds. So they wait as long as for a node that is training.
        """
        pause_s, waited_s = min(timeouts.silence_s, timeouts.ceiling_s), 0.0
        is_of_segment = requested.id.round >= self._context.first
        while True:
            answer = await self._peers.fetch(requested, timeouts)
            has_ended = isinstance(answer, Missing) and answer.kind == "gone" and is_of_segment
            if not (has_ended and self._is_hung_up() and waited_s < timeouts.ceiling_s):
                return answer
            await asyncio.sleep(pause_s)
            waited_s += pause_s

    async def probe(self, nodes: Collection[int], silence_s: float) -> list[Unreachable]:
        """Return the unreachable ``nodes``; a client without a vote waits while it is cut off.

        No fetch waits for a node whose probe has failed. So a client that rejoins while it is still
        cut off would otherwise never pause, and would train in isolation.
        """
        round = max(0, self._context.first - 1)
        stalled: set[ModelId] = set()
        try:
            while True:
                started_at = time.monotonic()
                failures = await self._peers.probe(nodes, silence_s)
                failed = {f.holder: f for f in failures if f.holder in self._voters}
                if self._context.node in self._voters or not failed:
                    return failures
                if await self._is_cut_off(nodes, failed.keys(), _count_timeout_s(silence_s)):
                    for node, failure in failed.items():
                        stalled.add(id := ModelId(round, node, node))
                        self._stall(id, str(failure))
                elif time.monotonic() >= self._stalled_at + RETURN_S:
                    return failures
                for node in failed:
                    self._missing.excuse(node, started_at)
                await asyncio.sleep(SHORTEST_COUNT_S)  # a probe may fail at once
        finally:
            for id in stalled:
                self._resume(id)

    async def _is_cut_off(self, probed: Collection[int], failed: Set[int], limit_s: float) -> bool:
        """Return whether no voter answers. ``failed`` are the ``probed`` voters that did not."""
        if self._voters.intersection(probed) - failed:
            return False
        async with self._counting:
            self._count = await self._counter.count(
                self._voters, limit_s, lambda count: not is_cut_off(self._voters, count, failed)
            )
            return is_cut_off(self._voters, self._count, failed)

    def notify_caller(self) -> frozenset[int]:
        """Call :attr:`.Pausing.on_pause` if due, and return the nodes that it newly gives up."""
        pause = self._pause
        if pause is None and not self._is_pause_reported:
            return frozenset()
        self._is_pause_reported = pause is not None
        new = frozenset(self._on_pause(pause)) - self._given_up
        self._given_up |= new
        return new

    async def _count_heads(self, holder: int, limit_s: float) -> Headcount:
        """Return a headcount that ends after this call began; concurrent fetches share one."""
        asked_at = time.monotonic()
        async with self._counting:
            voters, count = self._voters, self._count
            is_conclusive = may_go_on(voters, count, holder) or holder in self._asked_in_vain
            if self._counted_at > asked_at and is_conclusive:
                return count
            started_at = time.monotonic()
            is_enough = partial(may_go_on, voters, holder=holder)
            self._count = await self._counter.count(voters | {holder}, limit_s, is_enough)
            self._asked_in_vain = frozenset() if is_enough(self._count) else voters | {holder}
            self._counted_at = time.monotonic()
            self._was_count_quick = self._counted_at - started_at < limit_s / 2
            return self._count

    async def _check_in_step(self, id: ModelId, limit_s: float) -> None:
        """Raise ``LeftBehind`` if a model is missing because the others have gone on.

        The nodes ``gone_on`` without this client must outnumber the voters ``in_step``, which still
        expect its models. After a pause, two suffice.

        The holder's answer counts even if it has no vote: it may be one of only two nodes that went
        on.
        """
        context, voters = self._context, self._voters | {id.node}
        live = set(range(len(context.addresses))) - context.known.keys() - context.members.removed
        polled = voters | live
        has_paused = self._stalled_at > -math.inf

        def is_behind(count: Headcount) -> bool:
            return is_left_behind(replace(count, in_step=count.in_step & voters), has_paused)

        def is_enough(count: Headcount) -> bool:
            unheard = polled - count.reachable - count.down
            at_best = replace(count, in_step=count.in_step | unheard)
            at_worst = replace(count, gone_on=count.gone_on | unheard)
            return is_behind(at_best) == is_behind(at_worst)

        limit_s = max(limit_s, self._stalled_at + RETURN_S - time.monotonic())
        count = await self._counter.count(polled, limit_s, is_enough, needs_replies=True)
        if is_behind(count):
            raise LeftBehind(f"{node_list(count.gone_on)} went on without it")

    def _stall(self, id: ModelId, reason: str) -> None:
        """Record that the fetch of ``id`` has paused; raise ``PeerError`` after ``OUTAGE_S``."""
        now = self._stalled_at = time.monotonic()
        if not self._stalled:
            self._paused_at = now
        if now - self._paused_at > outages.OUTAGE_S:
            waited = time_text(now - self._paused_at)
            raise PeerError(
                f"it has reached no majority of the nodes for {waited}: {reason}. Restore "
                "the network or the relay. If the run has ended by then, continue it with resume=."
            )
        self._peers.routes.test_again(id.node)
        self._stalled.add(id)
        self._update_pause()
        # Notify the peer each time, since it forgets the pause in a restart.
        self._local_peer.notify(lambda peer: peer.set_paused(self._pause is not None))

    def _resume(self, id: ModelId) -> None:
        """Record that a fetch no longer waits for a connection."""
        if id not in self._stalled:
            return
        self._stalled.remove(id)
        self._update_pause()
        if self._pause is None:
            self._local_peer.notify(lambda peer: peer.set_paused(self._pause is not None))

    def _update_pause(self) -> None:
        if not self._stalled:
            self._pause = None
            return
        self._pause = PauseState(
            round=min(id.round for id in self._stalled),
            awaited=frozenset(id.node for id in self._stalled),
            heard=self._count.reachable,
            down=self._count.down,
            lacks_relay=self._count.lacks_relay,
        )


def _count_timeout_s(silence_s: float) -> float:
    return min(LONGEST_COUNT_S, max(SHORTEST_COUNT_S, silence_s / 2))
