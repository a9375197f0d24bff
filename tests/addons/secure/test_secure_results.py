"""A secure run has the numbers and the metrics of a plain one, or it says which it lacks."""

import copy
from contextlib import nullcontext
from itertools import compress

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import NoNodesLeft, PlanError
from flwr_gossip.strategies import Gossip, serverless
from support.apps import play, to_vector
from support.flower_projects import Project, with_initial
from support.logs import warnings_in

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

SIZES = (1003, 0, 10, 31, 17)
MASKS = pytest.mark.parametrize("masks", [False, True], ids=["in turn", "masked"])


def run(
    strategy,
    update=lambda z, node: z + node + 1,
    first=(0.0,),
    sizes=SIZES,
    masks=False,
    integers=True,
):
    app = ClientApp(mods=[gossip_mod])

    def metrics(node):
        correct = sizes[node] * (9 - node) // 10
        values = {"loss": 0.3 + node, "correct": correct, "seen": float(sizes[node]), "epochs": 2}
        values = {name: value if integers else float(value) for name, value in values.items()}
        return MetricRecord({**values, "recall": [0.1 * node, 0.5], "num-examples": sizes[node]})

    @app.train()
    def train(msg, ctxt):
        node = ctxt.node_config["partition-id"]
        arrays = ArrayRecord({"w": Array(update(msg.content["arrays"]["w"].numpy(), node))})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics(node)}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg, ctxt):
        content = RecordDict({"metrics": metrics(ctxt.node_config["partition-id"])})
        return Message(content, reply_to=msg)

    grid = {"max_workers": len(sizes) if masks else 1}
    return play(strategy, app, len(sizes), 1, ArrayRecord({"w": Array(np.array(first))}), grid=grid)


def secure(strategy=None, **options):
    return serverless(with_initial(strategy or FedAvg()), secure=True, **options)


def stop_for(name):
    """Expect a stop that names this metric, if there is one."""
    match = f"of the metric '{name}'.*site_metrics=True"
    return pytest.raises(PlanError, match=match) if name else nullcontext()


# ----- arrays


def unscaled(z, node):
    return np.geomspace(1e-6, 1e9, z.size) * (1 + node / 7) * (-1) ** np.arange(z.size)


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("size", [40, 9000])
def test_small_numbers_survive_beside_large_ones_and_after_them(size, masks, caplog):
    first = np.geomspace(1e9, 1e-6, size)
    found = run(secure(), unscaled, first, masks=masks)
    expected = run(FedAvg(), unscaled, first)
    np.testing.assert_allclose(to_vector(found.arrays), to_vector(expected.arrays), rtol=1e-13)
    assert not warnings_in(caplog)


def test_weights_that_decay_to_zero_cause_no_warning(caplog):
    run(secure(), lambda z, node: z / (2 + node), np.geomspace(1e-30, 3, 9000))
    assert not warnings_in(caplog)


# ----- cover


@pytest.mark.slow
@MASKS
def test_unchanged_models_have_their_weight_but_are_no_cover(masks):
    def only(*nodes):
        return lambda z, node: z + (node in nodes)

    assert to_vector(run(secure(), only(2, 3, 4), masks=masks).arrays) == pytest.approx(58 / 1061)
    assert not run(secure(), only(), masks=masks).secure_sums[1].skipped
    with pytest.raises(NoNodesLeft, match=r"only 2 nodes changed the model.*nodes 0 and 4"):
        run(secure(), only(2, 3), masks=masks)


@MASKS
def test_failed_sites_make_no_majority(masks):
    with pytest.raises(NoNodesLeft, match="only 3 of 7 nodes had a model to add"):
        run(secure(), lambda z, node: z + 1 / (node < 3), sizes=[5] * 7, masks=masks)


# ----- metrics


def column(rows, name):
    return [row[name] for row in rows]


def weighted(rows, name="loss"):
    counts = column(rows, "num-examples")
    return sum(n * float(row[name]) for n, row in zip(counts, rows, strict=True)) / sum(counts)


