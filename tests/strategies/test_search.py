"""The search for the number of active nodes equals the dense reference."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans.searches import Search
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.strategies import SearchResult, Teleportation, TeleportationSearch
from flwr_gossip.strategies.search_metric import best_accuracies, default_metric
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import (
    Calls,
    Vector,
    deployed,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    to_record,
    to_vector,
)
from support.logs import warnings_in
from support.reference import dense

N, ROUNDS = 9, 3
X0 = to_vector(initial("float64"))


def distance(z: Vector, node: int) -> float:
    """Return the validation loss of a model at a node."""
    return float(0.5 * np.sum((z - np.cos(node + np.arange(z.size))) ** 2))


def searched_app(
    lr: list[float] | None = None,
    names: tuple[str, ...] = ("loss", "gain"),
    judge: Callable[[Vector, int], float] = distance,
) -> ClientApp:
    """Return an app that trains with ``local_update`` and evaluates ``judge``.

    The second of the ``names`` has the negative of that loss, and an empty name is left out.
    Without any names, the app has no evaluate function.
    """
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, config = int(ctxt.node_config["partition-id"]), msg.content["config"]
        z, round = to_vector(msg.content["arrays"]), int(config["server-round"])
        if lr is not None:
            lr.append(float(config["lr"]))
        step = float(config.get("lr", 1.0))
        h = z + step * (local_update(z, node, round) - z)
        metrics = MetricRecord({"loss": float(node), "num-examples": 1})
        content = {"arrays": to_record(h, "float64"), "metrics": metrics}
        return Message(RecordDict(content), reply_to=msg)

    def evaluate(msg: Message, ctxt: Context) -> Message:
        node = int(ctxt.node_config["partition-id"])
        value = judge(to_vector(msg.content["arrays"]), node)
        values = {names[0]: value, names[1]: -value, "num-examples": 1}
        values.pop("", None)
        return Message(RecordDict({"metrics": MetricRecord(values)}), reply_to=msg)

    if names:
        app.evaluate()(evaluate)
    return app


def expected(n: int = N, topology: str = "one-peer-exponential", seed: int = 0, **options: bool):
    """Return k -> (mean loss over the nodes, mean model) of the reference, run by run."""
    final_average = options.pop("final_average", True)
    found: dict[int, tuple[float, Vector]] = {}
    for one in Search(n, topology, seed, **options).passes(ROUNDS):
        z = dense(one.plan, X0, local_update, ROUNDS)
        for candidate in one.candidates:
            own = z[candidate.slots.start : candidate.slots.stop]
            mean = own.mean(axis=0)
            losses = [distance(mean if final_average else own[i % len(own)], i) for i in range(n)]
            found[candidate.num_active] = (float(np.mean(losses)), mean)
    return found


def run(strategy: Decentralized, app: ClientApp | None = None, n: int = N, **start: object):
    result = play(strategy, app or searched_app(), n, ROUNDS, initial("float64"), **start)
    assert isinstance(result, SearchResult)
    return result


@pytest.mark.slow
@pytest.mark.parametrize(
    ("n", "topology", "try_all"),
    [
        (1, "ring", False),
        (2, "one-peer-exponential", True),
        (9, "one-peer-exponential", False),
        (9, "ring", True),
    ],
)
def test_every_candidate_trains_as_the_reference_and_the_best_wins(
    n: int, topology: str, try_all: bool
) -> None:
    result = run(TeleportationSearch(topology, seed=4, try_all=try_all), n=n)
    known = expected(n, topology, seed=4, try_all=try_all)
    values = {trial.num_active: trial.value for trial in result.trials}
    assert values == pytest.approx({k: loss for k, (loss, _) in known.items()}, rel=1e-9)
    best = min(known, key=lambda k: known[k][0])
    assert result.num_active == best
    assert result.metric == "loss"
    np.testing.assert_allclose(to_vector(result.arrays), known[best][1], rtol=1e-10)
    assert result.served_round == ROUNDS
    assert result.served_slots == tuple(result.slots)
    assert result.evaluate_metrics_clientapp[ROUNDS]["loss"] == pytest.approx(known[best][0])
    assert f"Active nodes: {best}, by loss: k=1: " in repr(result)


@pytest.mark.slow
def test_without_a_final_average_single_slots_are_ranked() -> None:
    result = run(TeleportationSearch(final_average=False))
    known = {k: loss for k, (loss, _) in expected(final_average=False).items()}
    assert {t.num_active: t.value for t in result.trials} == pytest.approx(known, rel=1e-9)


@pytest.mark.slow
def test_the_model_that_was_ranked_is_returned_by_real_peers(
    caplog: pytest.LogCaptureFixture,
) -> None:
    calls = Calls()
    with peers(3) as hosts:
        strategy = TeleportationSearch(metric="first", maximize=False, weighting="examples")
        result = deployed(strategy, hosts, calls, 2)
    assert isinstance(result, SearchResult)
    assert min(trial.value for trial in result.trials) == pytest.approx(to_vector(result.arrays)[0])
    assert all(
        one["first-min"] == one["first-max"]
        for one in (trial.evaluate_metrics[2] for trial in result.trials)
    )
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []


@pytest.mark.slow
def test_auto_is_the_search() -> None:
    auto = run(Teleportation("auto", "ring", seed=2), n=5)
    search = run(TeleportationSearch("ring", seed=2), n=5)
    assert auto.trials == search.trials
    np.testing.assert_array_equal(to_vector(auto.arrays), to_vector(search.arrays))


def test_auto_records_its_metrics_at_the_end_too(tmp_path: Path) -> None:
    run(Teleportation("auto", folder=tmp_path / "run"), n=1)
    lines = (tmp_path / "run" / "metrics.jsonl").read_text().splitlines()
    kinds = [json.loads(line)["kind"] for line in lines]
    assert "segment" not in kinds[kinds.index("round") :]


@pytest.mark.slow
def test_train_metrics_are_those_of_the_candidate_alone() -> None:
    result = run(TeleportationSearch(seed=1))
    (one, second) = Search(N, seed=1).passes(ROUNDS)
    known = {c.num_active: (p, c) for p in (one, second) for c in p.candidates}
    for trial in result.trials:
        plan, candidate = known[trial.num_active][0].plan, known[trial.num_active][1]
        for round in range(1, ROUNDS + 1):
            nodes = [plan.active(round)[slot] for slot in candidate.slots]
            assert trial.train_metrics[round]["loss"] == pytest.approx(np.mean(nodes))
    winner = next(t for t in result.trials if t.num_active == result.num_active)
    assert result.train_metrics_clientapp == winner.train_metrics


@pytest.mark.slow
def test_larger_is_better_when_asked() -> None:
    strategy = TeleportationSearch(metric="gain", maximize=True)
    result = run(strategy, n=4)
    assert result.num_active == run(TeleportationSearch(), n=4).num_active
    assert result.metric == "gain"
    worst = run(TeleportationSearch(metric="loss", maximize=True), n=4)
    assert worst.num_active == max(worst.trials, key=lambda trial: trial.value).num_active


@pytest.mark.slow
def test_learning_rates_are_searched_with_it() -> None:
    seen: list[float] = []
    rates = [0.1, 1.0]
    strategy = TeleportationSearch(learning_rates=rates, evaluate_every=2)
    result = run(strategy, searched_app(seen))
    tried = [(trial.learning_rate, trial.num_active) for trial in result.trials]
    assert tried == [(rate, k) for rate in rates for k in (1, 2, 4, 8)]
    assert set(seen) == set(rates)
    best = min(result.trials, key=lambda trial: trial.value)
    assert (result.learning_rate, result.num_active) == (best.learning_rate, best.num_active)
    assert all(sorted(trial.evaluate_metrics) == [2, 3] for trial in result.trials)
    assert all(trial.value == trial.evaluate_metrics[3]["loss"] for trial in result.trials)


@pytest.mark.slow
def test_the_server_can_judge_the_mean_models() -> None:
    rounds: list[int] = []

    def judge(round: int, arrays: ArrayRecord) -> MetricRecord:
        rounds.append(round)
        return MetricRecord({"loss": distance(to_vector(arrays), 0)})

    result = run(TeleportationSearch(fraction_evaluate=0.0), evaluate_fn=judge)
    known = {k: distance(mean, 0) for k, (_, mean) in expected().items()}
    assert {t.num_active: t.value for t in result.trials} == pytest.approx(known, rel=1e-9)
    assert result.num_active == min(known, key=known.__getitem__)
    assert result.evaluate_metrics_serverapp[ROUNDS]["loss"] == pytest.approx(min(known.values()))
    assert rounds == [ROUNDS] * (len(known) + 1)  # the winner comes once more, at the end


@pytest.mark.slow
def test_a_candidate_that_nobody_can_evaluate_is_not_chosen() -> None:
    seen: list[int] = []

    def picky(z: Vector, node: int) -> float:
        seen.append(node)
        return float("nan") if len(seen) <= N else 1.0  # the first candidate is k = 1

    result = run(TeleportationSearch(), searched_app(judge=picky))
    assert np.isnan(result.trials[0].value)
    assert result.num_active == 2


@pytest.mark.slow
def counting_app(loss) -> ClientApp:
    """Return an app with a counter like BatchNorm's, whose loss is ``loss(weight)``."""
    app = ClientApp(mods=[gossip_mod])

    def reply(message, **metrics):
        model = {name: one.numpy() for name, one in message.content["arrays"].items()}
        arrays = ArrayRecord({name: Array(np.asarray(one + 1)) for name, one in model.items()})
        values = {name: of(float(model["w"][0])) for name, of in metrics.items()}
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1, **values})}
        return Message(RecordDict(content), reply_to=message)

    app.train()(lambda message, context: reply(message))
    app.evaluate()(lambda message, context: reply(message, loss=loss))
    return app


