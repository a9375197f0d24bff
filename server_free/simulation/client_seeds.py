"""Keeps a simulated client's ``random.seed`` from freezing the ServerApp's samples.

Flower samples its nodes with Python's ``random``, which clients in the same process share. If they
seed it in each call, the same few nodes would train for ever. Clients that only draw from it go on
sharing it, so that one seed in the ServerApp repeats the whole run.

Only a strategy that samples gets a warning. It shows by calling just some of the nodes between two
of its draws.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging import WARNING
from typing import Any

from flwr_gossip.server_free.support.logs import log

_MOST_STATES = 100_000
_SEPARATED = (
    "Your clients seed Python's random module, from which the ServerApp in this process draws its "
    "samples too. From now on they have a generator of their own, but the first rounds may have "
    "sampled the same nodes. To avoid that, use random.Random(seed) in the clients, or --ray."
)


@dataclass(slots=True)
class ClientSeeds:
    """Gives the clients a state of their own once two different states have led to the same one."""

    num_nodes: int
    _origins: dict[int, int] = field(default_factory=dict)  # hashes: after a call -> before it
    _own: tuple[Any, ...] | None = None
    _left: tuple[Any, ...] = ()  # the ServerApp's state after the latest call
    _called: set[int] = field(default_factory=set)  # since the ServerApp's latest draw
    _has_warned: bool = False

    @contextmanager
    def call(self, node_id: int) -> Iterator[None]:
        """Run one client, while no other code uses the generator."""
        before = random.getstate()
        if before != self._left:
            if self._own and len(self._called) < self.num_nodes and not self._has_warned:
                log(WARNING, _SEPARATED)
                self._has_warned = True
            self._called.clear()
        self._called.add(node_id)
        if self._own:
            random.setstate(self._own)
        yield
        after = random.getstate()
        if self._own or (after != before and self._is_seeded(hash(before), hash(after))):
            self._own = after
            random.setstate(before)
        self._left = before if self._own else after

    def _is_seeded(self, before: int, after: int) -> bool:
        if len(self._origins) >= _MOST_STATES:
            self._origins.clear()
        return self._origins.setdefault(after, before) != before
