"""A run is the sum of its outcomes, whether these come from the nodes or from a checkpoint."""

import gc
import weakref
from dataclasses import fields

import msgspec
import pytest
from flwr.app import MetricRecord

from flwr_gossip.addons.resume.server.journal import SavedOrder
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.messages.requests import EvaluationRequest, Mix, SegmentRequest, Train
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes import messenger
from flwr_gossip.strategies.results import NodeEvaluation
from flwr_gossip.strategies.values.order import (
    EvaluationOrder,
    EvaluationTask,
    Order,
    SegmentOrder,
    Task,
)
from flwr_gossip.strategies.values.outcome import (
    CostChange,
    MixingChange,
    NodeChange,
    ProgressChange,
    compacted,
    merged,
)
from flwr_gossip.strategies.values.state import RunState
from support.apps import Crash, initial, play, quadratic_app

pytestmark = pytest.mark.usefixtures("running_clock")

NODES, ROUNDS = 5, 9


def crash_once(node, round):
    if (node, round) == (2, 4):
        raise Crash


def train(strategy, **start):
    app = quadratic_app(before_train=crash_once)
    evaluate_fn = lambda round, arrays: MetricRecord({"round": round})  # noqa: E731
    start = {"evaluate_fn": evaluate_fn, "grid": {"max_workers": NODES}, **start}
    return play(strategy, app, NODES, ROUNDS, initial("float64"), **start)


def contents(result):
    return {field.name: getattr(result, field.name) for field in fields(result)}


@pytest.mark.parametrize(
    ("task", "kinds"), [(Task, [SegmentRequest, Train, Mix]), (EvaluationTask, [EvaluationRequest])]
)
def test_a_task_has_the_fields_and_the_defaults_of_its_request(task, kinds):
    def described(kind):
        return {one.name: (one.type, one.default) for one in msgspec.structs.fields(kind)}

    sent = {name: one for kind in kinds for name, one in described(kind).items()}
    assert described(task).items() <= sent.items()


def test_merging_appends_updates_and_replaces():
    changes = [
        ProgressChange(last=1, reached=1),
        NodeChange(failures=((0, "a"),), failing={0: Backoff()}),
        MixingChange(clipped={0: 1, 1: 1}),
        ProgressChange(last=2),
        NodeChange(failures=((0, "b"),), failing={}),
        MixingChange(clipped={1: 3}),
    ]
    assert compacted(changes) == [
        ProgressChange(last=2, reached=1),
        NodeChange(failures=((0, "a"), (0, "b")), failing={}),
        MixingChange(clipped={0: 1, 1: 3}),
    ]
    assert merged(CostChange, changes) == CostChange()


def test_a_deleted_evaluation_stays_deleted_in_a_merged_outcome():
    state = RunState(Gossip().plan(2, 2), GossipResult())
    state.apply(NodeChange(node_evaluations={0: NodeEvaluation(1, {}), 1: NodeEvaluation(1, {})}))
    later = [
        NodeChange(node_evaluations={0: NodeEvaluation(2, {})}),
        NodeChange(node_evaluations={0: None}),
    ]
    state.apply(merged(NodeChange, later))
    assert list(state.result.node_evaluations) == [1]


@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Gossip("ring", evaluate_every=3, **options),
        lambda **options: Teleportation(3, "ring", evaluate_every=3, **options),
    ],
)
@pytest.mark.slow
def test_outcomes_give_the_whole_result_live_merged_and_stored(make, tmp_path, monkeypatch):
    changes, apply = [], TrainingRun.apply

    def noting(run, *outcome):
        changes.extend(outcome)
        apply(run, *outcome)

    monkeypatch.setattr(TrainingRun, "apply", noting)
    result = train(make(checkpoint=tmp_path))
    assert result.failures and result.missing_models

    replayed = RunState(result.plan, GossipResult())
    replayed.apply(*compacted(changes))
    assert contents(replayed.result) == contents(result)
    stored = train(make(resume=tmp_path))  # it is complete, so nothing is trained
    assert stored.plan.to_json() == result.plan.to_json()
    assert contents(stored) | {"plan": None} == contents(result) | {"plan": None}