@pytest.mark.parametrize("loss", [abs, lambda weight: np.nan])
def test_the_candidates_of_a_kept_strategy_are_evaluated_with_a_counter(loss, caplog) -> None:
    arrays = ArrayRecord({"w": Array(np.zeros(2)), "steps": Array(np.array(0))})
    strategy = Teleportation("auto", strategy=FedAvg())
    result = play(strategy, counting_app(loss), 3, 2, arrays)
    np.testing.assert_array_equal([trial.value for trial in result.trials], [loss(2.0)] * 2)
    assert ("Best number" in caplog.text) == (loss is abs)
    assert ("No candidate has a finite value" in caplog.text) == (loss is not abs)


def test_traffic_is_that_of_all_passes() -> None:
    result = run(TeleportationSearch(), n=5)
    assert result.traffic.bytes_between_clients > 0
    short = TeleportationSearch(topology="alone")
    assert run(short, n=5).traffic.bytes_between_clients < result.traffic.bytes_between_clients


@pytest.mark.parametrize(
    ("make", "start", "says"),
    [
        (
            lambda: TeleportationSearch(metric="accuracy", maximize=True),
            {},
            r"\['gain', .*'loss'.*, got 'accuracy'",
        ),
        (
            lambda: TeleportationSearch(learning_rates=[0.1, -1]),
            {},
            "learning_rates must .*, got -1",
        ),
        (
            lambda: TeleportationSearch(learning_rates=[float("nan")]),
            {},
            "learning_rates must .*, got nan",
        ),
        (lambda: TeleportationSearch(maximize=True), {}, "metric is None.*metric='accuracy'"),
        (lambda: TeleportationSearch(fraction_evaluate=0.0), {}, "a search needs a metric"),
        (
            lambda: Teleportation("most"),
            {},
            "num_active must be .*between 1 and .*'auto'.*, got 'most'",
        ),
        (lambda: TeleportationSearch("hypercubes"), {}, "'hypercubes' is unknown"),
        (lambda: TeleportationSearch("torus:2x2"), {}, r"not exist for each of \(1, 2, 4\)"),
    ],
)
def test_bad_input(make: Callable[[], Decentralized], start: dict, says: str) -> None:
    with pytest.raises(PlanError, match=says):
        run(make(), **start)


