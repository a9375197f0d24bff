"""Devices that go offline and return: when they train, whose models they get, and who is blamed."""

import random
from collections import Counter
from math import inf

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Network, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.runs.verdict import OUTAGES, expects_outages
from flwr_gossip.server_free.simulation import OnlineTrace, OnOff
from flwr_gossip.tools.report import page, read_all
from flwr_gossip.tools.report.race import race_of
from support.apps import play, quadratic_app
from support.logs import warnings_in
from support.report_pages import parsed


def run(strategy, num_nodes, rounds, online=None, size=None, failing=(), **network):
    """Return the result, and (round, node) -> the model, whose entry i counts node i's updates."""
    app, starts = ClientApp(mods=[gossip_mod]), {}

    @app.train()
    def train(message, context):
        node = context.node_config["partition-id"]
        if node in failing:
            raise ValueError("no data")
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        starts[message.content["config"]["server-round"], node] = model[:num_nodes]
        arrays = ArrayRecord([model + (np.arange(len(model)) == node)])
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    times = {node: [(0, inf)] for node in range(num_nodes)} | (online or {})
    grid = {"network": Network(availability=OnlineTrace(times), **network)}
    initial = ArrayRecord([np.zeros(size or num_nodes)])
    return play(strategy, app, num_nodes, rounds, initial, grid=grid), starts


def fedavg():
    return FedAvg(fraction_evaluate=0.0)


STRATEGIES = {
    "gossip": lambda: Gossip(fraction_evaluate=0.0),
    "serverless": lambda: serverless(fedavg()),
    "converted": lambda: Gossip(strategy=fedavg(), average_every=4),
    "complete": lambda: Gossip("complete", fraction_evaluate=0.0),
    "overlap": lambda: Gossip(overlap=True, fraction_evaluate=0.0),
    "stale": lambda: Gossip("ring", max_staleness=2, fraction_evaluate=0.0),
    "wait_for": lambda: serverless(fedavg(), wait_for=0.8),
    "secure": lambda: serverless(fedavg(), secure=True),
    "teleportation": lambda: Teleportation(4, fraction_evaluate=0.0),
}
NAMES = [
    pytest.param(name, marks=[pytest.mark.slow] * (name != "serverless")) for name in STRATEGIES
]


@pytest.mark.parametrize("name", NAMES)
def test_a_device_trains_soon_after_it_has_come_online(name):
    _, starts = run(STRATEGIES[name](), 4, 12, {3: [(4.5, inf)]})
    assert min(round for round, node in starts if node == 3) in (6, 7)
    assert Counter(node for _, node in starts)[3] >= 6


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("seed", [pytest.param(s, marks=[pytest.mark.slow] * s) for s in range(3)])
def test_the_verdict_blames_only_devices_that_were_offline(name, seed):
    rng = np.random.default_rng(seed)
    online = {}
    for node in (1, 4):
        leaves = rng.uniform(1, 12)
        online[node] = [(0, leaves), (leaves + rng.uniform(10, 25), inf)]
    links = {"compute_s": rng.uniform(0.8, 1.2, 7), "latency_s": 0.025, "upload_bytes_per_s": 1e6}
    result, _ = run(STRATEGIES[name](), 7, 8, online, size=[7, 60_000][seed % 2], **links)
    assert set(result.verdict.missing_nodes) <= {1, 4}


AWAY = {1: [(0, 2.5), (30, inf)], 4: [(0, 4.5)]}


@pytest.mark.parametrize("name", NAMES)
def test_configured_outages_get_one_line_and_no_warning(name, caplog):
    strategy = STRATEGIES[name]()
    caplog.clear()
    caplog.set_level("INFO", "flwr")
    result, _ = run(strategy, 7, 8, AWAY)
    # An absence from secure sums can expose a site, which matters whatever its cause.
    assert [text for text in warnings_in(caplog) if "stand out" not in text] == []
    assert result.problems() == []
    notes = [line for line in caplog.messages if OUTAGES in line]
    assert notes == [result.verdict.outage_note]


def test_a_sampled_device_that_leaves_is_no_failure_to_warn_of(caplog):
    random.seed(0)
    strategy = serverless(FedAvg(fraction_train=0.8, fraction_evaluate=0.0))
    caplog.clear()
    result, _ = run(strategy, 5, 3, {node: [(0, 1.5)] for node in (1, 4)})
    assert result.failures
    assert warnings_in(caplog) == result.problems() == []


def test_a_lost_order_to_train_is_no_failure_to_warn_of(caplog):
    random.seed(5)
    strategy = serverless(FedAvg(fraction_train=0.3, fraction_evaluate=0.0))
    network = Network.mobile(
        seed=21, compute_s=20, availability=OnOff(100, 12), loss_probability=0.2
    )
    caplog.clear()
    result = play(strategy, quadratic_app(), 20, 8, grid={"network": network})
    assert "not-started" in {missing.kind for missing in result.missing_models}
    assert any("have the model are offline" in text for text in map(str, result.failures.values()))
    # A mean of one reply exposes that site, which matters whatever its cause.
    assert [text for text in warnings_in(caplog) if "a single reply" not in text] == []
    assert result.problems() == []


