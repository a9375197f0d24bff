"""With default settings, sites that connect after the start count like the others."""

from collections import Counter

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod
from support import reference
from support.apps import Calls, initial, local_update, quadratic_app, to_vector

X0 = initial("float64")
SIZES = np.array([10, 20, 30, 40, 100, 800])
SHARES = SIZES / SIZES.sum()
BY_EXAMPLES = {"weighting": "examples"}
PAIRS = {"topology": "base-graph:1", "average_every": "auto", **BY_EXAMPLES}


class SlowStart(InProcessGrid):
    """Shows two sites until ``trained`` has the local updates of ``wait`` rounds."""

    def __init__(self, app, trained, count=6, wait=1):
        self.has_all = lambda: len(trained) >= 2 * wait
        super().__init__(app, count, node_config=lambda node: {"num-partitions": -1})

    def get_node_ids(self):
        return list(super().get_node_ids())[: None if self.has_all() else 2]


def marking_app(trained):
    """Return an app whose site i returns the i-th unit vector, so a mean shows the shares."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        site = context.node_config["partition-id"]
        trained.append(site)
        metrics = MetricRecord({"num-examples": int(SIZES[site])})
        content = RecordDict({"arrays": ArrayRecord([np.eye(6)[site]]), "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        site = context.node_config["partition-id"]
        metrics = MetricRecord({"num-examples": int(SIZES[site]), "site": site})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return app


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip(**PAIRS),
        lambda: Gossip(**PAIRS, strategy=FedAvg()),
        lambda: Teleportation(**BY_EXAMPLES),
        lambda: Teleportation(**BY_EXAMPLES, strategy=FedAvg()),
        lambda: Teleportation("sampled", **BY_EXAMPLES, strategy=FedAvg()),
    ],
)
def test_late_sites_get_their_shares_of_the_model_and_the_metrics(make):
    trained = []
    with SlowStart(marking_app(trained), trained) as grid:
        result = make().start(grid, ArrayRecord([np.zeros(6)]), 12)
    assert Counter(trained) == {0: 12, 1: 12, 2: 11, 3: 11, 4: 11, 5: 11}
    np.testing.assert_allclose(result.arrays.to_numpy_ndarrays()[0], SHARES)
    assert result.evaluate_metrics_clientapp[12]["site"] == pytest.approx(SHARES @ np.arange(6))
    assert not result.missing_models


@pytest.mark.parametrize("has_strategy", [False, True])
@pytest.mark.parametrize(("kind", "options"), [(Gossip, PAIRS), (Teleportation, BY_EXAMPLES)])
def test_the_old_api_admits_them_too(kind, options, has_strategy):
    trained, evaluated = [], []

    class Client(NumPyClient):
        def __init__(self, site):
            self.site = site

        def get_parameters(self, config):
            return [np.zeros(6)]

        def fit(self, parameters, config):
            trained.append(self.site)
            return [np.eye(6)[self.site]], int(SIZES[self.site]), {}

        def evaluate(self, parameters, config):
            evaluated.append(parameters[0])
            return 0.0, 1, {}

    def client_fn(context: Context):
        return Client(context.node_config["partition-id"]).to_client()

    def server_fn(context: Context):
        project = old.FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(6)]))
        strategy = kind(**options, strategy=project) if has_strategy else kind(**options)
        return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=4))

    with SlowStart(ClientApp(client_fn, mods=[gossip_mod]), trained) as grid:
        ServerApp(server_fn=server_fn)(grid, Context(1, 0, {}, RecordDict(), {}))
    assert Counter(trained) == {0: 4, 1: 4, 2: 3, 3: 3, 4: 3, 5: 3}
    np.testing.assert_allclose(evaluated[-1], SHARES)


@pytest.mark.parametrize(
    ("make", "num_slots"),
    [
        (lambda: Teleportation(topology="ring"), 8),
        (lambda: Teleportation(topology="one-peer-exponential"), 8),
        (lambda: Teleportation(topology="ring", strategy=FedAvg()), 8),
        (lambda: Teleportation(topology="hypercube"), 2),
        (lambda: Teleportation(2, "hypercube"), 2),
        (lambda: Teleportation(2, "ring"), 2),
    ],
)
def test_teleportation_gains_only_the_slots_that_it_lacked(make, num_slots):
    calls = Calls()
    with SlowStart(quadratic_app(calls), calls.trained, count=10, wait=3) as grid:
        result = make().start(grid, X0, 8)
    assert (result.plan.num_nodes, result.plan.num_slots) == (10, num_slots)
    assert Counter(round for _, round in calls.trained) == {
        round: 2 if round <= 3 else num_slots for round in range(1, 9)
    }
    z = reference.dense(result.plan, to_vector(X0), local_update, 8)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-10)


@pytest.mark.parametrize("last", [2, 3, 4])
def test_a_resumed_teleportation_has_the_slots_that_it_has_gained(last, tmp_path):
    def run(rounds, calls, **options):
        with SlowStart(quadratic_app(calls), calls.trained, wait=2) as grid:
            return Teleportation(topology="ring", **options).start(grid, X0, rounds)

    whole, calls = run(6, Calls()), Calls()
    run(last, calls, checkpoint=tmp_path)
    resumed = run(6, calls, resume=tmp_path)
    assert resumed.plan.num_slots == 6
    np.testing.assert_allclose(to_vector(resumed.arrays), to_vector(whole.arrays), atol=1e-12)


class OwnRounds(Gossip):
    def configure_round(self, server_round, planned, *arguments):
        return planned


@pytest.mark.parametrize(
    ("make", "choice"),
    [
        (lambda: Gossip(admit_new_nodes=False), "option admit_new_nodes=False"),
        (lambda: Gossip(strategy=FedAvg(), admit_new_nodes=False), "option admit_new_nodes=False"),
        (lambda: Gossip("hypercube"), "topology"),
        (lambda: Gossip("ring", algorithm="push-sum"), "algorithm"),
        (OwnRounds, "configure_round"),
    ],
)
def test_a_site_that_stays_out_is_named_with_the_choice_that_excludes_it(make, choice, caplog):
    calls = Calls()
    with SlowStart(quadratic_app(calls), calls.trained, count=3) as grid:
        result = make().start(grid, X0, 4)
    assert result.plan.num_nodes == 2
    assert "Ignored partition-id 2" in caplog.text
    assert f"a fixed set of nodes because of its {choice}." in caplog.text
