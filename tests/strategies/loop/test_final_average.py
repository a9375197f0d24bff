"""After the last round, all nodes evaluate the same model: the mean of those of the slots.

The clients are threads, and everything between them goes through gRPC peers, as in a deployment.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack

import numpy as np
import pytest
from flwr.app import Message

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import Calls, deployed, initial, local_update, play, quadratic_app, to_vector
from support.proxies import free_port
from support.reference import dense

pytestmark = pytest.mark.usefixtures("running_clock")

NODES, ROUNDS = 7, 3


def train(strategy: Decentralized, calls: Calls, unreachable: int) -> GossipResult:
    """Run with one peer per node; the others have a wrong address of one of them."""
    nobody = f"127.0.0.1:{free_port()}"
    with ExitStack() as stack:
        hosts = [
            stack.enter_context(PeerHost(advertise=nobody) if node == unreachable else PeerHost())
            for node in range(NODES)
        ]
        return deployed(strategy, hosts, calls, ROUNDS)


def final(result: GossipResult) -> np.ndarray:
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    return dense(result.plan, to_vector(initial("float64")), local_update, ROUNDS, missing)


@pytest.mark.slow
def test_each_node_fetches_it_once() -> None:
    """Without it, each node evaluates the model that it has mixed already."""
    size = sum(array.numpy().nbytes for array in initial("float64").values())
    own, mean = (
        play(
            Gossip("ring", final_average=final, evaluate_every=ROUNDS),
            quadratic_app(),
            NODES,
            ROUNDS,
            initial("float64"),
        ).traffic
        for final in (False, True)
    )
    assert mean.bytes_between_clients - own.bytes_between_clients == (NODES - 1) * size


def test_the_server_gets_a_single_model() -> None:
    with_arrays = []

    class Grid(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            replies = list(super().pull_messages(message_ids))
            with_arrays.extend(reply for reply in replies if reply.content.array_records)
            return replies

    play(Gossip("ring"), quadratic_app(), NODES, ROUNDS, grid_type=Grid)
    assert len(with_arrays) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes", "patient_fetches")
def test_a_node_that_cannot_be_reached_does_not_keep_it_from_others() -> None:
    calls = Calls()
    strategy = Gossip("ring", peer_timeout=5.0, evaluate_every=ROUNDS, unreachable="report")
    result = train(strategy, calls, unreachable=1)
    assert result.served_slots == (0, 2, 3, 4, 5, 6)
    mean = to_vector(result.arrays)
    np.testing.assert_allclose(mean, final(result)[[0, 2, 3, 4, 5, 6]].mean(axis=0), rtol=1e-12)
    for node in range(NODES):
        np.testing.assert_array_equal(calls.evaluated[node, ROUNDS], mean)


@pytest.mark.parametrize(
    "strategy",
    [Gossip("ring", final_average=False), Gossip("alone"), Gossip(robust=1)],
    ids=["switched off", "alone", "robust"],
)
@pytest.mark.slow
def test_each_node_can_keep_its_own_model(strategy: Decentralized) -> None:
    calls = Calls()
    result = play(strategy, quadratic_app(calls), NODES, ROUNDS, initial("float64"))
    evaluated = np.stack([calls.evaluated[node, ROUNDS] for node in range(NODES)])
    np.testing.assert_allclose(evaluated, final(result), rtol=1e-12, atol=1e-12)


def test_the_option_is_checked() -> None:
    with pytest.raises(PlanError, match="final_average must be True or False, got 'no'"):
        Gossip("ring", final_average="no")  # type: ignore[arg-type]
