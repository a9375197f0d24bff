"""A run arrives when somebody holds its model: about when it would end, if it stopped there."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.tools.report import RunData, read_all
from flwr_gossip.tools.report.race import race_of

NETWORK = Network(
    compute_s=0.1, upload_bytes_per_s=1e5, download_bytes_per_s=1e6, server_bytes_per_s=1e8
)
SIZE = 25_000


def accuracy(arrays: Any) -> MetricRecord:
    return MetricRecord({"accuracy": float(arrays.to_numpy_ndarrays()[0][0]), "num-examples": 1})


def run(
    make: Callable[..., Any],
    folder: Path,
    rounds: int,
    at_server: bool = False,
    network: Network = NETWORK,
) -> tuple[float, RunData]:
    """Return the simulated time of a whole run on six nodes, and that run."""
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def train(message: Message, context: Context) -> Message:
        (w,) = message.content["arrays"].to_numpy_ndarrays()
        records = {
            "arrays": ArrayRecord([(w + 1) / 2]),
            "metrics": MetricRecord({"num-examples": 1}),
        }
        return Message(RecordDict(records), reply_to=message)

    @client.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        metrics = accuracy(message.content["arrays"])
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    with InProcessGrid(client, num_nodes=6, network=network) as grid:
        result = make(folder=folder).start(
            grid,
            ArrayRecord([np.zeros(SIZE, np.float32)]),
            num_rounds=rounds,
            evaluate_fn=(lambda _, arrays: accuracy(arrays)) if at_server else None,
        )
    return result.simulated_seconds, read_all([folder])[0]


def ring(**options: Any) -> Gossip:
    return Gossip("ring", evaluate_every=1, **options)


def teleportation(**options: Any) -> Teleportation:
    return Teleportation(3, "ring", evaluate_every=1, **options)


def planned(**options: Any) -> Any:
    return serverless(FedAvg(), **options)


def ordered(**options: Any) -> Any:
    return serverless(FedAvg(fraction_train=0.5), **options)


@pytest.mark.slow
@pytest.mark.parametrize("at_server", [True, False])
@pytest.mark.parametrize("make", [ring, teleportation, planned, ordered])
def test_the_arrival_is_the_end_of_a_run_that_stops_there(
    tmp_path: Path, make: Callable[..., Any], at_server: bool
) -> None:
    short_s, _ = run(make, tmp_path / "short", 1, at_server)
    whole_s, reading = run(make, tmp_path / "whole", 2, at_server)
    first, last = reading.evaluations[-2:]
    # Nodes that average exactly hold the model before one of them has uploaded it.
    upload_s = 4 * SIZE / 1e5 if make in (planned, ordered) and not at_server else 0
    # Within a run, Teleportation's models go to other nodes than at its end.
    tolerance = 0.1 if make is teleportation and not at_server else 0.02
    assert first.seconds == pytest.approx(short_s - upload_s, rel=tolerance)
    assert whole_s - upload_s - 0.01 <= last.seconds <= whole_s + 1e-9
    if at_server:
        assert reading.run.server_evaluations[-1].simulated_seconds == whole_s


def test_an_older_folder_lacks_the_way_of_the_last_mean(tmp_path: Path) -> None:
    whole_s, reading = run(ring, tmp_path / "run", 1, at_server=True)
    round_s = reading.run.rounds[-1].simulated_seconds
    assert round_s and round_s < whole_s
    path = tmp_path / "run" / "metrics.jsonl"
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    for row in rows:
        if row["kind"] == "server-evaluation" and row["round"]:
            row["simulated_seconds"] = round_s
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    assert read_all([path.parent])[0].evaluations[-1].seconds == pytest.approx(whole_s)


@pytest.mark.slow
def test_the_race_says_whose_models_were_evaluated(tmp_path: Path) -> None:
    _, reading = run(ring, tmp_path / "run", 2)
    early, late = race_of([reading], "0.5"), race_of([reading], "0.75")
    assert early and late
    assert "The accuracy of Gossip is that of the nodes' own models." in early.remarks
    assert early.remarks[1].endswith("to collect the global model.")
    assert late.remarks == early.remarks[:2]


@pytest.mark.slow
@pytest.mark.usefixtures("only_rounds")  # as earlier releases did
def test_a_mean_that_was_collected_for_free_gets_a_warning(tmp_path: Path) -> None:
    _, reading = run(ring, tmp_path / "run", 1, True, Network(upload_bytes_per_s=1e5))
    found = race_of([reading])
    assert found and "server_bytes_per_s" in found.warnings[0]


@pytest.mark.slow
def test_a_device_that_trains_alone_is_named(tmp_path: Path) -> None:
    trace = OnlineTrace({node: [(600.0 * bool(node), np.inf)] for node in range(6)})
    network = Network(server_bytes_per_s=1e8, availability=trace)
    _, reading = run(ring, tmp_path / "run", 2, network=network)
    assert str(reading.verdict) == "Node 0 has trained the final model alone."
    assert reading.verdict.outage_note.endswith("Nodes 1 to 5 never trained.")
    found = race_of([reading])
    assert found and found.warnings[0] == "In Gossip, a device trained alone."


@pytest.mark.slow
@pytest.mark.parametrize(
    ("online", "text"),
    [
        (2, "Only 2 of the nodes have trained the final model."),
        (3, ""),
    ],
)
def test_the_verdict_says_if_most_devices_never_came(
    tmp_path: Path, online: int, text: str
) -> None:
    trace = OnlineTrace({node: [(600.0 * (node >= online), np.inf)] for node in range(6)})
    network = Network(server_bytes_per_s=1e8, availability=trace)
    verdict = run(ring, tmp_path / "run", 2, network=network)[1].verdict
    assert str(verdict) == text
    assert verdict.outage_note.endswith(f"Nodes {online} to 5 never trained.")
