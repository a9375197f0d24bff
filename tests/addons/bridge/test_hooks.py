"""The server code of an app gets and sends what it does with FedAvg."""

from __future__ import annotations

import math
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.support.aggregation import aggregate
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch, serverless
from support.apps import initial, over_grpc, peers, play, quadratic_app, to_vector

pytestmark = pytest.mark.usefixtures("running_clock")

NODES, ROUNDS = 3, 4


@pytest.fixture(params=["sequential", "threads"])
def grid(request: pytest.FixtureRequest) -> dict[str, Any]:
    return {"max_workers": 1 if request.param == "sequential" else NODES}


def observing(seen: dict[Any, Any]) -> ClientApp:
    """Return an app that notes its configs, and replies with several records."""
    app = ClientApp(mods=[gossip_mod])

    def answer(msg: Message, ctxt: Context) -> Message:
        node, round = ctxt.node_config["partition-id"], msg.content["config"]["server-round"]
        configs = {key: dict(record) for key, record in msg.content.config_records.items()}
        seen[msg.metadata.message_type, node, round] = configs
        content = RecordDict(
            {
                "scores": MetricRecord({"loss": 1 / round, "num-examples": 1, "all": [1, node]}),
                "about": ConfigRecord({"site": f"site-{node}", "round": round}),
            }
        )
        is_training = msg.metadata.message_type == "train"
        counts = ArrayRecord([np.arange(3) * node])
        content["arrays" if is_training else "counts"] = (
            msg.content["arrays"] if is_training else counts
        )
        return Message(content, reply_to=msg)

    app.train()(answer)
    app.evaluate()(answer)
    return app


class Stepwise:
    def configure_train(self, server_round, arrays, config, grid):
        if server_round % 2 == 0:
            config["lr"] /= 2
        return super().configure_train(server_round, arrays, config, grid)


class EditsMessages:
    def configure_train(self, server_round, arrays, config, grid):
        for msg in super().configure_train(server_round, arrays, config, grid):
            own = ConfigRecord({**msg.content["config"], "lr": msg.metadata.dst_node_id * 1.0})
            added = ConfigRecord({"twice": 2 * own["server-round"]})
            records = {"arrays": msg.content["arrays"], "config": own, "added": added}
            msg.content = RecordDict(records)
            yield msg


class WritesMessages:
    """It leaves out one node in each round."""

    def configure_train(self, server_round, arrays, config, grid):
        config = ConfigRecord({"lr": 1 / server_round, "server-round": server_round})
        nodes = [node for node in grid.get_node_ids() if (node + server_round) % NODES]
        return [
            Message(RecordDict({"arrays": arrays, "config": config}), n, "train") for n in nodes
        ]


class FollowsMetrics:
    loss = 7.0

    def configure_train(self, server_round, arrays, config, grid):
        config = ConfigRecord({"lr": self.loss})
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_evaluate(self, server_round, replies):
        replies = list(replies)
        self.loss = replies[0].content["scores"]["loss"]
        return super().aggregate_evaluate(server_round, replies)


class CountsEvaluations:
    def configure_evaluate(self, server_round, arrays, config, grid):
        config["calls"] = config.get("calls", 0) + 1
        return super().configure_evaluate(server_round, arrays, config, grid)


def configs(
    mixin: type,
    base: type,
    grid: dict[str, Any],
    start: Any = (),
    rounds: int = ROUNDS,
    **options: Any,
) -> Any:
    seen: dict[Any, Any] = {}
    strategy = type("Own", (mixin, base), {})(**options)
    config = ConfigRecord({"lr": 1.0})
    play(strategy, observing(seen), NODES, rounds, grid=grid, train_config=config, **dict(start))
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixin", "grid"),
    [
        (Stepwise, "sequential"),
        (EditsMessages, "sequential"),
        (WritesMessages, "threads"),
        (FollowsMetrics, "threads"),
        (CountsEvaluations, "threads"),
    ],
    indirect=["grid"],
)
def test_each_round_gets_the_configs_of_fedavg(mixin: type, grid: dict[str, Any]) -> None:
    assert configs(mixin, Gossip, grid, evaluate_every=1) == configs(mixin, FedAvg, {})


