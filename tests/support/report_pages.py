"""Sample runs for tests of the report, and a parser for its pages."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from html.parser import HTMLParser
from pathlib import Path
from typing import Any

from msgspec.structs import replace as changed

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.runs.rows import (
    EarlierRow,
    EndRow,
    EvaluationRow,
    EventRow,
    MissingModelRow,
    RoundRow,
    Row,
    SegmentRow,
)
from flwr_gossip.server_free.runs.verdict import Verdict
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.tools.report import page, read_all
from support.run_samples import sample_config, sample_rows, write_sample

HOSTILE = "<script>alert(1)</script>\"'&\x07\ud800$x_1$]]>"
"""A name that would run a script, end a tag or break the encoding if it were not escaped."""

_VOID = {"meta", "link", "br", "img", "hr", "input"}


@dataclass
class Element:
    """An HTML element with its own text and the elements inside it."""

    tag: str
    attributes: dict[str, str | None]
    inside: list[Element] = field(default_factory=list)
    text: str = ""

    def all(self, tag: str) -> list[Element]:
        """Return the elements of a tag at any depth, in order."""
        found = [self] if self.tag == tag else []
        return found + [inner for element in self.inside for inner in element.all(tag)]

    def words(self) -> str:
        """Return the text of this element and of all elements inside it."""
        return " ".join([self.text, *(element.words() for element in self.inside)]).strip()


class _Reader(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.open = [Element("document", {})]

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        element = Element(tag, dict(attrs))
        self.open[-1].inside.append(element)
        if tag not in _VOID:
            self.open.append(element)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.open[-1].inside.append(Element(tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop().tag == tag, f"</{tag}> closes another element"

    def handle_data(self, data: str) -> None:
        self.open[-1].text += data


def parsed(html: str) -> Element:
    """Parse a page into a tree, and check that every element is closed in the right order."""
    reader = _Reader()
    reader.feed(html)
    reader.close()
    assert [element.tag for element in reader.open] == ["document"]
    return reader.open[0]


def page_of(*runs: Path) -> Element:
    """Return the report of some runs as a tree."""
    return parsed(page(read_all(runs)))


def rows_of(table: Element) -> list[list[str]]:
    """Return the texts of a table's body."""
    return [[cell.words() for cell in row.inside] for row in table.all("tbody")[0].inside]


def write_fedavg(folder: Path, reached: float, rounds: int = 12) -> Path:
    """Write a run of FedAvg; its accuracy, every third round, rises to ``reached``."""
    config = replace(sample_config(rounds=rounds), strategy={"name": "FedAvg"}, plan_json="")
    rows: list[Row] = []
    for round in range(3, rounds + 1, 3):
        sent = 2 * config.model_bytes * config.num_slots * round
        segment = SegmentRow(round - 2, round, 2.0 * round, 8, bytes_through_server=sent)
        rows += [EvaluationRow(round, 2.0 * round, {"accuracy": reached * round / rounds}), segment]
    return write_sample(folder, config, rows)


def write_on_network(
    folder: Path,
    name: str,
    round_s: float = 10.0,
    values: Sequence[float] = (0.5, 0.7, 0.8, 0.9),
    every: int = 1,
    metric: str = "accuracy",
    config: RunConfig | None = None,
    **changes: Any,
) -> Path:
    """Write a run on a simulated network that sends 1 kB a round, and takes no real time."""
    network, rounds = Network.home(**{"server_bytes_per_s": 1e9} | changes), every * len(values)
    config = config or sample_config(rounds=rounds, active=None)
    plan = "" if name == "FedAvg" else config.plan_json
    strategy = {"name": name, "settings": {"min_available_nodes": None}}
    config = replace(config, strategy=strategy, plan_json=plan, network=described(network))
    states = DeviceStates(config.num_nodes)
    states.add(0, "training", 0, round_s * rounds)
    rows: list[Row] = []
    for round, value in zip(range(every, rounds + 1, every), values, strict=True):
        at: dict[str, Any] = {"seconds": 0.0, "simulated_seconds": round * round_s}
        rows.append(EvaluationRow(round, metrics={metric: value}, **at))
        sent = {"bytes_between_clients" if plan else "bytes_through_server": 1000 * round}
        rows.append(SegmentRow(round, round, live=8, **sent, **at))
    end = EndRow(rounds, status="finished", **at)
    return write_sample(folder, config, [*rows, states.row(round_s * rounds), end])


