"""Sites for the tests of secure aggregation: real peers with TLS, and a thread for each client."""

from contextlib import ExitStack, contextmanager

import numpy as np

from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Ready
from support.apps import initial, local_update, to_vector


@contextmanager
def tls_peers(number, folder, **options):
    """Run peers with self-made keys on loopback; an option may be a function of the node."""

    def host(node):
        own = {name: one(node) if callable(one) else one for name, one in options.items()}
        return PeerHost(own_key=str(folder / f"key-{node}"), **{"advertise": "127.0.0.1:0", **own})

    with ExitStack() as stack:
        yield [stack.enter_context(host(node)) for node in range(number)]


def held(host, training, id):
    """Return the arrays that a peer has under an id, without counting as one of their readers."""
    answer = host.mailbox.peek(training, id, reader=-1)
    return answer.model.decoded() if isinstance(answer, Ready) else {}


def fedavg(members_by_round, weight=lambda node: node + 1):
    """Return the model of ``quadratic_app`` after rounds with these members."""
    z = to_vector(initial("float64"))
    for round, members in enumerate(members_by_round, 1):
        if members:
            trained = [local_update(z, node, round) for node in members]
            z = np.average(trained, axis=0, weights=[weight(node) for node in members])
    return z
