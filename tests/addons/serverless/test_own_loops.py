"""``serverless`` with a strategy whose ``start`` has a loop of its own."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp.strategy import FedAvg, Result

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies import serverless
from support.flower_projects import Project, assert_close

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")


class Looping(FedAvg):
    """Calls ``after(evaluate_fn, round, arrays)`` in each round; nobody trains in the ``idle``."""

    def __init__(self, after, idle=()):
        super().__init__()
        self.after = after
        self.idle = idle

    def start(self, grid, initial_arrays, num_rounds, evaluate_fn):
        result = Result(arrays=initial_arrays)
        for round in range(1, num_rounds + 1):
            asked = self.configure_train(round, result.arrays, ConfigRecord(), grid)
            replies = grid.send_and_receive([] if round in self.idle else asked)
            result.arrays = self.aggregate_train(round, replies)[0] or result.arrays
            asked = self.configure_evaluate(round, result.arrays, ConfigRecord(), grid)
            metrics = self.aggregate_evaluate(round, grid.send_and_receive(asked))
            result.evaluate_metrics_clientapp[round] = metrics
            result.evaluate_metrics_serverapp[round] = self.after(evaluate_fn, round, result.arrays)
        return result


def total(arrays):
    return float(arrays["0"].numpy().sum())


class Scorer:
    factor = 3.0

    def __call__(self, round, arrays):
        return {"score": total(arrays)}


CALLS = {
    "a further argument": (
        lambda round, arrays, factor: {"score": factor * total(arrays)},
        lambda function, round, arrays: function(round, arrays, 2.0),
    ),
    "other names": (
        lambda *, model, step: {"score": step * total(model)},
        lambda function, round, arrays: function(model=arrays, step=round),
    ),
    "no round": (
        lambda arrays: {"score": total(arrays)},
        lambda function, round, arrays: function(arrays),
    ),
    "a later round": (
        lambda round, arrays: {"score": round * total(arrays)},
        lambda function, round, arrays: function(100 + round, arrays),
    ),
    "no record": (
        lambda round, arrays: {"score": float(arrays[0].sum())},
        lambda function, round, arrays: function(round, arrays.to_numpy_ndarrays()),
    ),
    "an attribute": (
        Scorer(),
        lambda function, round, arrays: {"score": function.factor * total(arrays)},
    ),
}


def assert_same(ours, theirs):
    assert_close(ours.arrays, theirs.arrays)
    for name in ("evaluate_metrics_serverapp", "evaluate_metrics_clientapp"):
        wanted = {t: pytest.approx(dict(one)) for t, one in getattr(theirs, name).items()}
        assert {t: dict(one) for t, one in getattr(ours, name).items()} == wanted


@pytest.mark.slow
@pytest.mark.parametrize(("function", "call"), CALLS.values(), ids=CALLS)
def test_the_loop_may_call_evaluate_fn_in_any_way(function, call):
    theirs = Project(rounds=2).start(Looping(call), evaluate_fn=function)
    ours = Project(rounds=2).start(serverless(Looping(call)), evaluate_fn=function)
    assert_same(ours, theirs)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"weighting": "equal"}], ids=str)
def test_evaluate_fn_may_get_other_arrays_before_the_model(options):
    def call(function, round, arrays):
        return function(ArrayRecord([np.ones(3)]), arrays)

    def function(reference, arrays):
        return {"reference": total(reference), "score": total(arrays)}

    result = Project(rounds=2).start(serverless(Looping(call), **options), evaluate_fn=function)
    wanted = {"reference": 3.0, "score": pytest.approx(total(result.arrays))}
    assert dict(result.evaluate_metrics_serverapp[2]) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("idle", [(1,), (2,), (3,), (1, 2, 3)], ids=str)
def test_the_loop_may_have_rounds_in_which_nobody_trains(idle):
    function, call = CALLS["a later round"]
    theirs = Project(rounds=3).start(Looping(call, idle), evaluate_fn=function)
    ours = Project(rounds=3).start(serverless(Looping(call, idle)), evaluate_fn=function)
    assert_same(ours, theirs)


def send(grid, messages):
    return grid.send_and_receive(messages)


def push_and_pull(grid, messages):
    wanted, replies = list(grid.push_messages(messages)), []
    while len(replies) < len(messages):
        replies += grid.pull_messages(wanted)
    return replies


class Asking(FedAvg):
    """Sends each node a message without a model, and then lets only the large ones train."""

    def __init__(self, message_type, exchange):
        super().__init__()
        self.message_type = message_type
        self.exchange = exchange

    def configure_train(self, server_round, arrays, config, grid):
        asked = [Message(RecordDict(), id, self.message_type) for id in grid.get_node_ids()]
        replies = self.exchange(grid, asked)
        large = {r.metadata.src_node_id for r in replies if r.content["about"]["size"] > 20}
        messages = super().configure_train(server_round, arrays, config, grid)
        return [one for one in messages if one.metadata.dst_node_id in large]


@pytest.mark.slow
@pytest.mark.parametrize(("exchange", "over_peers"), [(send, False), (push_and_pull, True)])
def test_a_train_action_without_a_model_is_a_question(exchange, over_peers):
    theirs = Project(rounds=2).start(Asking("train.size", exchange))
    project = Project(rounds=2, over_peers=over_peers)
    assert_same(project.start(serverless(Asking("train.size", exchange))), theirs)
    assert project.asked("train") == {1: [1, 2, 3], 2: [1, 2, 3]}


@pytest.mark.parametrize("exchange", [send, push_and_pull])
@pytest.mark.parametrize("message_type", ["train", "train.unasked"])
def test_a_training_without_a_model_is_refused(message_type, exchange):
    with pytest.raises(PlanError, match="Asking sends no model in round 1"):
        Project().start(serverless(Asking(message_type, exchange)))