@pytest.mark.slow
def test_a_schedule_is_followed_by_real_peers() -> None:
    with peers(NODES) as hosts:
        found = configs(Stepwise, Gossip, over_grpc(hosts), rounds_per_message=4)
    assert found == configs(Stepwise, FedAvg, {})


@pytest.mark.slow
def test_an_evaluation_hook_is_called_once_per_round(grid: dict[str, Any]) -> None:
    stop = {"should_stop": lambda round, result: round == 4}
    seen = configs(CountsEvaluations, Gossip, grid, stop, rounds=6, evaluate_every=2)
    calls = {t: one["config"]["calls"] for (kind, _, t), one in seen.items() if kind == "evaluate"}
    assert calls == {2: 2, 4: 4}


@pytest.mark.slow
def test_a_hook_may_leave_out_evaluations(caplog: pytest.LogCaptureFixture) -> None:
    class Rarely:
        def configure_evaluate(self, server_round, *rest):
            return super().configure_evaluate(server_round, *rest) if server_round == 3 else []

    assert configs(Rarely, Gossip, {}) == configs(Rarely, FedAvg, {})
    assert "no node evaluated" not in caplog.text


@pytest.mark.slow
def test_nodes_that_are_left_out_count_as_with_fedavg(grid: dict[str, Any]) -> None:
    own = type("Own", (WritesMessages, Gossip), {})("complete", weighting="examples")
    fedavg = type("Own", (WritesMessages, FedAvg), {})()
    found = play(own, quadratic_app(), NODES, ROUNDS, initial("float64"), grid=grid)
    expected = play(fedavg, quadratic_app(), NODES, ROUNDS, initial("float64"))
    np.testing.assert_allclose(to_vector(found.arrays), to_vector(expected.arrays), atol=1e-12)
    assert not found.failures