def test_a_search_needs_rounds_and_a_spec() -> None:
    with pytest.raises(PlanError, match="num_rounds is 0; a search needs 1 or more"):
        play(TeleportationSearch(), searched_app(), N, 0, initial("float64"))
    from flwr_gossip.server_free.topologies import ring

    with pytest.raises(PlanError, match="give a spec that does for any number"):
        Teleportation("auto", ring(4))
    with pytest.raises(PlanError, match="one plan per pass"):
        Teleportation("auto").plan(4, 10)


@pytest.mark.slow
def test_usual_names_of_a_loss_are_found() -> None:
    assert (
        run(TeleportationSearch(), searched_app(names=("eval_loss", "x")), n=2).metric
        == "eval_loss"
    )
    with pytest.raises(PlanError, match="TeleportationSearch"):
        run(TeleportationSearch(), searched_app(names=("mse", "x")), n=2)


# --- the best candidate wins, also after following an error's advice ---------------------------

FEW = 3
"""Nodes for the candidates 1 and 2, in one pass."""


def assert_is_best(result: SearchResult, n: int = FEW, **search: str) -> None:
    known = expected(n, **search)
    assert len({loss for loss, _ in known.values()}) == len(known)
    best = min(known, key=lambda k: known[k][0])
    assert result.num_active == best
    np.testing.assert_allclose(to_vector(result.arrays), known[best][1], atol=1e-12)


