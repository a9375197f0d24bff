"""Results of other programs, as a JSONL file in a report."""

import json
import math

import pytest

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.tools.cli.run_commands import make_report
from flwr_gossip.tools.report import read_all

ROWS = [
    {"kind": "config", "strategy": "FedProx", "num_nodes": 8, "num_slots": 4, "model_bytes": 100},
    {"kind": "evaluation", "round": 1, "seconds": 2, "metrics": {"loss": 3.0, "f1": math.nan}},
    {"kind": "evaluation", "round": 3, "seconds": 6.0, "metrics": {"loss": 1.5, "loss-max": 2.0}},
]
TEXT = "".join(f"{json.dumps(row)}\n" for row in ROWS)


@pytest.mark.parametrize("text", [TEXT, TEXT.strip(), "\ufeff\n" + TEXT.replace("\n", "\r\n\r\n")])
def test_all_evaluations_are_read_with_their_costs(text, tmp_path):
    file = tmp_path / "fedavg.jsonl"
    file.write_bytes(text.encode())
    (reading,) = read_all([file])
    found = [(e.round, e.updates, e.bytes, e.metrics["loss"].mean) for e in reading.evaluations]
    assert (reading.name, found) == ("FedProx", [(1, 4, 800, 3.0), (3, 12, 2400, 1.5)])


def test_a_misspelt_kind_is_not_skipped_in_silence(tmp_path, caplog):
    (tmp_path / "a.jsonl").write_text(TEXT.replace("evaluation", "Evaluation", 1))
    read_all([tmp_path / "a.jsonl"])
    assert 'skipped line 2, whose "kind" is unknown' in caplog.text


@pytest.mark.slow
def test_the_description_may_be_left_out(tmp_path):
    files = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    files[0].write_text(TEXT)
    files[1].write_text(TEXT.partition("\n")[2])
    make_report(files, tmp_path / "page.html", None)
    page = (tmp_path / "page.html").read_text()
    assert "FedAvg" in page and "FedProx" in page


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("", "has no metrics"),
        (TEXT.replace("8", "-8"), "num_nodes"),
        (TEXT + "\n{", "line 5 is '{', which is not a row"),
        ('{"kind": "config", "format": 99}', "newer release"),
    ],
)
def test_mistakes_are_named(text, says, tmp_path):
    (tmp_path / "a.jsonl").write_text(text)
    with pytest.raises(RunError, match=says):
        read_all([tmp_path / "a.jsonl"])