def plainly_weighted(rows):
    total = sum(column(rows, "num-examples"))
    return sum(row["num-examples"] * row["loss"] for row in rows) / total


def all_weighted(rows):
    counts = column(rows, "num-examples")
    floats = ("loss", "seen", "recall")
    means = {name: np.average(column(rows, name), 0, counts).tolist() for name in floats}
    return means | {"num-examples": sum(counts), "sites": len(rows)}


def root_mean_square(rows):
    return np.average(np.square(column(rows, "loss")), 0, column(rows, "num-examples")) ** 0.5


USES = {
    "weighted": (lambda rows: {"x": weighted(rows)}, None),
    "all weighted": (all_weighted, None),
    "ratio": (lambda rows: {"x": sum(column(rows, "correct")) / sum(SIZES)}, None),
    "rounded": (lambda rows: {"x": round(100 * plainly_weighted(rows), 1), "rate": 0.01}, None),
    "four digits": (lambda rows: {"x": round(plainly_weighted(rows), 4)}, None),
    "logged": (lambda rows: print(min(column(rows, "loss"))) or {"x": weighted(rows)}, None),
    "rounded worst": (lambda rows: {"x": round(np.max(column(rows, "loss")), 2)}, "loss"),
    "worst site": (
        lambda rows: {"x": sorted(range(5), key=column(rows, "loss").__getitem__)[-1]},
        "loss",
    ),
    "one site": (lambda rows: {"x": rows[0]["loss"]}, "loss"),
    "deviation": (lambda rows: {"x": np.std(column(rows, "loss"))}, "loss"),
    "weighted count": (lambda rows: {"x": weighted(rows, "correct")}, "correct"),
    "float count": (lambda rows: {"x": sum(row.get("seen") for row in rows)}, "seen"),
    "plain mean": (lambda rows: {"x": np.mean(column(rows, "loss"))}, "loss"),
    "rms": (lambda rows: {"x": root_mean_square(rows)}, "loss"),
    "median": (lambda rows: {"x": np.median(column(rows, "loss"))}, "loss"),
    "worst too": (lambda rows: {"x": weighted(rows), "y": max(column(rows, "loss"))}, "loss"),
    "filter": (lambda rows: {"x": weighted([row for row in rows if row["loss"] < 4])}, "loss"),
    "largest": (lambda rows: {"x": max(column(rows, "num-examples"))}, "num-examples"),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "step", "use"),
    [
        ("serverless", "train", "weighted"),
        ("gossip", "evaluate", "weighted"),
        ("serverless", "evaluate", "all weighted"),
        ("gossip", "train", "all weighted"),
        ("serverless", "train", "ratio"),
        ("gossip", "evaluate", "weighted count"),
        ("serverless", "evaluate", "float count"),
        ("gossip", "train", "plain mean"),
        ("serverless", "train", "rms"),
        ("gossip", "evaluate", "median"),
        ("serverless", "evaluate", "worst too"),
        ("gossip", "train", "filter"),
        ("serverless", "train", "largest"),
        ("serverless", "evaluate", "rounded"),
        ("serverless", "evaluate", "four digits"),
        ("serverless", "evaluate", "logged"),
        ("gossip", "train", "rounded worst"),
        ("serverless", "evaluate", "worst site"),
        ("gossip", "evaluate", "one site"),
        ("serverless", "train", "deviation"),
    ],
)
def test_a_function_gets_flowers_metrics_or_the_run_stops(kind, step, use, caplog):
    function, name = USES[use]

    def aggregate(contents, key):
        return MetricRecord(function([content["metrics"] for content in contents]))

    own = {f"{step}_metrics_aggr_fn": aggregate}
    with stop_for(name):
        if kind == "gossip":
            found = run(Gossip(secure=True, weighting="equal", **own))
        else:
            found = run(secure(FedAvg(**own)))
    if name is None:
        assert not warnings_in(caplog)
        field = f"{step}_metrics_clientapp"
        for key, value in getattr(run(FedAvg(**own)), field)[1].items():
            assert getattr(found, field)[1][key] == pytest.approx(value, rel=1e-13)