def test_without_a_loss_the_accuracy_is_maximized_in_all_passes(caplog) -> None:
    caplog.set_level("INFO", "flwr")
    result = run(Teleportation("auto"), searched_app(names=("", "accuracy")), n=4)
    assert_is_best(result, n=4)
    assert result.metric == "accuracy"
    assert caplog.text.count("The search maximizes 'accuracy'") == 1
    assert f"nodes: {result.num_active} (highest accuracy)" in caplog.text
    assert not warnings_in(caplog)


def test_a_search_warns_if_its_metric_is_the_same_for_all_candidates(caplog) -> None:
    run(Teleportation("auto"), searched_app(judge=lambda model, node: 0.0), n=FEW)
    assert caplog.text.count("All candidates have loss = 0, so k=1 wins only as the first") == 1


@pytest.mark.parametrize(
    ("names", "likely"),
    [
        ("acc_0 acc_1 acc_std accuracy balanced_accuracy", ["accuracy"]),
        ("acc_0 class0_acc std_acc accStd train_acc validation_acc", ["validation_acc"]),
        ("acc_test acc_test-min acc_test-weighted", ["acc_test"]),
        ("val_acc test_acc", ["val_acc", "test_acc"]),
        ("dev_accuracy train_accuracy acc_dev", ["dev_accuracy"]),
        ("acc_mean worst_acc class0_acc", ["acc_mean"]),
        ("acc_0 acc_1", ["acc_0", "acc_1"]),
        ("acc_0 balanced_accuracy", ["balanced_accuracy"]),
        ("macro_acc val_accuracy", ["val_accuracy"]),
        ("acc_0 sparse_categorical_accuracy acc_error", ["sparse_categorical_accuracy"]),
        ("acc_std accuracy_variance acc_gap acc_sigma acc_variability acc_pm acc_err", []),
    ],
)
def test_the_overall_accuracy_among_parts_and_spreads(names, likely) -> None:
    assert best_accuracies(names.split()) == likely


@pytest.mark.parametrize("loss", [0.1, float("nan")])
@pytest.mark.parametrize("n", [2, 4])  # with two nodes, each pass has a single candidate
def test_an_accuracy_beats_a_loss_that_tells_nothing(loss, n, caplog) -> None:
    def judge(round: int, arrays: ArrayRecord) -> MetricRecord:
        accuracy = -sum(distance(to_vector(arrays), node) for node in range(n))
        return MetricRecord({"loss": loss, "val_acc": accuracy, "test_acc": 0.5})

    result = run(Teleportation("auto", fraction_evaluate=0), n=n, evaluate_fn=judge)
    assert result.metric == "val_acc"
    assert result.num_active == max(result.trials, key=lambda trial: trial.value).num_active
    assert [trial.value for trial in result.trials] == [
        trial.evaluate_metrics[ROUNDS]["val_acc"] for trial in result.trials
    ]
    assert not warnings_in(caplog)


@pytest.mark.parametrize("useless", [0.0, float("nan")])
def test_an_accuracy_that_tells_nothing_does_not_hide_one_that_does(useless) -> None:
    evaluations = [{"loss": 0.0, "accuracy": useless, "test_acc": value} for value in (0.5, 0.6)]
    assert default_metric(evaluations) == "test_acc"


def test_a_search_warns_if_its_only_accuracy_may_be_a_part(caplog) -> None:
    run(Teleportation("auto"), searched_app(names=("", "acc_0")), n=FEW)
    (warning,) = warnings_in(caplog)
    assert "'acc_0', which may not be the overall accuracy" in warning