def test_a_real_failure_among_configured_outages_still_warns(tmp_path, caplog):
    result, _ = run(Gossip(fraction_evaluate=0.0, folder=tmp_path), 7, 8, AWAY, failing=[2])
    assert "The training of node 2 never reached the final model." in warnings_in(caplog)[-1]
    (reading,) = read_all([tmp_path])
    assert str(reading.verdict) == str(result.verdict)


@pytest.mark.parametrize("prefix", ["", "node 3 has not trained: ", "node 3's peer is missing: "])
@pytest.mark.parametrize("text", ["the node is offline", "its reply was lost", "simulated: lost"])
def test_only_the_networks_own_reasons_are_outages(prefix, text):
    network = {"loss_probability": 0.1}
    assert expects_outages(network, [prefix + text])
    assert not expects_outages(network, [f"{prefix}OSError: {text}"])


def test_a_long_reason_that_names_many_nodes_is_no_outage():
    """A pattern that backtracks over the digits would never finish."""
    assert not expects_outages({"loss_probability": 0.1}, ["node 1234567890: " * 25 + "no data"])


@pytest.mark.parametrize("online", [{}, {1: [(0, 2.5), (5, inf)]}])
def test_outages_do_not_excuse_a_strategy_that_never_picks_an_online_node(online):
    class Skipping(FedAvg):
        def configure_train(self, *arguments):
            messages = super().configure_train(*arguments)
            return sorted(messages, key=lambda message: message.metadata.dst_node_id)[:-1]

    result, _ = run(serverless(Skipping(fraction_evaluate=0.0)), 5, 30, online)
    assert "Node 4 never trained." in str(result.verdict)
    assert result.verdict.outage_note == ""


def test_a_real_failure_in_the_training_alone_is_a_problem_despite_outages():
    calls = Counter()

    def fail_the_second_time(node, round):
        calls[node, round] += 1
        if (node, calls[node, round]) == (2, 2):
            raise ValueError("no data")

    app = quadratic_app(before_train=fail_the_second_time)
    grid = {"network": Network(loss_probability=0.3)}
    result = play(Gossip("ring", compare="alone"), app, 4, 2, grid=grid)
    (problem,) = result.problems()
    assert problem.startswith("Node 2 failed") and "no data" in problem


@pytest.mark.slow
def test_a_report_has_one_line_about_the_outages_of_all_runs(tmp_path):
    for spec in ("ring", "complete"):
        strategy = Gossip(spec, folder=tmp_path / spec)
        grid = {"network": Network(loss_probability=0.3, server_bytes_per_s=1e9)}
        assert play(strategy, quadratic_app(), 4, 8, grid=grid).verdict.has_gaps
    readings = read_all(list(tmp_path.iterdir()))
    assert not [text for text in race_of(readings).warnings if "model" in text]
    words = parsed(page(readings)).words()
    assert words.count(OUTAGES) == 1
    assert "lacked the models" not in words


def test_a_given_sequence_keeps_its_rounds_and_its_links_when_a_device_returns():
    weights = np.array([np.eye(3)] * 8)
    weights[4] = [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]
    strategy = Gossip(topologies.from_matrix(weights), fraction_evaluate=0.0)
    _, starts = run(strategy, 3, 6, {1: [(1.5, inf)], 2: [(2.5, 4)]})
    assert [starts[round, 1][0] for round in range(3, 7)] == [0, 0, 0, 2.5]


@pytest.mark.parametrize(("rounds", "is_connected"), [(70, True), (5, False)])
def test_connectivity_is_judged_over_the_graphs_that_the_run_uses(rounds, is_connected, caplog):
    weights = np.array([np.eye(2)] * 69 + [np.full((2, 2), 0.5)])
    run(Gossip(topologies.from_matrix(weights), fraction_evaluate=0.0), 2, rounds)
    assert ("parts that do not all reach each other" not in caplog.text) == is_connected
    assert topologies.num_parts(topologies.from_matrix(weights), range(2)) == 1


@pytest.mark.parametrize("spec", ["erdos-renyi:0.4", "small-world:4,0.3", "lazy:erdos-renyi:0.4"])
def test_a_random_graph_keeps_the_links_between_online_nodes(spec):
    _, starts = run(Gossip(spec, fraction_evaluate=0.0), 12, 2, {0: [(0, 0)]})
    weights = topologies.from_spec(spec, 12).matrix(1)
    weights[np.diag_indices(12)] += weights[:, 0]
    found = [starts[2, node][1:] for node in range(1, 12)]
    np.testing.assert_allclose(found, weights[1:, 1:], atol=1e-12)


@pytest.mark.parametrize("leaves_s", [0, 2.5])
def test_the_log_and_the_verdict_say_if_offline_nodes_split_it(leaves_s, caplog):
    strategy = Gossip("small-world:2,0", fraction_evaluate=0.0)  # a ring that is not rebuilt
    result, _ = run(strategy, 8, 8, dict.fromkeys((0, 4), ((0, leaves_s),)))
    assert sum("offline nodes split the topology" in text for text in warnings_in(caplog)) == 1
    assert "The network was split" in str(result.verdict)
    assert result.verdict.rounds_apart >= 6
