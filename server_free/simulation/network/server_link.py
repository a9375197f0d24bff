"""Simulates how thousands of transfers share the bandwidth of a server's or a relay's link.

As in :mod:`.jobs`, each transfer gets an equal share. :class:`.Flows` updates all transfers of a
node whenever one of them begins or ends, which takes quadratic time at a server. But all transfers
that the server's share limits have the same rate. So one counter of the bytes that each of them has
got is enough, and a transfer needs an update only when the other end becomes its limit, or ceases
to be.

A relay forwards the bytes as they come, so its two directions carry the same transfers, and count
as one. A transfer runs at the smallest of three shares: the sender's, the relay's and the reader's.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from itertools import count
from math import inf

import numpy as np

from .distributions import Floats
from .jobs import Flows, Job, Node, RoundJobs, Transfer, direct_rate


class _Queue:
    """A priority queue of transfers, from which any can be removed."""

    def __init__(self) -> None:
        self.entries: dict[Transfer, tuple[float, int, Transfer]] = {}
        self._heap: list[tuple[float, int, Transfer]] = []
        self._order = count()

    def put(self, transfer: Transfer, key: float) -> None:
        if len(self._heap) > 2 * len(self.entries):  # mostly removed entries
            self._heap = list(self.entries.values())
            heapify(self._heap)
        self.entries[transfer] = entry = (key, next(self._order), transfer)
        heappush(self._heap, entry)

    def least(self) -> float:
        heap = self._heap
        while heap and self.entries.get(heap[0][2]) is not heap[0]:
            heappop(heap)
        return heap[0][0] if heap else inf

    def pop(self) -> Transfer:
        """Remove and return the transfer whose key :meth:`least` has just returned."""
        return self.entries.pop(heappop(self._heap)[2])[2]


class _Direction:
    """The server's uploads, its downloads, or the transfers through the relay.

    Attributes
    ----------
    share, served, since : float
        The link's rate for each transfer, and the counter of bytes at the time ``since``.
    ends, limits : _Queue
        Transfers at that rate: by the counter at their end, and by what their devices allow.
    slower : _Queue
        The other transfers, the fastest first.
    """

    def __init__(self) -> None:
        self.share = self.served = self.since = 0.0
        self.ends, self.limits, self.slower = _Queue(), _Queue(), _Queue()

    def served_at(self, now: float) -> float:
        return self.served + self.share * (now - self.since) if self.ends.entries else 0.0

    def time_of(self, served: float) -> float:
        return self.since + max(0.0, served - self.served) / self.share if served < inf else inf

    def change_share(self, share: float, now: float) -> list[Transfer]:
        """Set the link's share, and return the transfers whose limit moves to the other end."""
        self.served = self.served_at(now)
        self.since = now
        self.share = share
        switched = []
        while self.limits.entries and self.limits.least() <= share:
            switched.append(self.limits.pop())
        while -self.slower.least() > share:
            switched.append(self.slower.pop())
        return switched

    def remove(self, transfer: Transfer, now: float) -> None:
        if transfer in self.ends.entries:
            transfer.left = max(0.0, self.ends.entries[transfer][0] - self.served_at(now))
        for queue in (self.ends, self.limits, self.slower):
            queue.entries.pop(transfer, None)


class ServerFlows(Flows):
    """:class:`.Flows` with a ``server``, which is online and may have thousands of transfers.

    With a ``relay_rate``, the transfers between devices pass a relay.
    """

    def __init__(self, server: Node, relay_rate: float | None = None) -> None:
        super().__init__()
        self._server = server
        self._out, self._into = _Direction(), _Direction()
        self._relay = _Direction() if relay_rate else None
        self._relay_rate = relay_rate or inf
        self._num_relayed = 0
        self._directions = [d for d in (self._out, self._into, self._relay) if d]

    def pause(self, node: Node, now: float) -> None:
        """Take a device offline: its transfers stall, unless they end at this moment."""
        for transfer in (*node.out, *node.into):
            direction = self._direction(transfer)
            if direction and (entry := direction.ends.entries.get(transfer)):
                transfer.due = direction.time_of(entry[0])
        super().pause(node, now)

    def next_end(self, now: float) -> float:
        """Return the time at which the next transfer ends, infinity if none is running."""
        end = super().next_end(now)
        return min(end, *(d.time_of(d.ends.least()) for d in self._directions))

    def ended(self, now: float) -> list[Transfer]:
        """Remove and return the transfers that have ended by ``now``, in a reproducible order."""
        done = super().ended(now)
        for direction in self._directions:
            while direction.time_of(direction.ends.least()) <= now:
                done.append(direction.ends.pop())
                self._remove(done[-1], now)
                done[-1].left = 0.0
        return done

    def _direction(self, transfer: Transfer) -> _Direction | None:
        """Return the shared link that a transfer passes, if any."""
        if transfer.sender is self._server:
            return self._out
        if transfer.receiver is self._server:
            return self._into
        return self._relay

    def _insert(self, transfer: Transfer, now: float) -> None:
        if self._relay and self._direction(transfer) is self._relay:
            self._num_relayed += 1
        super()._insert(transfer, now)

    def _remove(self, transfer: Transfer, now: float) -> None:
        if direction := self._direction(transfer):
            direction.remove(transfer, now)
            self._num_relayed -= direction is self._relay
        super()._remove(transfer, now)

    def _divide_bandwidth(self, now: float) -> None:
        server = self._server
        changed = [t for node in self._up if node is not server for t in node.out]
        changed += [t for node in self._down if node is not server for t in node.into]
        self._update_shares()
        self._update_rates([t for t in changed if not self._direction(t)], now)
        changed += self._out.change_share(server.up_share, now)
        changed += self._into.change_share(server.down_share, now)
        if self._relay:
            changed += self._relay.change_share(self._relay_rate / (self._num_relayed or 1), now)
        for transfer in changed:
            if direction := self._direction(transfer):
                self._place(transfer, direction, now)

    def _place(self, transfer: Transfer, direction: _Direction, now: float) -> None:
        """Give a transfer the share of its link, or the lower rate that its devices allow."""
        if direction is self._relay:
            limit = direct_rate(transfer)
        elif direction is self._out:
            limit = transfer.receiver.down_share
        else:
            limit = transfer.sender.up_share
        direction.remove(transfer, now)
        self._update_left(transfer, now)
        if direction.share < limit:
            transfer.rate = 0.0  # the counter tells its progress
            transfer.due = transfer.scheduled = inf
            direction.ends.put(transfer, direction.served + transfer.left)
            direction.limits.put(transfer, limit)
        else:
            transfer.rate = limit
            transfer.due = now + transfer.left / limit
            self._schedule(transfer)
            direction.slower.put(transfer, -limit)


def simultaneous_s(rate: float, node_rates: Floats, size: int) -> Floats:
    """Return the durations of simultaneous transfers from one link to nodes with these rates."""
    hub = Node(-1, rate, rate)
    flows, job = ServerFlows(hub), Job(RoundJobs(0), 0, hub, 0.0)
    for index, node_rate in enumerate(node_rates.tolist()):
        flows.start(Transfer(hub, Node(index, node_rate, node_rate), size, job, index), 0.0)
    times, now = np.zeros(len(node_rates)), 0.0
    while (now := flows.next_end(now)) < inf:
        times[[transfer.slot for transfer in flows.ended(now)]] = now
    return times