@pytest.mark.parametrize(
    "order",
    [
        SegmentOrder(
            first=3, last=5, tasks={0: Task(), 2: Task(evaluate_after=[4])}, evaluated=[4]
        ),
        SegmentOrder.after(5, {1: Task(average=[0, 1], offer=True)}, probed={4}),
        EvaluationOrder(round=5, tasks={1: EvaluationTask(slot=1, holders=[0])}, digest="ab"),
    ],
)
def test_an_order_can_be_stored(order):
    assert msgspec.json.decode(msgspec.json.encode(order), type=Order) == order


def test_the_stored_order_of_many_nodes_is_short():
    tasks = {node: Task(sits_out=node == 70) for node in range(10_000) if node != 500}
    order = SegmentOrder(first=1, last=1, tasks=tasks)
    stored = msgspec.json.encode(SavedOrder.of(order))
    assert len(stored) < 200
    assert msgspec.json.decode(stored, type=SavedOrder).order() == order


@pytest.mark.slow
def test_an_order_is_in_the_journal_before_any_node_has_it(tmp_path):
    seen = set()

    def look(node, round):
        last_line = (tmp_path / "run.jsonl").read_text().splitlines()[-1]
        order = msgspec.json.decode(last_line.partition(" ")[2], type=SavedOrder).order()
        assert node in order.tasks
        seen.add((order.first, order.last))

    strategy = Gossip("ring", rounds_per_message=4, checkpoint=tmp_path)
    app = quadratic_app(before_train=look)
    result = play(strategy, app, NODES, ROUNDS, grid={"max_workers": NODES})
    assert not result.failures
    assert seen == {(1, 4), (5, 8), (9, 9)}


@pytest.mark.slow
def test_a_resumed_run_names_the_rounds_that_it_repeats(tmp_path, caplog):
    caplog.set_level("INFO", "flwr")

    def die(round, result):
        if round == 5:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        train(
            Gossip("ring", rounds_per_message=3, evaluate_every=9, checkpoint=tmp_path),
            on_round=die,
        )
    train(Gossip("ring", rounds_per_message=3, evaluate_every=9, resume=tmp_path))
    assert "It ended during the rounds up to 6," in caplog.text


@pytest.mark.slow
def test_fetched_models_are_released_before_the_next_segment(monkeypatch):
    fetched, held, read_reply = [], [], messenger.read_reply

    def noting(request, content):
        reported = read_reply(request, content)
        if reported.model:
            fetched.append(weakref.ref(reported.model["w"]))
        return reported

    def look(node, round):
        if (node, round) == (0, 2):
            gc.collect()
            held.extend(one() is not None for one in fetched)

    monkeypatch.setattr(messenger, "read_reply", noting)
    strategy = Gossip("complete", robust=1, evaluate_every=1)
    play(strategy, quadratic_app(before_train=look), NODES, 2, evaluate_fn=lambda *_: None)
    assert held == [False] * NODES


@pytest.mark.parametrize("callback", ["on_round", "should_stop"])
@pytest.mark.slow
def test_metrics_that_a_callback_adds_are_recorded_and_saved(callback, tmp_path):
    def add(round, result):
        result.evaluate_metrics_serverapp[round] = MetricRecord({"own": round})

    folder, saved = tmp_path / "run", tmp_path / "saved"
    strategy = Gossip("ring", folder=folder, checkpoint=saved)
    play(strategy, quadratic_app(), NODES, 3, **{callback: add})
    rows = read_run(folder).server_evaluations
    assert [(row.round, row.metrics["own"]) for row in rows] == [(1, 1), (2, 2), (3, 3)]
    stored = play(Gossip("ring", resume=saved), quadratic_app(), NODES, 3)
    assert list(stored.evaluate_metrics_serverapp) == [1, 2, 3]