def test_a_search_neither_takes_nor_advises_a_spread() -> None:
    with pytest.raises(PlanError, match="Let it return one"):
        run(
            Teleportation("auto", fraction_evaluate=0),
            n=FEW,
            evaluate_fn=lambda round, arrays: MetricRecord({"acc_std": 0.1}),
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "decides"),
    [
        (("val_loss", "accuracy"), "val_loss"),
        (("train_acc", "validation_acc"), "validation_acc"),
        (("accepted", "testAccuracy"), "testAccuracy"),
        (("acc_loss", "top1-accuracy"), "top1-accuracy"),
        (("accuracy_std", "accuracy"), "accuracy"),
    ],
)
def test_the_default_metric_among_several(names: tuple[str, str], decides: str) -> None:
    result = run(Teleportation("auto"), searched_app(names=names), n=FEW)
    assert result.metric == decides
    assert_is_best(result)


@pytest.mark.slow
def test_the_accuracy_also_decides_at_the_server_and_for_a_kept_strategy() -> None:
    def judge(round: int, arrays: ArrayRecord) -> MetricRecord:
        return MetricRecord({"acc": -sum(distance(to_vector(arrays), i) for i in range(FEW))})

    assert_is_best(run(Teleportation("auto", fraction_evaluate=0), n=FEW, evaluate_fn=judge))
    kept = Teleportation("auto", strategy=FedAvg())
    result = run(kept, searched_app(names=("", "accuracy")), n=FEW)
    assert result.num_active == run(Teleportation("auto"), n=FEW).num_active


@pytest.mark.slow
def test_a_strategy_forgets_the_metric_of_its_last_search() -> None:
    strategy = Teleportation("auto")
    for names in [("", "accuracy"), ("loss", "")]:
        assert_is_best(run(strategy, searched_app(names=names), n=FEW))


@pytest.mark.parametrize("metric", ["accuracy", "gain", "loss"])
def test_a_metric_requires_its_direction(metric: str) -> None:
    with pytest.raises(PlanError, match=f"metric is '{metric}', but maximize is None"):
        TeleportationSearch(metric=metric)


@pytest.mark.parametrize(("maximize", "choose"), [(True, max), (False, min)])
def test_the_direction_holds_whatever_the_name(maximize: bool, choose, caplog) -> None:
    search = TeleportationSearch(metric="accuracy", maximize=maximize)
    result = run(search, searched_app(names=("", "accuracy")), n=FEW)
    assert result.num_active == choose(result.trials, key=lambda trial: trial.value).num_active
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "names"),
    [
        ({}, ("", "f1")),
        ({}, ("mse", "")),
        ({"metric": "acuracy", "maximize": True}, ("", "accuracy")),
        ({"metric": "accuracy", "maximize": True}, ("loss", "")),
    ],
)
def test_the_advice_on_the_metric_finds_the_best(given: dict, names: tuple, caplog) -> None:
    app = searched_app(names=names)
    with pytest.raises(PlanError) as raised:
        run(TeleportationSearch(**given), app, n=FEW)
    advice = re.search(r"TeleportationSearch\(metric='(.*)', maximize=(\w+)\)", str(raised.value))
    caplog.clear()
    followed = TeleportationSearch(metric=advice[1], maximize=advice[2] == "True")
    assert_is_best(run(followed, app, n=FEW))
    assert not warnings_in(caplog)


def mean_loss(round: int, arrays: ArrayRecord) -> MetricRecord:
    return MetricRecord({"loss": sum(distance(to_vector(arrays), i) for i in range(FEW))})


def searched(names=("loss", "accuracy"), rounds=ROUNDS, start=None, **options) -> SearchResult:
    strategy, app = TeleportationSearch(**options), searched_app(names=names)
    return play(strategy, app, FEW, rounds, initial("float64"), **start or {})


