"""Keeps a peer registered at the relays of its runs, even while no client is at work.

A relay is a server through which other nodes reach a site without an open port. A *ticket* admits
one node of one run to it. A peer registers when its node gets the first message of a run, and
readers wait two minutes for that. The peer stays registered for a day after the last message. After
a restart, it registers again with the next message.

A run that has ended sends no further messages, but a node that was absent may request its final
model for a week. So the latest four ended runs stay registered until their tickets expire, or until
all nodes have the model. A peer with a store saves the tickets, and registers when it starts.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.tunnel.dialling import try_relays
from flwr_gossip.server_free.peers.tunnel.protocol import Hold
from flwr_gossip.server_free.peers.tunnel.site import Site
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket

IDLE_S = 24 * 3600.0
"""How long an unfinished run stays registered after its last message."""
MAX_ENDED = 4
"""Ended runs that stay registered; each takes a connection at its relays."""


class Tunnels:
    """Decides how long ``site``, the peer's end of the tunnels, stays registered for each run."""

    def __init__(self, site: Site, has_tls: bool) -> None:
        self.site = site
        self._has_tls = has_tls
        self._leaving: dict[str, asyncio.Task[None]] = {}  # by training
        self._ended: list[str] = []  # oldest first

    async def join(self, training: str, tickets: Sequence[bytes], final: bool) -> str:
        """Register a training at its tickets' relays; return the local tunnel gateway's URL."""
        if not self._has_tls:
            raise PeerError("the run uses a relay, so this peer needs TLS: leave out --insecure")
        decoded = [Ticket.decode(ticket) for ticket in tickets]
        self.leave(training, decoded[0].expires - time.time() if final else IDLE_S)
        if final:
            self._ended.append(training)
        if len(self._ended) > MAX_ENDED:
            self.leave(self._ended[0])
        return await self.site.join(decoded)

    async def diagnose(
        self, training: str, node: int, tickets: Sequence[bytes], direct: bool
    ) -> str | None:
        """Return why no relay reaches ``node`` (or accepts any given ticket); None if one does."""
        if tickets:
            return await try_relays([Hold(Ticket.decode(ticket)) for ticket in tickets], direct)
        return await self.site.diagnose(training, node)

    async def close(self) -> None:
        """Leave all relays."""
        for task in self._leaving.values():
            task.cancel()
        await self.site.close()

    def leave(self, training: str, after_s: float = 0.0) -> None:
        """Unregister a training in ``after_s`` seconds, and remove it from the ended runs now."""
        self._ended = [name for name in self._ended if name != training]

        async def leave() -> None:
            await asyncio.sleep(after_s)
            del self._leaving[training]
            await self.site.leave(training)

        if pending := self._leaving.get(training):
            pending.cancel()
        self._leaving[training] = asyncio.create_task(leave())
