"""Between the phases of a round, a client with a large model holds only that model."""

import os
import platform
import weakref
from contextlib import ExitStack

import numpy as np
import pytest

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import HalfStep, fetcher
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.clients.user.records import MIN_COLLECTED_BYTES
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays.weighting import WeightedMixture
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.peer_process import PeerProcess
from flwr_gossip.server_free.peers.types import Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from support.workers import anonymous_bytes

NUM_TENSORS = 32


def model_of(value: float) -> dict[str, np.ndarray]:
    size = MIN_COLLECTED_BYTES // NUM_TENSORS // 4
    return {f"w{i}": np.full(size, value + i, np.float32) for i in range(NUM_TENSORS)}


def growth_in_the_mixing() -> int:
    plan = Plan(topologies.from_spec("complete", num_nodes=2), AllActive(2), 2)
    with PeerProcess(1 << 30) as peer:
        contexts = [RunContext("t", b"k" * 32, i, "s", (peer.address,) * 2, 1, 2) for i in (0, 1)]
        with connect(peer.local_address, contexts[1]) as other:
            other.publish(ModelId(1, 1, 1), model_of(3), [0])
        with connect(peer.local_address, contexts[0]) as link:
            own = model_of(1)
            exchange = open_exchange(
                plan, link, models.signature(own), ExchangeOptions(in_parts=False)
            )
            exchange.publish(0, 1, HalfStep(own))
            del own  # the exchange has it
            before = anonymous_bytes(os.getpid())
            mixed = exchange.mix(0, 1, trains=True).model
            growth = anonymous_bytes(os.getpid()) - before
    assert (mixed["w0"] == 2).all()
    return growth


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="reads /proc, and trims glibc's heap")
def test_neither_a_buffer_nor_a_freed_model_stays_after_the_mixing():
    growth_in_the_mixing()  # the first large transfer of a process takes about 30 MB for good
    assert growth_in_the_mixing() < MIN_COLLECTED_BYTES / 2


@pytest.mark.parametrize("topology", ["ring", "complete"])
@pytest.mark.parametrize("fault", ["", "neighbour", "neighbour and own peer"])
def test_the_own_model_is_freed_before_the_next_one_arrives(topology, fault, monkeypatch, caplog):
    monkeypatch.setattr(fetcher, "MIN_COLLECTED_BYTES", 0)
    plan = Plan(topologies.from_spec(topology, num_nodes=3), AllActive(3), 1)
    options = ExchangeOptions(in_parts=topology == "complete")
    sent = [{"w": np.full(30_000, value), "n": np.array(int(value))} for value in (3.0, 6.0, 12.0)]
    signature, own = models.signature(sent[0]), weakref.ref(sent[0]["w"])
    is_freed, accept = [], ModelValidator.accept

    def noted(validator, id, *rest):
        is_freed.append(own() is None)
        if id.node == 0 and fault == "neighbour and own peer":
            return Missing(id, "dropped", "it was restarted")
        return accept(validator, id, *rest)

    with PeerHost() as host, ExitStack() as stack:
        exchanges = []
        for node in range(3):
            context = RunContext("t", b"k" * 32, node, "s", (host.address,) * 3, 1, 1)
            link = stack.enter_context(connect(host.local_address, context))
            exchanges.append(open_exchange(plan, link, signature, options))
            if node == 2 and fault:
                exchanges[node].publish_failure(node, 1, sent.pop(0), "no data")
            else:
                exchanges[node].publish(node, 1, HalfStep(sent.pop(0)))
        monkeypatch.setattr(ModelValidator, "accept", noted)
        mixed = exchanges[0].mix(0, 1).model
    assert is_freed and all(is_freed)
    expected = {"": 7.0, "neighbour": 4.0, "neighbour and own peer": 4.5}[fault]
    np.testing.assert_allclose(mixed["w"], expected)
    assert list(mixed) == ["w", "n"] and mixed["n"] == 3
    assert ("the own peer has lost the model of round 1" in caplog.text) == ("own peer" in fault)


def test_an_exact_average_by_examples_does_not_read_the_own_model_again():
    mixture = WeightedMixture(0, is_exact=True)
    own = fetcher.OwnModel({"w": np.array([4.0])}, lambda: pytest.fail("it was fetched"))
    assert not mixture.needs_own
    mixture.add(0, own, 0.5, examples=1.0)
    own.free()
    mixture.add(1, {"w": np.array([8.0])}, 0.5, examples=3.0)
    np.testing.assert_allclose(mixture.finish()["w"], 7.0)
