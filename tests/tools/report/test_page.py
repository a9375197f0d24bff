"""The page: names of runs, its size, and that no text of a run becomes markup."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.tools.report import page, read_all
from support.report_pages import HOSTILE, page_of, parsed, rows_of, write_fedavg, write_hostile
from support.run_samples import sample_config, write_sample, write_simulated


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    root = tmp_path_factory.mktemp("runs")
    return {
        "teleportation": write_sample(root / "teleportation"),
        "gossip": write_sample(root / "gossip", sample_config(active=None)),
        "simulated": write_simulated(root / "simulated"),
        "hostile": write_hostile(root / "hostile<b>"),
        "unfinished": write_sample(root / "unfinished", sample_config(rounds=2), ()),
        "fedavg": write_fedavg(root / "fedavg", 0.9),
    }


@pytest.mark.parametrize(
    "name", ["teleportation", "gossip", "simulated", "hostile", "unfinished", "fedavg"]
)
@pytest.mark.slow
def test_every_kind_of_run_has_a_page(samples: dict[str, Path], name: str) -> None:
    html = page(read_all([samples[name]]))
    document = parsed(html)
    charts = [e for e in document.all("div") if e.attributes.get("role") == "img"]
    assert all(e.attributes["aria-label"] for e in charts)
    assert all(len(e.all("svg")) == 2 for e in charts if e.attributes["class"] != "timeline")
    assert bool(charts) == (name != "unfinished")
    assert not re.search(r"\bnan\b", html)


@pytest.mark.slow
def test_the_page_needs_no_other_files(samples: dict[str, Path]) -> None:
    html = page(read_all(list(samples.values())))
    document = parsed(html)
    assert document.all("script") == document.all("img") == document.all("a") == []
    assert "url(http" not in html and "@import" not in html
    assert str(samples["gossip"].parent) not in html


@pytest.mark.slow
def test_texts_of_a_run_stay_texts(samples: dict[str, Path]) -> None:
    html = page(read_all([samples["hostile"], samples["gossip"]]))
    html.encode()
    document = parsed(html)
    assert document.all("script") == []
    assert HOSTILE.split("\x07")[0] in document.words()
    assert "data.csv" in html and "somebody" not in html
    assert not re.search("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff]", html)


def test_runs_are_named_by_what_differs(tmp_path: Path) -> None:
    config = sample_config()
    runs = [
        write_sample(tmp_path / str(rate), replace(config, hyperparameters={"lr": rate, "seed": 1}))
        for rate in (0.1, 0.6)
    ]
    assert [reading.name for reading in read_all(runs)] == ["lr=0.1", "lr=0.6"]
    runs += [write_sample(tmp_path / name, sample_config(active=None)) for name in ("a", "b")]
    assert [reading.name for reading in read_all(runs)] == [
        "Teleportation (lr=0.1)",
        "Teleportation (lr=0.6)",
        "Gossip (run=3)",
        "Gossip (run=4)",
    ]


def test_options_that_the_first_run_lacks_name_the_others(tmp_path: Path) -> None:
    settings = [{"overlap": a, "codec": b} for a in (False, True) for b in ("none", "bf16")]
    strategies = [{"name": "FedAvg"}, *({"name": "Serverless", "settings": s} for s in settings)]
    runs = [
        write_sample(tmp_path / str(number), replace(sample_config(), strategy=strategy))
        for number, strategy in enumerate(strategies)
    ]
    names = [f"Serverless (overlap={one['overlap']}, codec={one['codec']})" for one in settings]
    assert [reading.name for reading in read_all(runs)] == ["FedAvg", *names]


def test_one_node_and_one_round_are_singular(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run", sample_config(nodes=1, rounds=1, active=None), ())
    assert page_of(run).all("p")[0].words() == "Gossip, ring, 1 node, 1 round"


def test_fedavg_has_no_topology(tmp_path: Path) -> None:
    """The run config of an app with several strategies may have one."""
    config = replace(sample_config(), hyperparameters={"topology": "ring"}, plan_json="")
    run = write_sample(tmp_path / "fedavg", replace(config, strategy={"name": "FedAvg"}), ())
    (about, *_) = page_of(run).all("p")
    assert about.words().startswith("FedAvg, 8 nodes")


@pytest.mark.usefixtures("no_charts")
def test_settings_that_differ_come_first(samples: dict[str, Path]) -> None:
    tables = page_of(samples["teleportation"], samples["gossip"]).all("table")
    settings = next(rows_of(table) for table in tables if "strategy" in table.words())
    assert [row[0] for row in settings][:3] == ["strategy", "topology", "active nodes"]
    assert settings[0] == ["strategy", "Gossip", "Teleportation"]


def test_a_run_that_is_named_twice_is_an_error(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run")
    with pytest.raises(RunError, match="is named twice"):
        read_all([run, tmp_path / "run" / ".." / "run"])


@pytest.mark.slow
def test_a_large_run_makes_a_small_page(tmp_path: Path) -> None:
    config = sample_config(nodes=10_000, rounds=12, active=50)
    readings = read_all([write_sample(tmp_path / "run", config)])
    html = page(readings)
    assert len(html) < 200_000
    assert "These are the worst and the best of 10,000 nodes." in html
