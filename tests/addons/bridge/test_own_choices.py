"""The log says what becomes of a strategy's own selection of nodes, and of its own deadline."""

import logging
import time

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg, Result

from flwr_gossip import Gossip, InProcessGrid, serverless
from flwr_gossip.server_free.simulation import Network
from support.apps import play, shifting_app
from support.logs import warnings_in


class Chooser(FedAvg):
    def __init__(self, count):
        super().__init__(fraction_evaluate=0.0)
        self.count = count

    def configure_train(self, server_round, arrays, config, grid):
        config["server-round"] = server_round
        content = RecordDict({"arrays": arrays, "config": config})
        chosen = sorted(grid.get_node_ids())[: self.count if server_round > 1 else None]
        return [Message(content, node_id, "train") for node_id in chosen]


@pytest.mark.parametrize("count", [2, 4])
def test_gossip_says_that_the_code_selects_the_nodes(count, caplog):
    with caplog.at_level(logging.INFO):
        strategy = Gossip("complete", strategy=Chooser(count))
        play(strategy, shifting_app(), 4, 4, ArrayRecord([np.zeros(2)]))
    assert "all nodes active" not in caplog.text
    assert "the nodes that your code selects" in caplog.text


class Polling(FedAvg):
    def start(self, grid, initial_arrays, num_rounds, timeout=5):
        result = Result(arrays=initial_arrays)
        for round in range(1, num_rounds + 1):
            messages = self.configure_train(round, result.arrays, ConfigRecord(), grid)
            pending, replies = list(grid.push_messages(messages)), []
            deadline = time.monotonic() + 100 * timeout  # also a busy machine gets all replies
            while len(replies) < len(pending) and time.monotonic() < deadline:
                replies += grid.pull_messages(pending)
            result.arrays, _ = self.aggregate_train(round, replies)
        return result


class PollingByAttribute(Polling):
    def start(self, grid, initial_arrays, num_rounds):
        return super().start(grid, initial_arrays, num_rounds, 5)


class PollingBesideFlowersDefault(Polling):
    def start(self, grid, initial_arrays, num_rounds, timeout=3600):
        return super().start(grid, initial_arrays, num_rounds, 5)


def polling_warnings(strategy, caplog, *arguments):
    network = Network(compute_s=[1, 1, 100], server_bytes_per_s=1e9)
    with InProcessGrid(shifting_app(), 3, network=network) as grid:
        strategy.start(grid, ArrayRecord([np.zeros(2)]), 2, *arguments)
    return [text for text in warnings_in(caplog) if "a timeout, it has no effect" in text]


@pytest.mark.parametrize(
    "wrap",
    [lambda strategy: strategy, serverless, lambda strategy: Gossip(strategy=strategy)],
    ids=["server", "serverless", "gossip"],
)
@pytest.mark.parametrize(("timeout", "count"), [((), 1), ((500,), 0)])
def test_a_polling_loop_that_outlasts_its_timeout_gets_one_warning(wrap, timeout, count, caplog):
    strategy = wrap(Polling(fraction_evaluate=0.0))
    assert len(polling_warnings(strategy, caplog, *timeout)) == count


@pytest.mark.parametrize("wrap", [lambda strategy: strategy, serverless])
@pytest.mark.parametrize("kind", [PollingByAttribute, PollingBesideFlowersDefault])
def test_so_does_a_loop_whose_timeout_is_unknown(wrap, kind, caplog):
    strategy = wrap(kind(fraction_evaluate=0.0))
    assert len(polling_warnings(strategy, caplog)) == 1


def test_a_strategy_that_waits_for_more_nodes_than_the_run_has_gets_a_warning(monkeypatch, caplog):
    def give_up(seconds):
        raise TimeoutError

    monkeypatch.setattr("flwr.serverapp.strategy.strategy_utils.sleep", give_up)
    strategy = serverless(FedAvg(min_available_nodes=4), min_available_nodes=3)
    with pytest.raises(TimeoutError):
        play(strategy, shifting_app(), 3, 2, ArrayRecord([np.zeros(2)]))
    assert caplog.text.count("FedAvg itself waits for 4 nodes, but the run has only 3.") == 1
