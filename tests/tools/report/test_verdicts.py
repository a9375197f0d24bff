"""Verdicts about runs: good ones are called good, and chance is not called a difference."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace as changed

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.rows import (
    EvaluationRow,
    MissingModelRow,
    RoundRow,
    Row,
    SegmentRow,
)
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import from_matrix, from_spec
from flwr_gossip.tools.report import RunData, page, read_all
from flwr_gossip.tools.report.verdicts import nodes_below, outlier_nodes, problems, remarks, verdict
from support.report_pages import parsed, rows_of, write_fedavg
from support.run_samples import sample_config, write_sample

GOOD = (0.95, 0.96, 0.95, 0.94)


def write_run(
    folder: Path,
    accuracies: Sequence[float] = GOOD,
    *,
    distance: float = 0.1,
    examples: int = 400,
    final_average: bool = False,
    more: Sequence[Row] = (),
    **config: object,
) -> Path:
    """Write a run of Gossip on a ring; the squared norm of its final model is 1000."""
    nodes = {n: {"accuracy": a, "num-examples": examples} for n, a in enumerate(accuracies)}
    metrics = {"accuracy": float(np.mean(accuracies))}
    sent = {"bytes_between_clients": 4_000_000, "bytes_through_server": 100_000}
    segment = SegmentRow(1, 6, 2.0, len(nodes), consensus_distances={6: distance}, **sent)
    about = sample_config(nodes=len(nodes), active=None, rounds=6)
    strategy = {"name": "Gossip", "settings": {"final_average": final_average}}
    about = replace(about, strategy=strategy, **config)
    return write_sample(folder, about, [segment, EvaluationRow(6, 2.0, metrics, nodes), *more])


def read(path: Path) -> RunData:
    return read_all([path])[0]


@pytest.mark.parametrize(
    ("run", "said", "odd"),
    [
        ({}, "The accuracy is 95.0 %, and the nodes agree.", {}),
        ({"distance": 40.0}, "The accuracy is 95.0 %, but the nodes do not agree yet.", {}),
        # With 20 examples each, one node in four has 80 % by chance.
        (
            {"accuracies": (0.8, 0.95, 0.95, 1.0), "examples": 20},
            "The accuracy is 92.5 %, and the nodes agree.",
            {},
        ),
        (
            {"accuracies": (0.6, 0.95, 0.95, 0.94)},
            "The accuracy is 86.0 %, but 1 node is below the others.",
            {0: "below the others"},
        ),
        (
            {"accuracies": (0.6, 0.95, 0.95, 0.94), "final_average": True},
            "The accuracy is 86.0 %, and the nodes agree.",
            {0: "other data"},
        ),
        (
            {"accuracies": (0.6, 0.6, 0.95, 0.95)},
            "The accuracy is 77.5 %, but 2 nodes are below the others.",
            {0: "below the others", 1: "below the others"},
        ),
        ({"accuracies": (0.9,), "distance": 0.0}, "The accuracy is 90.0 %.", {}),
    ],
)
def test_a_run_is_judged_by_its_result(
    tmp_path: Path, run: dict[str, object], said: str, odd: dict[int, str]
) -> None:
    reading = read(write_run(tmp_path / "run", **run))  # type: ignore[arg-type]
    assert verdict([reading], "accuracy") == said
    assert outlier_nodes(reading, "accuracy") == odd
    assert problems([reading]) == []


@pytest.mark.usefixtures("no_charts")
def test_the_distance_is_that_before_the_nodes_get_the_mean_model(tmp_path: Path) -> None:
    alike = (0.95,) * 4
    uneven = read(write_run(tmp_path / "uneven"))  # so that the page shows the nodes' range
    mean = write_run(tmp_path / "mean", alike, final_average=True, distance=40.0)
    html = page([read(mean), uneven])
    assert "one model for all" in html and "% apart before averaging" in html
    html = page([read(write_run(tmp_path / "own", alike, distance=40.0)), uneven])
    assert "all the same" in html and "before averaging" not in html


@pytest.mark.slow
def test_equally_good_nodes_are_rarely_called_odd() -> None:
    """The limit is one run in 100; here are 400 runs of 16 nodes with small test sets."""
    random, alarms = np.random.default_rng(0), 0
    for _ in range(400):
        sizes = random.integers(5, 60, 16)
        correct = random.binomial(sizes, 0.9)
        nodes = {
            node: {"accuracy": c / n, "num-examples": int(n)}
            for node, (c, n) in enumerate(zip(correct, sizes, strict=True))
        }
        alarms += bool(nodes_below(nodes, "accuracy"))
    assert alarms <= 8


def test_a_failing_node_is_one_sentence(tmp_path: Path) -> None:
    def failure(round: int) -> MissingModelRow:
        reason = (
            f"node 2's peer at memory:ab12 is known to be missing: round {round}: RuntimeError: "
            "CUDA out of memory. Tried to allocate 2 GiB (client_app.py, line 23)"
        )
        return MissingModelRow(MissingModel(round, 2, 2, 1, 1, "known", reason, "own model"))

    reading = read(write_run(tmp_path / "run", more=[failure(t) for t in (2, 4, 4, 6)]))
    assert problems([reading]) == [
        "Node 2 failed 3 times, in rounds 2 to 6: CUDA out of memory. Tried to allocate 2 GiB "
        "(client_app.py, line 23)"
    ]
    assert outlier_nodes(reading, "accuracy") == {2: "failed"}


def test_a_failed_run_and_a_lost_loss_are_problems(tmp_path: Path) -> None:
    more = [RoundRow(6, 2.0, {"train-loss": float("nan")})]
    path = write_run(tmp_path / "run", more=more, status="failed", error="no node is left")
    assert problems([read(path)]) == [
        "The run failed after round 6: no node is left",
        "The training loss is not a number any more: try a smaller learning rate.",
    ]


def write_nan_run(folder: Path, accuracies: Sequence[float]) -> Path:
    return write_run(folder, accuracies, more=[EvaluationRow(3, 1.0, {"accuracy": 0.99})])


@pytest.mark.parametrize("accuracies", [(0.9, 0.9, 0.9, math.nan), (math.nan,) * 4])
def test_neither_other_nodes_nor_earlier_rounds_stand_in_for_nan(
    accuracies: Sequence[float], tmp_path: Path
) -> None:
    reading = read(write_nan_run(tmp_path / "a", accuracies))
    good, weak = read(write_run(tmp_path / "b")), read(write_run(tmp_path / "c", (0.5,) * 4))
    runs = [replace(run, name=name) for run, name in ((reading, "a"), (good, "b"), (weak, "c"))]

    means = [evaluation.metrics["accuracy"].mean for evaluation in reading.curve("accuracy")]
    np.testing.assert_equal(means, [0.99, math.nan])
    assert verdict(runs[:1], "accuracy") == "The accuracy is NaN."
    assert verdict(runs[:2], "accuracy") == "The accuracy is NaN with a, and 95.0 % with b."
    assert verdict(runs, "accuracy") == (
        "The best accuracy is 95.0 % with b, followed by 50.0 % with c. The accuracy is NaN with a."
    )


@pytest.mark.slow
def test_the_table_of_nodes_shows_who_has_nan(tmp_path: Path) -> None:
    reading = read(write_nan_run(tmp_path / "run", (0.9, 0.89, math.nan)))

    rows = [row for table in parsed(page([reading])).all("table") for row in rows_of(table)]

    of_nodes = [row[1] for row in rows if row[0].startswith("node ")]
    assert of_nodes == ["NaN", "89.0 %", "90.0 %"]


def test_slow_nodes_are_named_in_deployments_only(tmp_path: Path) -> None:
    seconds = {0: 1.0, 1: 1.1, 2: 5.0, 3: 0.9}
    sizes = dict.fromkeys(seconds, (4000, 4000))
    segment = SegmentRow(7, 12, 4.0, 4, node_bytes=sizes, node_seconds=seconds)
    for runtime, odd in (("in-process", {}), ("deployment", {2: "slow"})):
        path = write_run(tmp_path / runtime, more=[segment], runtime=runtime)
        assert outlier_nodes(read(path), "accuracy") == odd
        assert not problems([read(path)])  # the node's link may be what is slow


def test_a_site_that_trains_slowly_is_a_problem_with_a_remedy(tmp_path: Path) -> None:
    path = write_run(tmp_path / "run", more=[SegmentRow(7, 12, 4.0, 4, _slow=(2,))])
    (text,) = problems([read(path)])
    assert text.startswith("Slow to train: node 2. Let all sites end their local update after")


@pytest.mark.parametrize(
    ("fedavg", "said"),
    [
        (0.60, "The best accuracy is 95.0 % with Gossip, followed by 60.0 % with FedAvg."),
        (
            0.94,
            "There is no clear winner: the accuracy is 95.0 % with Gossip and 94.0 % with FedAvg.",
        ),
        (1.00, "The best accuracy is 100.0 % with FedAvg, followed by 95.0 % with Gossip."),
    ],
)
def test_runs_are_compared_with_fedavg(tmp_path: Path, fedavg: float, said: str) -> None:
    paths = [write_run(tmp_path / "run"), write_fedavg(tmp_path / "fedavg", fedavg)]
    assert verdict(read_all(paths), "accuracy") == said


def test_runs_are_compared_by_the_same_kind_of_mean(tmp_path: Path) -> None:
    both = {"accuracy": 0.5, "accuracy-weighted": 0.7}  # as before version 0.15
    served = {"accuracy-weighted": 0.6}  # what Flower's own aggregation returns
    one, other = (
        write_sample(tmp_path / name, sample_config(), [EvaluationRow(6, 2.0, metrics)])
        for name, metrics in (("both", both), ("served", served))
    )

    def means(*paths: Path) -> list[float]:
        return [reading.evaluations[-1].metrics["accuracy"].mean for reading in read_all(paths)]

    assert means(one) == [0.7]
    assert means(one, other) == [0.7, 0.6]


def test_runs_without_an_evaluation_are_not_ranked(tmp_path: Path) -> None:
    ended = write_sample(tmp_path / "ended", sample_config(), ())
    active = write_sample(tmp_path / "active", replace(sample_config(), status="running"), ())
    assert verdict(read_all([ended]), "") == "The run has not been evaluated."
    assert verdict(read_all([ended, active]), "") == "None of the runs has been evaluated yet."
    text = page(read_all([ended]))
    assert "<tbody></tbody>" not in text and "></th>" not in text.split("</table>")[0]
    assert "<small>not evaluated</small>" in text
    assert remarks(read_all([active]), "") == [
        "The run is still going, or was killed, after round 0 of 12."
    ]
    assert verdict(read_all([ended, write_run(tmp_path / "run")]), "accuracy") == (
        "The accuracy is 95.0 % with Gossip; no other run has this metric."
    )


@pytest.mark.parametrize(
    ("results", "said"),
    [
        (
            {"a": (0.95, 0.35, 0.5), "b": (0.7, 0.8)},
            "There is no clear winner: the accuracy is 75.0 % with k=b (mean of 2 runs) and "
            "60.0 % with k=a (mean of 3 runs).",
        ),
        (
            {"a": (0.9, 0.8), "b": (0.5,)},
            "The best accuracy is 85.0 % with k=a (mean of 2 runs), followed by 50.0 % with k=b.",
        ),
        (
            {"a": (0.5, 0.9)},
            "The recorded settings differ at most in the seed: the accuracy is 90.0 % with {}=2 "
            "and 50.0 % with {}=1.",
        ),
    ],
)
@pytest.mark.parametrize("key", ["data-seed", "run"])
def test_the_luckiest_seed_is_not_the_winner(tmp_path, results, said, key):
    runs = [
        write_run(
            tmp_path / f"{k}{seed}",
            (accuracy,) * 4,
            hyperparameters={"k": k} | ({} if key == "run" else {key: seed}),
        )
        for k, accuracies in results.items()
        for seed, accuracy in enumerate(accuracies, start=1)
    ]
    assert verdict(read_all(runs), "accuracy") == said.format(key, key)


def _on_graph(weight):
    matrix = (1 - 4 * weight) * np.eye(4) + weight
    return {"plan_json": Plan(from_matrix(matrix), AllActive(4), 6).to_json()}


@pytest.mark.parametrize(
    "config_of",
    [
        lambda value: {"hyperparameters": {"optimizer": f"{'x' * 55}{value}"}},
        lambda value: {"hyperparameters": {"optimizer": f"{'x' * 100}{value}"}},
        _on_graph,
    ],
    ids=["beyond-the-name", "beyond-the-setting", "own-graph"],
)
def test_methods_that_look_alike_are_not_taken_for_seeds(tmp_path, config_of):
    runs = [
        write_run(tmp_path / str(accuracy), (accuracy,) * 4, **config_of(value))
        for value, accuracy in [(0.1, 0.9), (0.1, 0.8), (0.2, 0.5), (0.2, 0.4)]
    ]
    said = verdict(read_all(runs), "accuracy")
    assert said.startswith("The best accuracy is 85.0 %") and "followed by 45.0 %" in said


def test_many_runs_make_one_sentence(tmp_path: Path) -> None:
    runs = [
        write_run(tmp_path / str(k), (accuracy,) * 4, hyperparameters={"k": k})
        for k, accuracy in enumerate((0.95, 0.94, 0.8, 0.7, 0.6, 0.5, 0.4))
    ]
    assert verdict(read_all(runs), "accuracy") == (
        "There is no clear winner: the accuracy is 95.0 % with k=0 and 94.0 % with k=1, followed "
        "by 80.0 % with k=2, 70.0 % with k=3, 60.0 % with k=4 and 2 others."
    )


def test_a_cheaper_run_is_named_if_it_was_better_at_its_cost(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", (0.8, 0.81, 0.79, 0.8))
    longer = write_fedavg(tmp_path / "fedavg", 1.0, rounds=24)  # 50 % after 48 updates
    readings = read_all([run, longer])
    assert verdict(readings, "accuracy").startswith("The best accuracy is 100.0 % with FedAvg")
    said = remarks(readings, "accuracy")
    assert said[0].startswith("After 24 local updates, Gossip had 80.0 %, while FedAvg had 25.0 %")


def test_a_rival_is_not_judged_by_an_earlier_evaluation(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", (0.9,) * 5)  # 30 updates
    rival = write_fedavg(tmp_path / "fedavg", 1.0, rounds=9)  # 67 % after 24, and 100 % after 36
    assert remarks(read_all([run, rival]), "accuracy") == []


@pytest.mark.usefixtures("no_charts")
def test_a_comparison_leads_with_the_servers_traffic_and_has_no_idle_column(tmp_path: Path) -> None:
    run = write_run(tmp_path / "run", (0.95,) * 4, distance=0.0)
    shown = parsed(page(read_all([run, write_fedavg(tmp_path / "fedavg", 0.96)])))
    assert " ".join(shown.all("h1")[0].words().split()) == (
        "Gossip got to 95.0 % accuracy with 100 kB through the server, and FedAvg to 96.0 % with "
        "384 kB, 3.8 times as much."
    )
    assert "Gossip made 24 local updates, and FedAvg made 48." in shown.words()
    headers = [one.words() for one in shown.all("table")[0].all("th")]
    assert headers == ["run", "accuracy", "between clients", "through server"]
    assert "time" not in [one.words() for one in shown.all("th")]
    for table in shown.all("table"):
        assert {len(row) for row in rows_of(table)} == {len(table.all("th"))}
    assert "The server's traffic was 100\N{NO-BREAK SPACE}kB." in page([read(run)])


def test_training_alone_is_not_praised_for_sending_less(tmp_path: Path) -> None:
    early = [SegmentRow(1, 1, 0.5, 4), EvaluationRow(1, 0.5, {"accuracy": 0.1}, {})]
    about = sample_config(nodes=4, active=None, rounds=6)
    sent = SegmentRow(2, 6, 9.0, 4, bytes_between_clients=4_000_000)
    run = write_sample(
        tmp_path / "run", about, [*early, sent, EvaluationRow(6, 9.0, {"accuracy": 0.95}, {})]
    )
    plan = Plan(from_spec("alone", num_nodes=4), AllActive(4), 6)
    about = replace(about, plan_json=plan.to_json(), strategy={"name": "Alone"})
    sent = SegmentRow(1, 6, 2.0, 4, bytes_through_server=1000)
    alone = write_sample(
        tmp_path / "alone", about, [sent, EvaluationRow(6, 2.0, {"accuracy": 0.8}, {})]
    )
    assert not [text for text in remarks(read_all([run, alone]), "accuracy") if "Alone had" in text]


def test_less_loss_is_better(tmp_path: Path) -> None:
    runs = []
    for name, loss in (("one", 0.3), ("two", 0.2)):
        row = EvaluationRow(6, 2.0, {"eval_loss": loss})
        config = replace(sample_config(), hyperparameters={"learning-rate": loss})
        runs.append(write_sample(tmp_path / name, config, [row]))
    said = verdict(read_all(runs), "eval_loss")
    assert said == (
        "The best eval_loss is 0.2 with learning-rate=0.2, followed by 0.3 with learning-rate=0.3."
    )


def test_only_live_nodes_count_as_local_updates(tmp_path: Path) -> None:
    reading = read(write_sample(tmp_path / "run", sample_config(active=None)))
    assert reading.updates == 6 * 8 + 6 * 7  # from round 7 on there are seven nodes
    assert (reading.bytes_between, reading.bytes_through) == (384_000, 144_000)


def test_time_counts_from_the_start_as_in_the_log(tmp_path: Path) -> None:
    rows = [RoundRow(1, 5.0, {}), RoundRow(2, 6.0, {}), EvaluationRow(2, 6.0, {"accuracy": 0.5})]
    config = replace(sample_config(), runtime="deployment")
    reading = read(write_sample(tmp_path / "run", config, rows))
    assert reading.is_timed and reading.evaluations[0].seconds == reading.seconds == 6.0
    assert not read(write_run(tmp_path / "in-process")).is_timed


def test_segments_without_missing_models_tell_failures_too(tmp_path: Path) -> None:
    segment = SegmentRow(7, 12, 4.0, 3, missing={3: "round 9: ValueError: no data"})
    reading = read(write_run(tmp_path / "run", more=[segment, changed(segment, first=13)]))
    assert problems([reading]) == ["Node 3 failed 2 times, in rounds 7 to 13: ValueError: no data"]
