"""Models of many arrays, and sites that need minutes to load them."""

from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerConfig
from flwr.server.compat.app import start_grid
from flwr.server.strategy import FedAvg

import simulated_nodes
from flwr_gossip import Gossip, gossip_mod
from flwr_gossip.server_free.flower_internals.joined_arrays import JOINED, as_array
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies.control import superlink
from simulated_nodes import Deployment
from support.apps import over_grpc, peers, play, shifting_app


@pytest.mark.parametrize(
    ("has_leases", "is_huge"),
    [(False, False), *(pytest.param(True, one, marks=pytest.mark.slow) for one in (False, True))],
)
def test_a_model_passes_the_superlink_as_one_array(has_leases, is_huge, monkeypatch):
    if is_huge:
        monkeypatch.setattr("flwr_gossip.strategies.runtimes.deployment._MAX_STORED", 100)
    counts = []

    def counted(messages):
        messages = list(messages)
        counts.extend(len(r) for one in messages for r in one.content.array_records.values())
        return messages

    class Counting(InProcessGrid):
        def push_messages(self, messages):
            return super().push_messages(counted(messages))

        def pull_messages(self, *args, **kwargs):
            return counted(super().pull_messages(*args, **kwargs))

    model = ArrayRecord(list(np.random.default_rng(0).normal(size=(30, 2))))
    strategy = Gossip(fraction_evaluate=0.0, folder="")
    expected = play(strategy, shifting_app(), 2, 2, model)
    monkeypatch.setattr(superlink, "is_own_grid", lambda grid: False)
    with peers(2 * has_leases) as hosts:
        grid = over_grpc(hosts) if hosts else None
        result = play(strategy, shifting_app(), 2, 2, model, grid=grid, grid_type=Counting)
    assert result.digest == expected.digest
    assert set(counts) == (set() if is_huge else {1})


def test_the_first_model_of_a_client_passes_the_superlink_as_one_array(monkeypatch):
    model, counts = list(np.random.default_rng(0).normal(size=(30, 2))), []

    class Site(NumPyClient):
        def get_parameters(self, config):
            return model

        def fit(self, parameters, config):
            return [one + 1 for one in parameters], 1, {}

    class Counting(InProcessGrid):
        def send_and_receive(self, messages, **options):
            replies = list(super().send_and_receive(messages, **options))
            counts.extend(len(r) for one in replies for r in one.content.array_records.values())
            return replies

    monkeypatch.setattr(superlink, "is_own_grid", lambda grid: False)
    strategy = Gossip(strategy=FedAvg(fraction_evaluate=0.0), folder="")
    app = ClientApp(client_fn=lambda context: Site().to_client(), mods=[gossip_mod])
    with Counting(app, 2) as grid:
        start_grid(grid=grid, strategy=strategy, config=ServerConfig(1))
        assert "send_and_receive" not in vars(grid)
    assert counts == [1]
    np.testing.assert_allclose(strategy.gossip_result.arrays.to_numpy_ndarrays(), np.add(model, 1))


@pytest.mark.parametrize("data", [b"", b"\xff" * 9, (1).to_bytes(8, "little") + b"\x80"])
def test_malformed_joined_arrays_are_the_failure_of_their_node(data):
    content = RecordDict({"arrays": ArrayRecord({JOINED: as_array(data)["bytes"]})})
    with InProcessGrid(shifting_app(), 1):
        reply = Message(content, reply_to=Message(RecordDict(), 7, "train"))
    grid = SimpleNamespace(pull_messages=lambda: [reply])
    (pulled,) = superlink.lowest_channel(grid, grid).pull_messages()
    assert pulled.metadata.src_node_id == 7
    assert "malformed" in pulled.error.reason


@pytest.mark.parametrize("starts_s", [(10, 30, 70), (60, 120), (120, 150, 300)])
def test_slow_sites_do_not_restart_each_other(starts_s, monkeypatch):
    class Slow(Deployment):
        def _begin(self, site, id):
            super()._begin(site, id)
            for other, start_s in zip(self.sites, starts_s, strict=True):
                if other is site:
                    site.client.began += start_s - simulated_nodes.START_S

    monkeypatch.setattr(simulated_nodes, "TIMEOUT_S", 3600.0)
    deployment = Slow(len(starts_s), rounds_per_lease=1).run(2)
    assert not any("are released" in line for line in deployment.log)
    assert deployment.longest_wait_s <= 1.25 * max(starts_s)


def test_a_lost_lease_message_is_repeated(monkeypatch):
    monkeypatch.setattr(simulated_nodes, "TIMEOUT_S", 3600.0)
    deployment = Deployment(3, [(10, "swallow", 1)], rounds_per_lease=2).run(6)
    assert deployment.sites[1].has_lost_message
    assert deployment.longest_wait_s < 120
    assert not any(order.failed for order in deployment.orders)
