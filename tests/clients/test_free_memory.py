"""Between the phases of a round, a client with a large model holds only that model."""

import os
import platform

import numpy as np
import pytest

from common.workers import anonymous_bytes
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.clients.records import MIN_COLLECTED_BYTES
from flwr_gossip.server_free import models, topologies
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.subprocess import PeerProcess
from flwr_gossip.server_free.peers.types import ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive

NUM_TENSORS = 32


def model_of(value: float) -> dict[str, np.ndarray]:
    size = MIN_COLLECTED_BYTES // NUM_TENSORS // 4
    return {f"w{i}": np.full(size, value + i, np.float32) for i in range(NUM_TENSORS)}


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="reads /proc, and trims glibc's heap")
def test_neither_a_buffer_nor_a_freed_model_stays_after_the_mixing():
    plan = Plan(topologies.from_spec("complete", num_nodes=2), AllActive(2), 2)
    with PeerProcess(1 << 30) as peer:
        contexts = [RunContext("t", b"k" * 32, i, "s", (peer.address,) * 2, 1, 2) for i in (0, 1)]
        with connect(peer.local_address, contexts[1]) as other:
            other.publish(ModelId(1, 1, 1), model_of(3), [0])
        with connect(peer.local_address, contexts[0]) as link:
            own = model_of(1)
            exchange = Exchange(plan, link, models.signature(own), ExchangeOptions(in_parts=False))
            exchange.publish(0, 1, own, {})
            del own  # the exchange has it
            before = anonymous_bytes(os.getpid())
            mixed = exchange.mix(0, 1, trains=True).model
            assert anonymous_bytes(os.getpid()) < before + MIN_COLLECTED_BYTES / 2
    assert (mixed["w0"] == 2).all()
