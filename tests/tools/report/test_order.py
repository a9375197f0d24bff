"""A report does not depend on the order of its folders, and prints only shares in percent."""

from itertools import permutations
from pathlib import Path

import pytest

from flwr_gossip.server_free.runs.rows import EvaluationRow, ServerEvaluationRow
from flwr_gossip.tools.report import page, read_all
from flwr_gossip.tools.report.charts import draw
from flwr_gossip.tools.report.run_data import common_metrics
from flwr_gossip.tools.report.verdicts import as_text
from support.report_pages import write_on_network
from support.run_samples import sample_config, write_sample


@pytest.mark.parametrize(
    "runs",
    [
        [("FedAvg", {}), ("Gossip", {}), ("Gossip", {})],  # equal times, and equal names
        [("Gossip", {"seed": 0}), ("Gossip", {"seed": 1}), ("Other", {"seed": 1})],
        [("FedAvg", {"metric": "f1"}), ("Gossip", {"metric": "auc"}), ("Other", {"latency_s": 1})],
    ],
)
@pytest.mark.slow
def test_all_orders_of_tied_runs_give_the_same_page(runs, tmp_path: Path, monkeypatch) -> None:
    def described(runs, *arguments):  # drawing takes a second for each page
        return [run.run.folder.name for run in runs], arguments[:3]

    monkeypatch.setitem(page.__globals__, "draw", described)
    monkeypatch.setitem(page.__globals__, "as_svg", lambda figure, salt: str(figure))
    folders = [
        write_on_network(tmp_path / str(number), name, **options)
        for number, (name, options) in enumerate(runs)
    ]
    assert len({page(read_all(order)) for order in permutations(folders)}) == 1


def test_the_global_model_decides_whichever_was_evaluated_first(tmp_path: Path) -> None:
    metrics = {"loss": 1.0, "val_acc": 0.5, "f1": 0.5}
    folders = [
        write_sample(
            tmp_path / str(round),
            sample_config(),
            [EvaluationRow(1, 1.0, metrics), ServerEvaluationRow(round, 1.0, metrics)],
        )
        for round in (0, 2)
    ]
    for order in [*permutations(folders), folders[1:]]:
        names = ["val_acc of the global model", "f1 of the global model", "val_acc"]
        assert common_metrics(read_all(order)) == names


def test_only_shares_are_percentages() -> None:
    for name in ("accuracy", "val_acc", "testAcc", "f1_macro", "AUC", "mIoU", "top5", "c-index"):
        assert as_text(name, 0.42) == as_text(f"{name} of the global model", 0.42) == "42.0 %"
    for name in ("lr", "learning-rate", "r2", "score", "dice_loss", "previous", "accumulation"):
        assert as_text(name, 0.42) == "0.42"


@pytest.mark.slow
@pytest.mark.parametrize(("metric", "is_share"), [("accuracy", True), ("lr", False)])
def test_only_shares_have_an_axis_in_percent(metric: str, is_share: bool, tmp_path: Path) -> None:
    runs = read_all([write_on_network(tmp_path / "run", "Gossip", metric=metric)])
    (axes,) = draw(runs, metric, "round", 8.0).axes
    assert any("%" in label.get_text() for label in axes.get_yticklabels()) == is_share