@pytest.mark.slow
@pytest.mark.parametrize(("step", "masks"), [("train", False), ("evaluate", True)])
@pytest.mark.parametrize(
    "make", [Gossip, lambda secure, **own: serverless(FedAvg(**own), secure=secure)]
)
def test_sums_of_counts_are_flowers(make, step, masks):
    def totals(contents, key):
        rows = [content["metrics"] for content in contents]
        return MetricRecord({name: sum(column(rows, name)) for name in ("correct", key)})

    own, field = {f"{step}_metrics_aggr_fn": totals}, f"{step}_metrics_clientapp"
    found = getattr(run(make(secure=True, **own), masks=masks), field)[1]
    assert dict(found) == dict(getattr(run(FedAvg(**own)), field)[1])


def test_a_total_leaves_out_an_empty_site():
    def totals(contents, key):
        return MetricRecord({"epochs": sum(one["metrics"]["epochs"] for one in contents)})

    result = run(secure(FedAvg(evaluate_metrics_aggr_fn=totals)))
    assert result.evaluate_metrics_clientapp[1]["epochs"] == 2 * np.count_nonzero(SIZES)


READS = {
    "item": lambda record: record["loss"],
    "dict": dict,
    "copy": lambda record: record.copy(),
    "deep copy": copy.deepcopy,
    "record": MetricRecord,
    "values": lambda record: list(record.values()),
    "nothing": lambda record: ("loss" in record, record["num-examples"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("read", READS)
def test_a_subclass_may_log_a_metric(read, caplog):
    class Own(FedAvg):
        def aggregate_train(self, server_round, replies):
            for reply in replies:
                print(READS[read](reply.content["metrics"]))
            return super().aggregate_train(server_round, replies)

        def aggregate_evaluate(self, server_round, replies):
            print(np.mean([reply.content["metrics"]["loss"] for reply in replies]))

    found, expected = (to_vector(run(one, integers=False).arrays) for one in (secure(Own()), Own()))
    np.testing.assert_allclose(found, expected)
    assert not warnings_in(caplog)


def test_flowers_mean_of_a_count_that_was_shared_out_stops_the_run():
    with stop_for("correct"):
        run(
            secure(
                FedAvg(
                    evaluate_metrics_aggr_fn=lambda *given: FedAvg().train_metrics_aggr_fn(*given)
                )
            )
        )


CHOICES = {
    "threshold": (lambda rows: [row["loss"] < 4 for row in rows], "loss"),
    "converted": (lambda rows: [float(row["loss"]) < 4 for row in rows], "loss"),
    "numpy": (lambda rows: np.array(column(rows, "loss")) < 4, "loss"),
    "best": (lambda rows: [row is min(rows, key=lambda row: row["loss"]) for row in rows], "loss"),
    "examples": (lambda rows: [row["num-examples"] > 20 for row in rows], "num-examples"),
    "not empty": (lambda rows: [row["num-examples"] > 0 for row in rows], None),
}


@pytest.mark.slow
@pytest.mark.parametrize("choice", CHOICES)
def test_choosing_replies_by_a_metric_stops_the_run(choice):
    choose, name = CHOICES[choice]

    class Own(FedAvg):
        def aggregate_train(self, server_round, replies):
            rows = [dict(reply.content["metrics"]) for reply in replies]
            return super().aggregate_train(server_round, list(compress(replies, choose(rows))))

    with stop_for(name):
        found = run(secure(Own()), integers=False)
        np.testing.assert_allclose(to_vector(found.arrays), to_vector(run(Own()).arrays))


def test_weighting_replies_by_a_metric_stops_the_run():
    class Own(FedAvg):
        def aggregate_train(self, server_round, replies):
            for row in (reply.content["metrics"] for reply in replies):
                row["num-examples"] = row["num-examples"] * row["loss"]
            return super().aggregate_train(server_round, replies)

    with stop_for("loss"):
        run(secure(Own()), integers=False)


@pytest.mark.slow
@pytest.mark.parametrize("filters", [False, True])
def test_such_a_filter_stops_the_old_api_too(filters):
    class Own(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            if filters:
                results = [pair for pair in results if pair[1].num_examples > 20]
            return super().aggregate_fit(server_round, results, failures)

    with stop_for(filters and "num_examples"):
        found, expected = (Project(rounds=1).serve(one)[0][1] for one in (secure(Own()), Own()))
        np.testing.assert_allclose(found, expected, rtol=1e-5)


@pytest.mark.parametrize("reports", [False, True])
@pytest.mark.parametrize("method", ["aggregate_train", "aggregate_evaluate"])
def test_a_subclass_of_gossip_may_log_the_worst_site_but_not_report_it(method, reports):
    def own(self, server_round, replies):
        self.worst = max(reply.content["metrics"]["loss"] for reply in replies)
        metrics = MetricRecord({"loss": self.worst}) if reports else None
        return (None, metrics) if method == "aggregate_train" else metrics

    strategy = type("Own", (Gossip,), {method: own})(secure=True)
    with pytest.raises(PlanError, match=r"'loss'.*site_metrics") if reports else nullcontext():
        run(strategy, sizes=[10] * 5)
        assert np.allclose(strategy.worst, 2.3, rtol=1e-3)  # the group's mean


def test_a_subclass_of_gossip_may_return_the_usual_metrics():
    class Own(Gossip):
        def aggregate_train(self, server_round, replies):
            return super().aggregate_train(server_round, replies)

    found, usual = (run(kind(secure=True)).train_metrics_clientapp for kind in (Own, Gossip))
    assert found == usual


@pytest.mark.slow
def test_the_old_api_is_watched_too():
    def average(pairs):
        names = [name for name in pairs[0][1] if name not in ("site", "is_good")]
        rows = [{"num-examples": count, **row} for count, row in pairs]
        return {name: weighted(rows, name) for name in names}

    class Worst(old.FedAvg):
        def aggregate_evaluate(self, server_round, results, failures):
            return max(result.loss for _, result in results), {}

    own = {"fit_metrics_aggregation_fn": average, "evaluate_metrics_aggregation_fn": average}
    _, expected = Project(rounds=1).serve(old.FedAvg(**own))
    _, found = Project(rounds=1).serve(secure(old.FedAvg(**own)))
    assert expected.metrics_distributed
    for name, values in expected.metrics_distributed.items():
        assert dict(found.metrics_distributed[name]) == pytest.approx(dict(values))
    with stop_for("loss"):
        Project(rounds=1).serve(secure(Worst()))


class Keeping(old.FedAvg):
    def __init__(self):
        super().__init__()
        self.kept = []

    def aggregate_evaluate(self, server_round, results, failures):
        self.kept.append((results[0][1].metrics, results[0][1].loss))
        return super().aggregate_evaluate(server_round, results, failures)


@pytest.mark.slow
def test_metrics_that_a_strategy_keeps_survive_a_resume(tmp_path):
    first, second = Keeping(), Keeping()
    Project(rounds=1).serve(secure(first, checkpoint=tmp_path))
    Project(rounds=2).serve(secure(second, resume=tmp_path))
    assert second.kept[:-1] == first.kept


@pytest.mark.slow
@MASKS
@pytest.mark.parametrize("make", [Gossip, lambda **options: serverless(FedAvg(), **options)])
def test_equal_weights_leave_the_metrics_as_in_a_plain_run(make, masks, caplog):
    found = run(make(weighting="equal", secure=True), masks=masks)
    assert not warnings_in(caplog)
    expected = run(make(weighting="equal"))
    for field in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        for name in ("loss", "correct", "recall"):
            assert getattr(found, field)[1][name] == pytest.approx(
                getattr(expected, field)[1][name]
            )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sizes", "warns"), [(SIZES, 1), ([400, 100, 100], 1), ([64, 128, 64, 128], 0), ([1, 2, 1], 0)]
)
def test_gossip_warns_of_unequal_sites(sizes, warns, caplog):
    run(Gossip("complete", secure=True), sizes=sizes)
    assert caplog.text.count("very different numbers of examples") == warns
