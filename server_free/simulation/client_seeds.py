"""Isolates the ServerApp's ``random`` state from simulated clients that call ``random.seed``.

Flower samples its nodes with Python's ``random``, which the clients of an ``InProcessGrid`` share.
If they seed it in each call, the same few nodes would train for ever. So once that is detected, all
clients share a second state. Clients that only draw from the generator go on sharing it with the
ServerApp, so that one seed there reproduces the whole run.

A warning is logged only if the strategy samples, which shows in its calling just some of the nodes
between two of its draws.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging import WARNING
from typing import Any

from flwr_gossip.server_free.support.logs import log

_MAX_STATES = 100_000
_SEPARATED = (
    "Your clients seed Python's random module, from which the ServerApp in this process draws its "
    "samples too. From now on they have a generator of their own, but the first rounds may have "
    "sampled the same nodes. To avoid that, use random.Random(seed) in the clients, or --ray."
)


@dataclass(slots=True)
class ClientSeeds:
    """Detects that clients seed ``random``, and from then on swaps its state around their calls.

    Seeding is detected when two calls start from different states and end in the same state.
    """

    num_nodes: int
    _origins: dict[int, int] = field(default_factory=dict)  # hashes: after a call -> before it
    _client_state: tuple[Any, ...] | None = None
    _server_state: tuple[Any, ...] = ()  # the ServerApp's state after the latest call
    _called: set[int] = field(default_factory=set)  # since the ServerApp's latest draw
    _has_warned: bool = False

    @contextmanager
    def call(self, node_id: int) -> Iterator[None]:
        """Run one client, while no other code uses the generator."""
        old_state = random.getstate()
        if old_state != self._server_state:
            if self._client_state and len(self._called) < self.num_nodes and not self._has_warned:
                log(WARNING, _SEPARATED)
                self._has_warned = True
            self._called.clear()
        self._called.add(node_id)
        if self._client_state:
            random.setstate(self._client_state)
        yield
        new_state = random.getstate()
        if self._client_state or (
            new_state != old_state and self._is_seeded(hash(old_state), hash(new_state))
        ):
            self._client_state = new_state
            random.setstate(old_state)
        self._server_state = old_state if self._client_state else new_state

    def _is_seeded(self, old_hash: int, new_hash: int) -> bool:
        if len(self._origins) >= _MAX_STATES:
            self._origins.clear()
        return self._origins.setdefault(new_hash, old_hash) != old_hash
