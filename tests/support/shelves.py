"""Exchanges whose messages lie in a dict, where a test can remove or replace them.

Nothing waits: a message that is not there is missing at once, so nodes can work one after another.
"""

from itertools import count
from types import SimpleNamespace

import numpy as np

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.server_free.arrays.models import raw_metadata_of, signature, with_metadata
from flwr_gossip.server_free.arrays.serialization import SharedModel
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.interface import PeerClient
from flwr_gossip.server_free.peers.types import INITIAL, Missing, RunContext, Traffic
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import from_spec


def model(value, steps=0):
    return {"w": np.full(192, float(value)), "steps": np.array(steps)}


SIGNATURE = signature(model(0))


def value(found):
    """Return the one number that all weights of a model have, up to rounding."""
    (number,) = set(found["w"].round(9).tolist())
    return number


def gossip(topology, nodes, **fields):
    return Plan(from_spec(topology, nodes), AllActive(nodes), 9, **fields)


class Shelf(dict):
    """Id -> message, for all nodes; ``lack`` is the kind of the answer for any other id."""

    def __init__(self, plan, lack="dropped", **options):
        super().__init__({INITIAL: model(-1)})
        self.plan, self.lack, self.options = plan, lack, ExchangeOptions(**options)
        self.asked = {}  # id -> the timeouts of its latest fetch
        self.readers, self.freed = {}, set()

    def __setitem__(self, id, message):
        super().__setitem__(id, SharedModel.of(message).model)

    def exchange(self, node, hidden=(), first=1, **arguments):
        """Return a new exchange of a node, which does not get the ``hidden`` messages."""
        link = Link(self, RunContext("t", bytes(32), node, "s", ("site:1",), first, 9), hidden)
        return open_exchange(self.plan, link, SIGNATURE, self.options, **arguments)

    def ids(self, kind, node=None):
        return sorted(id for id in self if id.kind == kind and node in (None, id.node))

    def awaited(self):
        """Return the ids for which a real link would have waited."""
        return {id for id, one in self.asked.items() if max(one.start_s, one.ceiling_s) > 1}

    def falsify(self, id, number=1000.0, **notes):
        """Give a message other weights and notes; a note of None is removed."""
        texts = {k: v for k, v in {**raw_metadata_of(self[id]), **notes}.items() if v is not None}
        self[id] = with_metadata({**self[id], "w": np.full_like(self[id]["w"], number)}, **texts)


class Link(PeerClient):
    traffic = Traffic()
    known_missing = None

    def __init__(self, shelf, context, hidden=()):
        self.shelf, self.context, self.hidden, self.known_missing = shelf, context, hidden, {}
        self.fetches = count()
        self.info = SimpleNamespace(address="site:1", save_models="", failed_writes=0)

    def fetch_each(self, wants, timeouts, oldest=0, into=None):
        for id in wants:
            assert next(self.fetches) < 2000, "the node keeps asking"
            self.shelf.asked[id] = timeouts
            is_there = id in self.shelf and id not in self.hidden
            yield self.shelf[id] if is_there else Missing(id, self.shelf.lack, "it is not there")

    def publish(self, id, model, readers, replaces=(), *, keep=False):
        self.shelf[id], self.shelf.readers[id] = model, set(readers)
        self.shelf.freed.update(replaces)

    def report_missing(self, missing):
        self.known_missing.update(missing)
