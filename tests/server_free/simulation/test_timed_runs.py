"""Strategies with a server on the clock of a simulated network."""

from __future__ import annotations

import random
import re
import time
from concurrent.futures import ThreadPoolExecutor
from math import inf

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import LegacyContext, Server, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp.strategy import FedAdam, FedAvg, FedProx

from flwr_gossip.server_free.errors import NoNodesLeft, PlanError
from flwr_gossip.server_free.flower_internals import start_grid
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace, OnOff

SIZE = 100_000  # bytes of a model
ALWAYS = [(0, inf)]

app = ClientApp()


@app.train()
def train(message, context):
    node = context.node_config["partition-id"]
    [model] = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": node + 1})
    content = RecordDict({"arrays": ArrayRecord([model + 1]), "metrics": metrics})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message, context):
    metrics = MetricRecord({"num-examples": 1, "node": context.node_config["partition-id"]})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


class Client(NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(SIZE // 8)]

    def fit(self, parameters, config):
        return [parameters[0] + 1], 2, {}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1, {}


old_app = ClientApp(lambda context: Client().to_client())


def zeros():
    return ArrayRecord([np.zeros(SIZE // 8)])


def value(result):
    return result.arrays.to_numpy_ndarrays()[0][0]


def fedavg(network, nodes=4, rounds=3, strategy=None, max_seconds=None, **options):
    with InProcessGrid(app, nodes, network=network, max_seconds=max_seconds) as grid:
        return (strategy or FedAvg()).start(grid, zeros(), rounds, **options)


def old_fedavg(network, nodes=4, max_seconds=None, timeout=None, **options):
    """Return the history, and the numbers of results and failures in each round."""
    counts = []

    class Counting(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            counts.append((len(results), len(failures)))
            return super().aggregate_fit(server_round, results, failures)

    with InProcessGrid(old_app, nodes, network=network, max_seconds=max_seconds) as grid:
        config = ServerConfig(3, timeout)
        return start_grid(grid=grid, strategy=Counting(**options), config=config), counts


def trace(*intervals):
    return OnlineTrace(dict(enumerate(intervals)))


def to_all(grid):
    return [Message(RecordDict({"arrays": zeros()}), one, "train") for one in grid.get_node_ids()]


@pytest.mark.parametrize(
    ("network", "round_s"),
    [
        (Network(compute_s=2, latency_s=0.25, message_s=3), 5.5),
        (Network(upload_bytes_per_s=SIZE / 2, download_bytes_per_s=SIZE), 1 + 1 + 2),
        (Network(upload_bytes_per_s=SIZE, server_bytes_per_s=SIZE), 4 + 1 + 4),
        (Network(compute_s=[1, 1, 7, 1]), 7),
        (Network(latency_s=2 - 2 * np.eye(4)), 3),
    ],
)
@pytest.mark.slow
def test_both_apis_take_the_time_of_download_training_and_upload(network, round_s):
    expected = pytest.approx(3 * round_s, rel=0.01)  # records have headers
    assert fedavg(network).simulated_seconds == expected
    assert old_fedavg(network)[0].simulated_seconds == expected


def test_a_slow_message_does_not_hide_the_time_on_the_servers_link():
    short, long = (fedavg(Network(server_bytes_per_s=SIZE / 5, message_s=s)) for s in (3, 33))
    assert long.simulated_seconds == pytest.approx(short.simulated_seconds + 3 * 30)


def test_training_time_per_example_and_measured():
    network = Network(compute_s=0.5, compute_per="example")
    assert fedavg(network).simulated_seconds == 3 * 0.5 * 4
    assert old_fedavg(network)[0].simulated_seconds == 3 * 0.5 * 2
    began = time.perf_counter()
    seconds = fedavg(Network(compute_s=10, compute_per="measured")).simulated_seconds
    assert 0 < seconds < 10 * (time.perf_counter() - began)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [FedAvg, FedProx, FedAdam])
def test_a_network_changes_no_model(kind):
    results = []
    for network in (None, Network.home(server_bytes_per_s=1e5)):
        random.seed(1)
        results.append(fedavg(network, 7, strategy=kind(fraction_train=0.5)))
    assert results[0].arrays["0"].data == results[1].arrays["0"].data


def test_each_start_begins_at_zero_also_with_a_grid_in_the_call():
    assert FedAvg().start(InProcessGrid(app, 2, network=Network()), zeros()).simulated_seconds == 3
    with InProcessGrid(app, 2, network=Network()) as grid:
        assert [FedAvg().start(grid, zeros(), n).simulated_seconds for n in (2, 1)] == [2, 1]


@pytest.mark.parametrize(("limit", "rounds"), [(2, 2), (2.9, 2)])
@pytest.mark.slow
def test_max_seconds_ends_with_the_last_round_that_fits(limit, rounds):
    result = fedavg(Network(), rounds=10**9, max_seconds=limit)
    assert value(result) == pytest.approx(rounds)
    assert result.simulated_seconds == len(result.evaluate_metrics_clientapp) == rounds
    history, counts = old_fedavg(Network(), max_seconds=limit)
    assert history.simulated_seconds == len(counts) == len(history.losses_distributed) == rounds


@pytest.mark.parametrize("run", [fedavg, old_fedavg])
def test_max_seconds_must_allow_one_round(run):
    with pytest.raises(
        PlanError, match=r"max_seconds must .*, got 0\.5: the first round takes longer"
    ):
        run(Network(), max_seconds=0.5)


def test_max_seconds_ends_a_workflow():
    context = LegacyContext(Context(1, 1, {}, RecordDict(), {}), ServerConfig(9), old.FedAvg())
    with InProcessGrid(old_app, 3, network=Network(), max_seconds=2.5) as grid:
        DefaultWorkflow()(grid, context)
        losses = context.history.losses_distributed
    assert losses == [(1, 1), (2, 2)]


@pytest.mark.slow
def test_a_node_that_leaves_is_given_up_and_not_sampled_again():
    network = Network(availability=trace(ALWAYS, ALWAYS, ALWAYS, [(0, 0.5)]))
    result = fedavg(network)
    assert result.simulated_seconds == 0.5 + 10 + 2
    assert result.evaluate_metrics_clientapp[3]["node"] == 1.5  # an evaluation sees all nodes
    history, counts = old_fedavg(network)
    assert (history.simulated_seconds, counts) == (12.5, [(3, 1), (3, 0), (3, 0)])


def test_lost_transfers_are_failures_after_the_timeout():
    network = Network(loss_probability=1.0)
    assert fedavg(network).simulated_seconds == 30
    assert old_fedavg(network)[1] == [(0, 4)] * 3


@pytest.mark.slow
def test_the_timeout_counts_simulated_seconds(caplog):
    network = Network(compute_s=[1, 1, 1, 100])
    assert fedavg(network, timeout=5).simulated_seconds == 15
    assert caplog.text.count("timeout of 5 simulated seconds") == 1
    history, counts = old_fedavg(network, timeout=5)
    assert (history.simulated_seconds, counts) == (15, [(3, 1)] * 3)


@pytest.mark.slow
def test_waiting_for_nodes_takes_no_real_time(caplog):
    network = Network(availability=trace(ALWAYS, [(5e4, inf)], [(9e4, inf)]))
    assert fedavg(network, 3, strategy=FedAvg(min_available_nodes=3)).simulated_seconds == 9e4 + 3
    assert old_fedavg(network, 3, min_available_clients=3)[0].simulated_seconds == 9e4 + 3
    assert len(re.findall("waited (89,999|90,000) simulated seconds", caplog.text)) == 2
    sleep = time.sleep
    with InProcessGrid(app, 3, network=network) as grid:
        while len(grid.get_node_ids()) < 3:
            time.sleep(1000)
        grid.send_and_receive(to_all(grid))
    assert (grid.simulated_seconds, time.sleep) == (9e4 + 1, sleep)


def test_the_loop_that_sleeps_is_found_by_its_call():
    def count(grid, pause_s=0):
        if pause_s:
            time.sleep(pause_s)
        return len(grid.get_node_ids())

    with InProcessGrid(app, 2, network=Network(availability=trace(ALWAYS, [(1, inf)]))) as grid:
        assert count(grid) == 1
        time.sleep(2)
        assert count(grid) == 2


def test_nodes_that_never_come_are_an_error_or_end_the_time():
    network = Network(availability=trace(ALWAYS, [(0, 2)]))
    with pytest.raises(NoNodesLeft, match="2 of 2 are never online at once again"):
        fedavg(network, 2)
    assert value(fedavg(network, 2, max_seconds=100)) == pytest.approx(2)


def test_an_app_may_wait_for_all_nodes_and_wrap_the_grid(caplog):
    class Wrapper:
        def __init__(self, grid):
            self.grid = grid
            self.get_node_ids = grid.get_node_ids
            self.send_and_receive = grid.send_and_receive

    network = Network(availability=trace(ALWAYS, ALWAYS, []))
    with InProcessGrid(app, 3, network=network) as grid:
        while len(grid.get_node_ids()) < 3:
            time.sleep(1000)
        assert FedAvg().start(Wrapper(grid), zeros()).simulated_seconds == 3
    assert "it is shown all" in caplog.text


def test_an_asynchronous_loop_gets_replies_as_they_arrive():
    seen = []
    with InProcessGrid(app, 2, network=Network(compute_s=[2, 5]), max_seconds=7) as grid:
        grid.push_messages(to_all(grid))
        while True:
            for reply in grid.pull_messages():
                node = reply.metadata.src_node_id
                seen.append((node % 10, grid.simulated_seconds))
                grid.push_messages([Message(reply.content, node, "train")])
    assert seen == [(0, 2), (0, 4), (1, 5), (0, 6)]


def test_a_message_to_an_unknown_node_is_refused():
    with InProcessGrid(app, 2, network=Network()) as grid, pytest.raises(PlanError, match="to 7"):
        grid.push_messages([Message(RecordDict(), 7, "train")])


def test_a_server_with_threads_of_its_own_is_timed_and_warned(caplog):
    class Own(Server):
        def fit_round(self, server_round, timeout):
            asked = self.strategy.configure_fit(server_round, self.parameters, self._client_manager)
            with ThreadPoolExecutor(2) as pool:
                list(pool.map(lambda one: one[0].fit(one[1], timeout, server_round), asked))

    server = Own(client_manager=SimpleClientManager())
    with InProcessGrid(old_app, 5, network=Network(), max_seconds=99) as grid:
        assert start_grid(grid=grid, server=server, config=ServerConfig(3)).simulated_seconds == 3
    assert caplog.text.count("in threads of its own") == 1


@pytest.mark.slow
def test_threads_do_not_change_the_times():
    network = Network.mobile(availability=OnOff(30, 20), loss_probability=0.1, message_s=4)
    first, second = (old_fedavg(network, 30) for _ in range(2))
    assert first[0].simulated_seconds == second[0].simulated_seconds
    assert first[1] == second[1]


@pytest.mark.slow
@pytest.mark.parametrize("is_old", [False, True])
def test_the_folder_has_the_rounds_that_fit(is_old, tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    network = Network(availability=trace(ALWAYS, ALWAYS, [(0, 1.5)]))
    grid = InProcessGrid(old_app if is_old else app, 3, network=network, max_seconds=13)
    with grid:
        if is_old:
            start_grid(grid=grid, strategy=old.FedAvg(), config=ServerConfig(9))
        else:
            FedAvg().start(grid, zeros(), 9)
    run = read_run(next(tmp_path.iterdir()))
    for rows in (run.rounds, run.evaluations, run.segments):
        assert [row.simulated_seconds for row in rows] == [1, 11.5, 12.5]
    assert [list(row.missing) for row in run.segments] == [[], [2], []]
    assert run.segments[-1].bytes_through_server == pytest.approx(15 * SIZE, rel=0.01)
    assert (run.end.round, run.end.status, run.end.simulated_seconds) == (3, "finished", 12.5)
    assert np.mean(run.devices.shares["training"]) == pytest.approx(7 / 37.5, abs=0.02)
    assert run.config.network["compute_s"] == 1


def test_only_a_network_makes_a_server_write_a_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    fedavg(None)
    with InProcessGrid(old_app, 2) as grid:
        start_grid(grid=grid, strategy=old.FedAvg(), config=ServerConfig(1))
    assert not any(tmp_path.iterdir())
    with InProcessGrid(app, 2, network=Network()) as grid:
        FedAvg().start(grid, zeros(), 3)
        FedAvg().start(grid, zeros(), 2)
    assert sorted(read_run(one).end.simulated_seconds for one in tmp_path.iterdir()) == [2, 3]


def test_the_search_for_the_grid_does_not_disturb_other_arguments():
    class Settings(dict):
        __getattr__ = dict.__getitem__

    def evaluate_fn(round, arrays):
        return None

    evaluate_fn.settings = Settings()
    assert value(fedavg(None, evaluate_fn=evaluate_fn)) == pytest.approx(3)