def test_each_pass_of_a_search_starts_from_the_same_config() -> None:
    seen = configs(Stepwise, TeleportationSearch, {}, metric="loss", maximize=False)
    trained = {(t, one["config"]["lr"]) for (kind, _, t), one in seen.items() if kind == "train"}
    assert trained == {(t, 0.5 ** (t // 2)) for t in range(1, ROUNDS + 1)}


def test_changed_arrays_stop_the_run() -> None:
    class Resets:
        def configure_train(self, server_round, arrays, config, grid):
            return super().configure_train(server_round, initial(seed=1), config, grid)

    with pytest.raises(PlanError, match=r"Own\.configure_train changes the arrays"):
        configs(Resets, Gossip, {}, rounds=2)


class Decays:
    def aggregate_train(self, server_round, replies):
        return initial(seed=1), super().aggregate_train(server_round, replies)[1]


@pytest.mark.slow
def test_arrays_of_aggregate_train_are_not_ignored(grid: dict[str, Any]) -> None:
    with pytest.raises(PlanError, match=r"Own\.aggregate_train changes the arrays"):
        play(type("Own", (Decays, Gossip), {})(), quadratic_app(), NODES, 2, grid=grid)


@pytest.mark.slow
@pytest.mark.parametrize(("mixin", "count"), [(Decays, 1), (type("Plain", (), {}), 0)])
def test_a_search_warns_only_of_the_users_aggregate_train(
    mixin: type, count: int, caplog: pytest.LogCaptureFixture
) -> None:
    configs(mixin, TeleportationSearch, {}, rounds=2, metric="loss", maximize=False)
    assert caplog.text.count("is a search, which does not use") == count


@pytest.mark.parametrize(
    ("evaluate_fn", "grid"),
    [(None, "threads"), (lambda round, arrays: None, "sequential")],
    indirect=["grid"],
)
def test_a_hook_gets_the_model_of_the_latest_evaluation_at_the_server(
    evaluate_fn: Any, grid: dict[str, Any]
) -> None:
    is_initial = []

    class Own(Gossip):
        def configure_evaluate(self, server_round, arrays, *rest):
            is_initial.append(np.array_equal(to_vector(arrays), to_vector(initial())))
            return super().configure_evaluate(server_round, arrays, *rest)

    strategy = Own(evaluate_every=2, rounds_per_message=1)
    play(strategy, quadratic_app(), NODES, 3, grid=grid, evaluate_fn=evaluate_fn)
    assert is_initial == [True, evaluate_fn is None, False]


def aggregated(base: Any, grid: dict[str, Any], **options: Any) -> list[list[RecordDict]]:
    calls = []

    def keep(records: list[RecordDict], key: str) -> MetricRecord:
        calls.append(records)
        return MetricRecord({"nodes": len(records)})

    strategy = base(train_metrics_aggr_fn=keep, evaluate_metrics_aggr_fn=keep, **options)
    play(strategy, observing({}), NODES, ROUNDS, grid=grid)
    return calls


def without_models(calls: list[list[RecordDict]]) -> list[str]:
    replies = (records for call in calls for records in call)
    return sorted(
        str([(key, {k: getattr(v, "data", v) for k, v in one[key].items()}) for key in keys])
        for one in replies
        if (keys := [key for key in one if key != "arrays"])
    )


@pytest.mark.slow
def test_aggregation_functions_get_the_records_of_the_clients(grid: dict[str, Any]) -> None:
    found = aggregated(Gossip, grid)
    assert without_models(found) == without_models(aggregated(FedAvg, {}))
    assert found


def test_so_do_they_of_idle_nodes(grid: dict[str, Any]) -> None:
    calls = aggregated(Teleportation, grid, num_active=1)
    assert max(map(len, calls[:-1])) > 1
    assert all("about" in records for call in calls for records in call)


@pytest.mark.parametrize("place", range(3))
@pytest.mark.parametrize(
    ("odd", "mean", "extremes"),
    [
        ({"auc": 0.0, "n": 0}, 0.875, [0.5, 1.0]),
        ({"auc": math.nan, "n": 0}, math.nan, [0.5, 1.0]),
        ({"auc": math.nan, "n": 5}, math.nan, [math.nan, math.nan]),
    ],
    ids=["no examples", "both", "NaN"],
)
def test_odd_nodes_count_as_in_fedavg(odd, mean, extremes, place) -> None:
    nodes = [{"auc": 0.5, "n": 1}, {"auc": 1.0, "n": 3}]
    nodes.insert(place, odd)
    metrics = aggregate(nodes, "n", spread=True)
    replies = [RecordDict({"metrics": MetricRecord(node)}) for node in nodes]
    np.testing.assert_equal(aggregate_metricrecords(replies, "n")["auc"], mean)
    np.testing.assert_equal(metrics["auc"], mean)
    np.testing.assert_equal([metrics["auc-min"], metrics["auc-max"]], extremes)


def test_a_metric_that_is_nan_everywhere_stays_so() -> None:
    merged = aggregate([{"loss": math.nan, "n": 1}] * 2, "n", spread=True)
    assert len(merged) == 4 and all(map(math.isnan, merged.values()))


def test_messages_live_as_long_as_the_timeout() -> None:
    lifetimes = []

    class Observed(InProcessGrid):
        def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
            messages = list(messages)
            lifetimes.extend(m.metadata.ttl for m in messages if "config" in m.content)
            return super().push_messages(messages)

    play(Gossip(), quadratic_app(), NODES, 2, grid_type=Observed, timeout=100_000)
    assert min(lifetimes) > 100_000


@pytest.mark.parametrize("hook", ["configure_train", "configure_evaluate"])
@pytest.mark.slow
def test_rounds_without_a_hook_are_named_once(
    hook: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    called = []

    def note(self: Any, server_round: int, *arguments: Any) -> Any:
        called.append(server_round)
        return getattr(Gossip, hook)(self, server_round, *arguments)

    own = type("Own", (Gossip,), {hook: note})
    play(own(checkpoint=tmp_path), quadratic_app(), NODES, 1)
    play(own(resume=tmp_path), quadratic_app(), NODES, 2)
    assert "gets no call" not in caplog.text
    shutil.rmtree(tmp_path / "state")  # as in the checkpoint of an earlier release
    play(own(resume=tmp_path), quadratic_app(), NODES, 4)
    play(own(compare="alone"), quadratic_app(), NODES, 2)
    assert called == [1, 2, 3, 4, 1, 2]
    for when in ("for the rounds before the checkpoint", "while the nodes train alone"):
        assert caplog.text.count(f"Own gets no call of {hook} {when}") == 1


class OwnMetrics:
    def aggregate_train(self, server_round, replies):
        return None, MetricRecord({"replies": len(list(replies)), "round": server_round})

    def aggregate_evaluate(self, server_round, replies):
        if server_round == 2:
            return None
        super().aggregate_evaluate(server_round, replies)
        return MetricRecord({"twice": 2 * server_round})


@pytest.mark.parametrize(
    ("base", "options"),
    [(Gossip, {}), (Gossip, {"wait_for": 0.99}), (Teleportation, {"num_active": 2})],
)
def test_an_aggregate_evaluate_that_returns_nothing_keeps_the_metrics(base, options, tmp_path):
    logged = {}

    class Logging(base):
        def aggregate_evaluate(self, server_round, replies):
            logged[server_round] = super().aggregate_evaluate(server_round, replies)

    result = play(Logging(folder=tmp_path, **options), quadratic_app(), NODES, 2)
    assert logged.keys() == {1, 2}
    assert result.evaluate_metrics_clientapp == logged
    assert [row.metrics for row in read_run(tmp_path).evaluations] == [*map(dict, logged.values())]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "options"),
    [(Gossip, {}), (Gossip, {"wait_for": 0.99}), (Teleportation, {"num_active": NODES})],
)
def test_the_result_has_the_metrics_that_a_subclass_returns(base, options, tmp_path, caplog):
    def metrics(base, **options):
        result = play(type("Own", (OwnMetrics, base), {})(**options), observing({}), NODES, 3)
        return result.train_metrics_clientapp, result.evaluate_metrics_clientapp

    assert metrics(base, folder=tmp_path, **options) == metrics(FedAvg)
    assert [row.metrics for row in read_run(tmp_path).evaluations] == [{"twice": 2}, {"twice": 6}]
    assert "no node evaluated" not in caplog.text


def test_the_train_metrics_of_a_subclass_are_those_of_a_segments_last_round() -> None:
    strategy = type("Own", (OwnMetrics, Gossip), {})("ring", rounds_per_message=3)
    result = play(strategy, observing({}), NODES, 6, grid={"max_workers": NODES})
    assert {t: one["round"] for t, one in result.train_metrics_clientapp.items()} == {3: 1, 6: 4}


class NamesAnAction:
    def configure_train(self, *arguments):
        for one in super().configure_train(*arguments):
            yield Message(one.content, one.metadata.dst_node_id, "train.head")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixin", "base", "options", "said"),
    [
        (OwnMetrics, Teleportation, {"num_active": "auto"}, "Own.aggregate_train is not called"),
        (CountsEvaluations, TeleportationSearch, {}, "Own is a search, which does not use"),
    ],
)
def test_a_hook_without_effect_is_named(mixin, base, options, said, caplog) -> None:
    configs(mixin, base, {}, **options)
    assert caplog.text.count(said) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changed"),
    [
        ("gossip", "train_config"),
        ("planned", "evaluate_config"),
        ("planned", "the strategy"),
        ("planned", None),
        ("ordered", "train_config"),
    ],
)
def test_a_change_in_on_round_is_in_time_or_warned_of(kind, changed, grid, caplog) -> None:
    given = {name: ConfigRecord({"lr": 1.0}) for name in ("train_config", "evaluate_config")}
    inner, seen = FedAvg(), {}

    def on_round(round, result):
        if changed in given:
            given[changed]["lr"] /= 2
        elif changed:
            inner.min_train_nodes = NODES

    strategy = Gossip() if kind == "gossip" else serverless(inner)
    hooks = {"on_round": on_round, "evaluate_fn": (lambda *_: None) if kind == "ordered" else None}
    play(strategy, observing(seen), NODES, 3, grid=grid, **hooks, **given)
    said = [one.partition(",")[0] for one in caplog.messages if "on_round" in one]
    assert said == ([f"on_round has changed {changed}"] if changed and kind != "ordered" else [])
    if kind == "ordered":
        assert [seen["train", 0, t]["config"]["lr"] for t in (1, 2, 3)] == [1.0, 0.5, 0.25]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixin", "base", "options"),
    [(NamesAnAction, Gossip, {}), (WritesMessages, Teleportation, {"num_active": 1})],
)
def test_messages_that_cannot_be_sent_stop_the_run(mixin, base, options) -> None:
    with pytest.raises(PlanError, match="cannot be sent as written"):
        configs(mixin, base, {}, **options)
