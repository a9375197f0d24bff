"""``flwr-gossip simulate`` with a server of Flower's old API."""

from __future__ import annotations

import pickle
import time

import numpy as np
import pytest
from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.server.workflow.default_workflows import default_fit_workflow
from flwr.serverapp import ServerApp
from safetensors.numpy import load_file

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.simulation.baselines.flower_loops import recorded_starts
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.report import read_all

NODES = 4
STEP = 2.0  # the mean of 0, 1, 2 and 3 with the weights 1, 2, 3 and 4


@pytest.fixture(autouse=True)
def runs(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    return tmp_path


class Trainer(NumPyClient):
    def __init__(self, node):
        self.node = node

    def get_parameters(self, config):
        return [np.zeros(3)]

    def fit(self, parameters, config):
        return [parameters[0] + self.node], self.node + 1, {"node": self.node, "site": "here"}


class Node(Trainer):
    def evaluate(self, parameters, config):
        return float(parameters[0][0] + self.node), self.node + 1, {"accuracy": self.node / 4}


def client_app(kind=Node):
    def client_fn(context):
        return kind(context.node_config["partition-id"]).to_client()

    return ClientApp(client_fn, mods=[gossip_mod])


def serve(grid, strategy, rounds=3):
    parts = ServerAppComponents(strategy=strategy, config=ServerConfig(rounds))
    ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))


def work(grid, strategy):
    context = LegacyContext(Context(1, 1, {}, RecordDict(), {}), ServerConfig(3), strategy)
    DefaultWorkflow()(grid, context)


def simulated(strategy, run=serve, kind=Node):
    with InProcessGrid(client_app(kind), NODES) as grid, recorded_starts(grid):
        run(grid, strategy)


def first_of(round, arrays, config):
    return arrays[0][0], {"half": np.float32(0.5), "text": "left out", "matrix": np.eye(2)}


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_no_more_clients_run_at_once_than_there_are_workers(workers):
    busy, counts = [], []

    class Counted(Node):
        def fit(self, parameters, config):
            busy.append(self)
            time.sleep(0.02)
            counts.append(len(busy))
            busy.remove(self)
            return super().fit(parameters, config)

    with InProcessGrid(client_app(Counted), 8, max_workers=workers) as grid:
        serve(grid, FedAvg(), rounds=1)
    assert len(counts) == 8
    assert max(counts) <= workers


@pytest.mark.slow
@pytest.mark.parametrize("loop", [serve, work])
def test_a_run_leaves_its_rounds_metrics_and_model(runs, loop):
    class Saving(FedAvg):
        def aggregate_fit(self, *arguments):
            pickle.dumps(vars(self))
            return super().aggregate_fit(*arguments)

    simulated(Saving(evaluate_fn=first_of), loop)
    (run,) = map(read_run, runs.iterdir())
    about = run.config
    assert (about.status, about.num_rounds, about.num_slots) == ("finished", 3, NODES)
    assert (about.strategy["base"], about.parameters, about.model_bytes) == ("FedAvg", 3, 24)
    assert [row.train for row in run.rounds] == [{"node": STEP, "node-weighted": STEP}] * 3
    assert [row.last for row in run.segments] == [1, 2, 3]
    assert [row.metrics["loss-weighted"] for row in run.evaluations] == pytest.approx([4, 6, 8])
    assert run.evaluations[-1].metrics["accuracy-max"] == 0.75
    assert {row.round: row.metrics for row in run.server_evaluations} == {
        round: {"loss": pytest.approx(round * STEP), "half": 0.5} for round in range(4)
    }
    np.testing.assert_allclose(load_file(run.folder / "model.safetensors")["0"], 3 * STEP)
    assert "evaluate" not in vars(Saving)


def test_clients_without_an_evaluation_report_no_loss(runs):
    simulated(FedAvg(), kind=Trainer)
    (run,) = map(read_run, runs.iterdir())
    assert len(run.rounds) == 3
    assert not run.evaluations


def test_a_strategy_that_raises_leaves_a_failed_run(runs):
    with pytest.raises(ZeroDivisionError):
        simulated(FedAvg(evaluate_fn=lambda round, *_: (1 / (2 - round), {})))
    (run,) = map(read_run, runs.iterdir())
    assert (run.config.status, len(run.rounds)) == ("failed", 2)


@pytest.mark.slow
def test_a_serverless_run_has_one_folder_with_the_same_numbers(runs):
    simulated(FedAvg(evaluate_fn=first_of))
    simulated(serverless(FedAvg(evaluate_fn=first_of)))
    before, after = read_all(sorted(runs.iterdir()))
    for rows in ("evaluations", "server_evaluations"):
        for old, new in zip(getattr(before.run, rows), getattr(after.run, rows), strict=True):
            shared = {
                k: v
                for k, v in old.metrics.items()
                if k.endswith("-weighted") or rows != "evaluations"
            }
            assert {key: new.metrics[key] for key in shared} == pytest.approx(shared)


def greeting_first(grid, context):
    """A workflow of a project, with a step of its own before each training."""
    round = str(context.state.config_records["config"]["current_round"])
    hello = RecordDict({"hello": ConfigRecord({"key": b"public"})})
    grid.send_and_receive([Message(hello, n, "train", group_id=round) for n in grid.get_node_ids()])
    default_fit_workflow(grid, context)


def greeting_mod(message, context, call_next):
    if "hello" in message.content:
        return Message(message.content, reply_to=message)
    return call_next(message, context)


@pytest.mark.parametrize(
    ("workflow", "mod"),
    [(SecAggPlusWorkflow(3, 2), secaggplus_mod), (greeting_first, greeting_mod)],
    ids=["SecAgg+", "own"],
)
def test_the_other_steps_of_a_workflow_take_messages_but_are_no_trainings(runs, workflow, mod):
    app = ClientApp(lambda c: Node(c.node_config["partition-id"]).to_client(), mods=[mod])
    strategy = FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(3)]))
    context = LegacyContext(Context(1, 1, {}, RecordDict(), {}), ServerConfig(2), strategy)
    with InProcessGrid(app, NODES, network=Network(compute_s=10, message_s=1)) as grid:
        DefaultWorkflow(fit_workflow=workflow)(grid, context)
    round_s = 10 + (4 if mod is secaggplus_mod else 2)
    (folder,) = runs.iterdir()
    rounds = read_run(folder).rounds
    assert [(row.round, row.simulated_seconds) for row in rounds] == [
        (1, round_s),
        (2, 2 * round_s),
    ]
    assert [row.train["node-weighted"] for row in rounds] == [STEP, STEP]
