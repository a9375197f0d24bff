"""The report of a search names its winner, and draws the winner's curve."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip import Teleportation, gossip_mod
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.verdicts import notes
from support.apps import play
from support.report_pages import page_of, rows_of

NODES = 4
"""The candidates 1 and 2 train in the first pass, and 4 in the second."""


def search(folder: Path, best: int, **options) -> list[Path]:
    """Return the folders of a search in which the mean of ``best`` nodes' models has no loss."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        model = np.eye(NODES)[context.node_config["partition-id"]]
        loss = 1 / message.content["config"]["server-round"]
        metrics = MetricRecord({"loss": loss, "num-examples": 1})
        content = {"arrays": ArrayRecord([model]), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    def evaluate_fn(round, arrays):
        count = int(np.count_nonzero(arrays.to_numpy_ndarrays()[0]))
        return MetricRecord({"loss": float(abs(count - best))})

    strategy = Teleportation("auto", folder=folder / "run", **options)
    play(strategy, app, NODES, 3, ArrayRecord([np.zeros(NODES)]), evaluate_fn=evaluate_fn)
    return sorted(folder.iterdir())


@pytest.mark.parametrize("best", [2, 4])
def test_any_folders_of_a_search_give_its_winner(best: int, tmp_path: Path) -> None:
    first, second = search(tmp_path, best, evaluate_every=1)
    for folders in ([first, second], [second, first], [first], [second]):
        (reading,) = read_all(folders)
        assert reading.settings["active nodes"] == str(best)
        assert reading.settings["topology"] == "one-peer-exponential"
        curve = [e.metrics["loss of the global model"].mean for e in reading.evaluations]
        assert curve == [0, 0, 0]
        (note,) = notes([reading])
        assert f"chose {best} active nodes, for the lowest loss of the global model" in note


def test_a_losing_pass_says_where_the_winner_was(tmp_path: Path) -> None:
    first, second = search(tmp_path, 2)
    shutil.rmtree(first)
    assert notes(read_all([second])) == [
        "This pass of a search shows 4 active nodes. The winner is in the folder run."
    ]


def test_a_search_without_a_recorded_winner_shows_its_candidates(tmp_path: Path) -> None:
    folders = search(tmp_path, 2)
    for path in (folder / "config.json" for folder in folders):
        config = json.loads(path.read_text())
        del config["search"]
        path.write_text(json.dumps(config))
    assert [one.name for one in read_all(folders)] == ["active nodes=1 or 2", "active nodes=4"]


@pytest.mark.slow
def test_the_page_lists_the_candidates_and_opens_with_a_curve(tmp_path: Path) -> None:
    tree = page_of(*search(tmp_path, 2))
    assert "The search chose 2 active nodes" in tree.words()
    assert "side-by-side" not in tree.words()
    (table,) = (one for one in tree.all("details") if "Candidates of the search" in one.words())
    assert rows_of(table) == [["1", "1"], ["2", "0"], ["4", "2"]]
    checked = [one for one in tree.all("label") if "checked" in one.inside[0].attributes]
    assert checked[0].words() == "loss in training"
