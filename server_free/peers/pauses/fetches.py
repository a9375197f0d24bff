"""Fetches that end in silence only if the client may go on without the model.

Any other one is repeated. That is the pause: each attempt dials the holder again, and is followed
by a headcount. The probes of a client that enters a run pause in the same way.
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
"""Seconds for which a silent holder is still waited for when a majority is back after a pause.
Routers, relays and TCP itself bring the connections back at different times."""


class PausingFetches:
    """The fetches of one client. All but :meth:`tell_caller` belongs to the event loop."""

    def __init__(
        self, pausing: Pausing, own: LocalPeer, peers: NodePeers, shared: FetchState
    ) -> None:
        self._pause: PauseState | None = None
        self._on_pause = pausing.on_pause
        self._is_hung_up = pausing.is_hung_up
        self._is_told = False
        self._given_up: frozenset[int] = frozenset()  # only tell_caller replaces it
        # Those that were given up still count: they may be part of a majority that trains on.
        self._voters = pausing.voters
        self._own = own
        self._peers = peers
        self._context = shared.context
        self._missing = shared.missing
        self._counter = HeadCounter(shared.context, own, peers)
        self._counting = asyncio.Lock()
        self._count = Headcount(frozenset())  # the latest one after a silence
        self._counted_at = 0.0  # when it ended
        self._was_prompt = False
        self._asked_in_vain: frozenset[int] = frozenset()  # its nodes, unless it was cut short
        self._stalled: set[ModelId] = set()
        self._paused_at = 0.0  # the beginning of the latest pause
        self._stalled_at = -math.inf  # of the latest headcount that found no majority

    async def fetch(self, wanted: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        """Return a model, or why the client may do without it.

        Raises ``LeftBehind``, or ``PeerError`` if the pause has lasted for too long.
        """
        id = wanted.id
        if self._context.is_own(id):
            return await self._peers.fetch(wanted, timeouts)
        limit_s = _count_s(timeouts.silence_s)
        wanted = replace(wanted, on_response=partial(self._resume, id))
        may_be_back = True
        try:
            while True:
                began = time.monotonic()
                answer = await self._attempt(wanted, timeouts)
                if not isinstance(answer, Missing):
                    return answer
                # The ServerApp names only a minority, so this node is on the side that goes on.
                if not is_silence(answer) or id.node in self._missing.unheard():
                    # After a pause, a neighbour may have been the first to learn that it is left.
                    has_paused = self._stalled_at > -math.inf
                    if answer.kind == "dropped" or (answer.kind == "gone" and has_paused):
                        await self._check_in_step(id, limit_s)
                    return answer
                count = await self._count_heads(id.node, limit_s)
                if id.node in self._given_up:
                    return answer
                if not may_go_on(self._voters, count, id.node):
                    self._missing.excuse(id.node, began)
                    self._stall(id, answer.reason)
                    continue
                self._resume(id)
                if id.node in count.down:
                    return answer
                if time.monotonic() < self._stalled_at + RETURN_S:
                    self._missing.excuse(id.node, began)
                elif may_be_back and (id.node in count.reachable or not self._was_prompt):
                    may_be_back = False  # a break has ended just now, or so it seems
                else:
                    return answer
        finally:
            self._resume(id)

    async def _attempt(self, wanted: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        """Fetch a model. Without a ServerApp, an ended client gets as long as a silent peer.

        A fault at the coordinator can end all SuperNodes, a few seconds apart. The last ones must
        not use that time to train without the first.
        """
        answer = await self._peers.fetch(wanted, timeouts)
        has_ended = isinstance(answer, Missing) and answer.kind == "gone"
        if has_ended and wanted.id.round >= self._context.first and self._is_hung_up():
            await asyncio.sleep(min(timeouts.silence_s, timeouts.ceiling_s))
            return await self._peers.fetch(wanted, timeouts)
        return answer

    async def probe(self, nodes: Collection[int], silence_s: float) -> list[Unreachable]:
        """Return the ``nodes`` that cannot be reached, once the client has found the run.

        No fetch waits for a node whose probe has failed. So a client that returns while it is
        still cut off would never pause, and would train apart.
        """
        round = max(0, self._context.first - 1)
        stalled: set[ModelId] = set()
        try:
            while True:
                began = time.monotonic()
                found = await self._peers.probe(nodes, silence_s)
                failed = {one.holder: one for one in found if one.holder in self._voters}
                if self._context.node in self._voters or not failed:
                    return found
                if await self._is_cut_off(nodes, failed.keys(), _count_s(silence_s)):
                    for node, one in failed.items():
                        stalled.add(id := ModelId(round, node, node))
                        self._stall(id, str(one))
                elif time.monotonic() >= self._stalled_at + RETURN_S:
                    return found
                for node in failed:
                    self._missing.excuse(node, began)
                await asyncio.sleep(SHORTEST_COUNT_S)  # a probe may fail at once
        finally:
            for id in stalled:
                self._resume(id)

    async def _is_cut_off(self, probed: Collection[int], failed: Set[int], limit_s: float) -> bool:
        """Return whether no voter answers, given those of the ``probed`` ones that have not."""
        if self._voters.intersection(probed) - failed:
            return False
        async with self._counting:
            self._count = await self._counter.count(
                self._voters, limit_s, lambda count: not is_cut_off(self._voters, count, failed)
            )
            return is_cut_off(self._voters, self._count, failed)

    def tell_caller(self) -> frozenset[int]:
        """Do :attr:`.Pausing.on_pause` if that is due; return the nodes that it has newly named."""
        pause = self._pause
        if pause is None and not self._is_told:
            return frozenset()
        self._is_told = pause is not None
        new = frozenset(self._on_pause(pause)) - self._given_up
        self._given_up |= new
        return new

    async def _count_heads(self, holder: int, limit_s: float) -> Headcount:
        """Return a headcount that has ended after this moment; waiting fetches share one."""
        asked_at = time.monotonic()
        async with self._counting:
            voters, count = self._voters, self._count
            is_conclusive = may_go_on(voters, count, holder) or holder in self._asked_in_vain
            if self._counted_at > asked_at and is_conclusive:
                return count
            began = time.monotonic()
            is_enough = partial(may_go_on, voters, holder=holder)
            self._count = await self._counter.count(voters | {holder}, limit_s, is_enough)
            self._asked_in_vain = frozenset() if is_enough(self._count) else voters | {holder}
            self._counted_at = time.monotonic()
            self._was_prompt = self._counted_at - began < limit_s / 2
            return self._count

    async def _check_in_step(self, id: ModelId, limit_s: float) -> None:
        """Raise ``LeftBehind`` if a model is missing because the others have gone on.

        A node without a vote can tell that too: it may be one of only two that went on.
        """
        context, voters = self._context, self._voters | {id.node}
        live = set(range(len(context.addresses))) - context.known.keys() - context.members.removed
        asked = voters | live
        has_paused = self._stalled_at > -math.inf

        def is_left(count: Headcount) -> bool:
            return is_left_behind(replace(count, in_step=count.in_step & voters), has_paused)

        def is_enough(count: Headcount) -> bool:
            unheard = asked - count.reachable - count.down
            at_best = replace(count, in_step=count.in_step | unheard)
            at_worst = replace(count, gone_on=count.gone_on | unheard)
            return is_left(at_best) == is_left(at_worst)

        limit_s = max(limit_s, self._stalled_at + RETURN_S - time.monotonic())
        count = await self._counter.count(asked, limit_s, is_enough, needs_replies=True)
        if is_left(count):
            raise LeftBehind(f"{node_list(count.gone_on)} went on without it")

    def _stall(self, id: ModelId, reason: str) -> None:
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
        self._update()
        # Each time, since the peer forgets it in a restart.
        self._own.notify(lambda peer: peer.set_paused(self._pause is not None))

    def _resume(self, id: ModelId) -> None:
        """Take note that a fetch no longer waits for a connection."""
        if id not in self._stalled:
            return
        self._stalled.remove(id)
        self._update()
        if self._pause is None:
            self._own.notify(lambda peer: peer.set_paused(self._pause is not None))

    def _update(self) -> None:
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


def _count_s(silence_s: float) -> float:
    return min(LONGEST_COUNT_S, max(SHORTEST_COUNT_S, silence_s / 2))
