"""The Python calls of a simulated update, which must not grow unnoticed.

The limits are about 5 % above today's counts. `benchmarks/in_process.py --overhead` shows these.
"""

import pytest

from common.update_costs import calls

ACTIVE = 12


@pytest.fixture(scope="module")
def of_fedavg():
    return calls("FedAvg", ACTIVE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "most"),
    [
        ("Gossip", 2.42),
        ("Teleportation", 2.38),
        ("serverless, secure=False", 3.02),
        ("serverless", 3.93),
    ],
)
def test_an_update_makes_a_few_times_the_calls_of_fedavg(name, most, of_fedavg):
    assert 1 < calls(name, ACTIVE) / of_fedavg < most


@pytest.mark.parametrize(("nodes", "other", "most"), [(24, ACTIVE, 1.1), (64, 65, 1.05)])
@pytest.mark.slow
def test_the_size_of_a_complete_graph_hardly_changes_the_calls_of_an_update(
    nodes, other, most, monkeypatch
):
    # Above this number, all nodes share one sum.
    monkeypatch.setattr("flwr_gossip.clients.exchange.shared_mean.MOST_READERS", 64)
    assert calls("Gossip, complete", nodes) < most * calls("Gossip, complete", other)