def write_hostile(folder: Path) -> Path:
    """Write a run in which every text contains ``HOSTILE``."""
    config = replace(
        sample_config(),
        nodes=tuple(f"{HOSTILE}{node}" for node in range(8)),
        strategy={"name": HOSTILE, "description": HOSTILE, "settings": {"codec": HOSTILE}},
        runtime=HOSTILE,
        started=HOSTILE,
        hyperparameters={HOSTILE: HOSTILE, "data": "/home/somebody/data.csv"},
    )

    def change(row: Row) -> Row:
        if isinstance(row, EvaluationRow):
            own = {n: {f"acc{HOSTILE}": m["accuracy"]} for n, m in row.nodes.items()}
            return changed(row, metrics={f"acc{HOSTILE}": row.metrics["accuracy"]}, nodes=own)
        if isinstance(row, SegmentRow):
            return changed(row, missing=dict.fromkeys(row.missing, HOSTILE))
        if isinstance(row, MissingModelRow):
            return MissingModelRow(replace(row.missing, kind=HOSTILE, reason=HOSTILE, used=HOSTILE))
        if isinstance(row, EndRow):
            return EndRow(row.round, row.seconds, "failed", HOSTILE)
        return row

    return write_sample(folder, config, map(change, sample_rows(config)))


def write_eventful(folder: Path, cause: str = "no connection") -> Path:
    """Write a resumed deployment of five sites, in which each kind of event happens once."""
    start = datetime.fromisoformat("2026-01-31T12:00:00+01:00").timestamp()

    def event(kind: Any, round: int, nodes: Any, began: float, ended: float = 0.0) -> EventRow:
        times = {"began": start + began, "ended": start + ended if ended else None}
        own = cause if kind in ("outage", "pause", "absence") else ""
        return EventRow(Event(kind=kind, round=round, nodes=tuple(nodes), cause=own, **times))

    def accuracy(round: int) -> dict[str, float]:
        mean = 0.9 - 0.7 * math.exp(-round / 25)
        return {"accuracy": mean, "accuracy-min": mean - 0.05, "accuracy-max": mean + 0.04}

    def seconds(round: int) -> float:
        return 10.0 * (round - 40) + 60 * (round >= 60)

    config = replace(
        sample_config(nodes=5, rounds=100, active=None),
        runtime="deployment",
        nodes=tuple(f"peer-name {name!r}" for name in ("Oslo", "Bern", "Graz", "Lyon", "Porto")),
        resumed_after=40,
        started="2026-01-31T12:13:20+01:00",
    )
    rows: list[Row] = [
        event("start", 1, (), 0),
        event("outage", 21, (), 200, 500),
        event("resume", 41, (), 700, 800),
        EarlierRow({round: accuracy(round) for round in range(5, 41, 5)}, {}, (), 800_000, 9000),
        event("join", 51, [4], 900),
        event("pause", 60, [0], 990, 1049),
        event("pause", 60, [1], 991, 1050),
        event("absence", 70, [2], 1165),
        event("return", 80, [2], 1250),
        event("removal", 91, [3], 1360),
    ]
    working = dict.fromkeys(range(5), 1.0)
    for last in range(45, 101, 5):
        rows += [RoundRow(t, seconds(t), {"loss": 1 / t}) for t in range(last - 4, last + 1)]
        rows.append(EvaluationRow(last, seconds(last), accuracy(last)))
        sent = {"bytes_between_clients": 20_000 * last, "node_seconds": working}
        rows.append(SegmentRow(last - 4, last, seconds(last), 5, **sent))
    rows += [  # node 1 gets nothing, but all nodes go on working
        MissingModelRow(MissingModel(round, node, node, 1, 1, "silent", cause, "own model"))
        for round in (84, 85, 86)
        for node in (0, 2, 3)
    ]
    verdict = Verdict(
        incomplete_rounds=13,
        num_rounds=100,
        missing_nodes=(2, 0, 3),
        shares=(0.24, 0.24, 0.19, 0.22, 0.11),
        intended_shares=(0.23, 0.23, 0.23, 0.205, 0.105),
        uneven_nodes=(2,),
    )
    return write_sample(folder, config, [*rows, EndRow(100, 665.0, "finished", verdict=verdict)])