def opposite(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Return a loss that prefers the candidate which the nodes reject."""
    return MetricRecord({"loss": -mean_loss(round, arrays)["loss"]})


@pytest.mark.parametrize(
    "options", [{}, {"final_average": False}, {"metric": "loss", "maximize": False}]
)
def test_evaluate_fn_ranks_the_models_that_the_search_would_return(options: dict) -> None:
    result = searched(start={"evaluate_fn": opposite}, **options)
    known = {k: -FEW * loss for k, (loss, _) in expected(FEW).items()}
    assert {trial.num_active: trial.value for trial in result.trials} == pytest.approx(known)
    assert result.num_active == min(known, key=known.__getitem__)
    assert result.evaluate_metrics_serverapp[ROUNDS] == opposite(ROUNDS, result.arrays)
    assert result.evaluate_metrics_clientapp[ROUNDS]["loss"] > 0


def test_an_evaluate_fn_that_saves_its_model_ends_with_the_winner() -> None:
    saved = []
    result = searched(start={"evaluate_fn": lambda *a: saved.append(a[1]) or mean_loss(*a)})
    np.testing.assert_array_equal(to_vector(saved[-1]), to_vector(result.arrays))


@pytest.mark.parametrize(
    ("evaluate_fn", "options"),
    [
        (opposite, {"metric": "accuracy", "maximize": True}),
        (lambda round, arrays: None, {}),
        (lambda round, arrays: MetricRecord({"loss": 0.0}), {}),
    ],
)
def test_the_nodes_decide_if_evaluate_fn_cannot(evaluate_fn, options: dict) -> None:
    assert_is_best(searched(start={"evaluate_fn": evaluate_fn}, **options))


@pytest.mark.slow
@pytest.mark.parametrize("final_average", [True, False])
def test_evaluate_fn_ranks_the_means_of_real_peers(final_average: bool, caplog) -> None:
    def first(round: int, arrays: ArrayRecord) -> MetricRecord:
        return MetricRecord({"loss": float(to_vector(arrays)[0])})

    options = {"evaluate_every": 1, "final_average": final_average}
    with peers(3) as hosts:
        start = {"grid": over_grpc(hosts), "evaluate_fn": first}
        result = play(
            TeleportationSearch(**options), searched_app(), 3, 2, initial("float64"), **start
        )
    assert min(trial.value for trial in result.trials) == to_vector(result.arrays)[0]
    assert all(sorted(trial.evaluate_metrics) == [1, 2] for trial in result.trials)
    assert not warnings_in(caplog)


AT_SERVER = {"fraction_evaluate": 0, "start": {"evaluate_fn": mean_loss}}
ADVICE = [  # the mistake, the advice, and the search that follows it
    ({"maximize": True}, "metric='accuracy'", {"maximize": True, "metric": "accuracy"}),
    ({"names": ()}, "give the ClientApp an @app.evaluate() function", {}),
    ({"names": ()}, "give an evaluate_fn.", {"names": (), "start": {"evaluate_fn": mean_loss}}),
    ({"fraction_evaluate": 0}, "fraction_evaluate above 0", {"fraction_evaluate": 1.0}),
    ({"fraction_evaluate": 0}, "give an evaluate_fn", AT_SERVER),
    ({"names": ("", "")}, "return one, such as 'loss'", {"names": ("loss", "")}),
    ({"rounds": 0}, "needs 1 or more", {}),
    ({"start": {"on_round": print}}, "leave on_round out", {}),
    ({"start": {"should_stop": print}}, "leave should_stop out", {}),
    ({"start": {"grid": {"network": Network(), "max_seconds": 9}}}, "leave max_seconds out", {}),
    ({"learning_rates": [0]}, "numbers above 0", {"learning_rates": [1]}),
    ({"topology": "torus:2x2"}, "such as 'ring'", {"topology": "ring"}),
    ({"topology": "random-regular:2"}, "Leave it out", {}),
    ({"resume": "earlier"}, "leave it out", {}),
    ({"codec": "update:int8"}, "codec='bf16'", {"codec": "bf16"}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("mistake", "advice", "followed"), ADVICE, ids=[row[1] for row in ADVICE])
def test_the_advice_of_each_error_finds_the_best(mistake: dict, advice: str, followed: dict):
    with pytest.raises(PlanError, match=re.escape(advice)):
        searched(**mistake)
    result = searched(**followed)
    assert result.num_active == min(expected(FEW).items(), key=lambda item: item[1][0])[0]


@pytest.mark.slow
@pytest.mark.parametrize("option", [{"secure": True}, {"compare": "alone"}, {"private": ["bias"]}])
def test_what_a_search_refuses_works_with_a_number(option: dict) -> None:
    with pytest.raises(PlanError, match=re.escape("Teleportation(num_active=N)")):
        TeleportationSearch(**option)
    assert Teleportation(num_active=FEW, **option).plan(FEW, 1).num_slots == FEW


def test_auto_names_the_class_that_has_the_options_of_a_search() -> None:
    options = {"metric": "f1", "maximize": True, "try_all": True, "learning_rates": (0.1,)}
    for name, value in options.items():
        with pytest.raises(TypeError, match=rf"'{name}' \(only TeleportationSearch"):
            Teleportation("auto", **{name: value})
    assert options.items() <= vars(TeleportationSearch(**options)).items()
