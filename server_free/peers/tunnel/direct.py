"""Decides when a site with ``--direct`` tries NAT hole punching, with exponential backoff.

Hole punching replaces a tunnel through a relay with a direct connection. A pair of nodes that has
failed uses the relay for a while, so its next tunnels lose no time. That pause is short at first,
since a congested link or a restart can make a healthy pair fail too.

A reader (the node that fetches) asks for a new tunnel when its connection stalls; see
:mod:`..client.redial`. The first time, a NAT may only have forgotten the connection, so the new one
is direct again. But some paths let a connection open, and then drop its data. A second stall within
``REMEMBER_S`` therefore counts as a failure. A fetch survives two stalls, so its third transfer
comes through the relay. A fetch survives only one reset, so a reset is a failure at once.

An attempt fails after 2.5 s, or 5 s on a slow link. The pause lasts at least a minute, and after
further failures 4 and then 15. The pair tries again in a later segment. A success undoes one of
these steps, unless a connection has broken lately: the new one may open and break as well.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from math import inf
from weakref import WeakSet

from msgspec.structs import replace

from .connection import Connection
from .open_port import OpenPort
from .protocol import Introduction, TunnelError
from .punching import addresses_to_dial, punch

PUNCH_S = 2.5
"""An attempt's time limit, which allows for TCP's retransmission after a second.

For slow or busy links, the time that the tunnel took to open is added, up to as much again.
"""
FIRST_PAUSE_S, REMEMBER_S = 60.0, 900.0
"""Each further failure makes the pause four times as long, up to the second value."""
STALL_S = 2.0
"""The silence that counts as a stall: two heartbeats, and less than a reader waits to redial."""
MAX_ATTEMPTS = 8
"""The most concurrent attempts with one node."""


@dataclass(slots=True)
class DirectPath:
    """The backoff state of this site's direct connections to and from one node."""

    open_port: OpenPort | None = None
    _retry_at: float = -inf
    _pause_s: float = 0.0
    _broke_at: float = -inf  # when a direct connection has stalled, or was reset
    _misled_at: float = -inf  # when the node was not found at the private address that it named
    _verified_host: str = ""  # the private host at which the node was last reached
    _num_attempts: int = 0
    _reader_connections: WeakSet[Connection] = field(default_factory=WeakSet)

    def is_worth_trying(self) -> bool:
        """Return whether another attempt may begin."""
        return time.monotonic() >= self._retry_at and self._num_attempts < MAX_ATTEMPTS

    async def connect(
        self,
        tunnel: Connection,
        remote: Introduction,
        is_reader: bool,
        dialled_at: float,
        remote_port: int = 0,
    ) -> Connection | None:
        """Return the connection that replaces a new ``tunnel``, or None; raises ``FAULTS``.

        ``dialled_at`` is when the tunnel was requested. ``remote_port`` is the other node's open
        port, if the run lists one.
        """
        now = time.monotonic()
        if is_reader:
            self._record_stalls(now)
        if not self.is_worth_trying():
            if is_reader:  # opening another tunnel is quicker than awaiting the holder's attempt
                raise TunnelError("the pair takes the relay")
            return await punch(tunnel, [], remote.secret, is_reader, 0.0)
        # False private addresses must not add up to a port scan. So after a miss, ignore the node's
        # private address for a while, unless the node was last reached on that host.
        if (
            remote.local
            and remote.local[0] != self._verified_host
            and now < self._misled_at + REMEMBER_S
        ):
            remote = replace(remote, local=None)
        addresses = addresses_to_dial(
            remote, tunnel.own_address[0], 0 if is_reader else remote_port
        )
        limit_s = PUNCH_S + min(now - dialled_at, PUNCH_S)
        reached = None
        self._num_attempts += 1
        try:
            direct = await punch(
                tunnel, addresses, remote.secret, is_reader, limit_s, self.open_port
            )
            if direct:
                reached = direct.other_address
                if reached == remote.local:
                    self._verified_host = reached[0]
                if now >= self._broke_at + REMEMBER_S:
                    self._pause_s /= 4
                if is_reader:
                    self._reader_connections.add(direct)
            return direct
        finally:  # hanging up in the middle must not earn a member further attempts
            self._num_attempts -= 1
            if reached is None:
                self._back_off()
            if remote.local not in (None, reached):
                self._misled_at = now

    def record_end(self, remote: Connection, client: Connection) -> None:
        """Count a reset of a reader's direct connection, unless the local ``client`` had left."""
        if remote in self._reader_connections and client.is_connected and not remote.is_connected:
            self._broke_at = time.monotonic()
            self._back_off()

    def _record_stalls(self, now: float) -> None:
        """Count stalled connections, once. The node itself is alive, since it has just answered."""
        cutoff = now - STALL_S
        if stalled := {
            c for c in self._reader_connections if c.is_connected and c.last_seen_at < cutoff
        }:
            self._reader_connections -= stalled
            if now < self._broke_at + REMEMBER_S:
                self._back_off()
            self._broke_at = now

    def _back_off(self) -> None:
        """Use the relay for a while. Failures within one pause count as one."""
        now = time.monotonic()
        if now >= self._retry_at:
            self._pause_s = min(max(4 * self._pause_s, FIRST_PAUSE_S), REMEMBER_S)
            self._retry_at = now + self._pause_s
