"""The ServerApp: runs the cases that a test has written to a file, and saves their results."""

from __future__ import annotations

import json
import logging
import os
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.strategies import (
    Gossip,
    GossipResult,
    SearchResult,
    Teleportation,
    TeleportationSearch,
)
from gossip_cases.task import PROBE, initial, to_vector

app = ServerApp()

STRATEGIES: dict[str, type[Strategy]] = {
    "fedavg": FedAvg,
    "gossip": Gossip,
    "search": TeleportationSearch,
    "teleportation": Teleportation,
}

Seen = list[dict[str, Any]]


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Run all cases. An error in a case is saved, and ends the run only if the case is ``last``."""
    for handler in logging.getLogger("flwr").handlers:
        handler.setLevel(logging.DEBUG)  # for the lines [ROUND 3/9], at which tests kill something
    print(f"ServerApp process {os.getpid()}", flush=True)
    folder = Path(str(context.run_config["folder"]))
    for case in json.loads((folder / "cases.json").read_text()):
        print(f"case {case['name']} begins", flush=True)
        file = folder / f"{case['name']}.json"
        try:
            file.write_text(json.dumps(play(case, SomeNodes(grid, case["hidden"]), folder)))
        except GossipError as error:
            file.write_text(json.dumps({"error": f"{type(error).__name__}: {error}"}))
            if case["last"]:
                raise


class SomeNodes:
    """A Flower ``Grid`` that hides some of the nodes, so that cases can share a deployment."""

    def __init__(self, grid: Grid, hidden: list[int]) -> None:
        self._grid, self._hidden = grid, set(hidden)

    def get_node_ids(self) -> list[int]:
        """Return the ids of the connected nodes that are not hidden."""
        return [node for node in self._grid.get_node_ids() if node not in self._hidden]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)


def play(case: dict[str, Any], grid: Any, folder: Path) -> dict[str, Any]:
    """Run one case. Its models go into an npz file, and everything else is returned."""
    trained: Seen = []
    evaluated: Seen = []
    models: dict[str, np.ndarray] = {}
    num_failed = 0

    def look(round: int, arrays: ArrayRecord) -> MetricRecord:
        models[f"server-{round}"] = to_vector(arrays)
        return MetricRecord({"first": float(models[f"server-{round}"][0])})

    def should_stop(round: int, result: Result) -> bool:
        nonlocal num_failed
        failed, nodes = case["until"]
        assert isinstance(result, GossipResult)
        trained = result.train_metrics_clientapp[round]["nodes"]
        # A node that has failed in this segment may have reported its last round before.
        earlier, num_failed = num_failed, len(result.failures)
        return earlier >= failed and trained >= nodes

    searching = case["strategy"] == "search"  # its nodes may do a round more than once
    kept = {} if case["strategy"] == "fedavg" else {"folder": str(folder / f"{case['name']}-run")}
    strategy = STRATEGIES[case["strategy"]](
        **kept,
        **case["options"],
        train_metrics_aggr_fn=lambda records, key: remember([] if searching else trained, records),
        evaluate_metrics_aggr_fn=lambda records, key: remember(
            [] if searching else evaluated, records
        ),
    )
    plain = list(grid.push_messages([plain_message(*case["plain"])])) if case["plain"] else []
    began = time.monotonic()
    result = strategy.start(
        grid,
        initial(case["size"]),
        case["rounds"],
        timeout=case["timeout"],
        train_config=ConfigRecord(case["config"]),
        evaluate_fn=look if case["serve"] else None,
        **({"should_stop": should_stop} if case["until"] else {}),
    )
    models["arrays"] = to_vector(result.arrays)
    while plain and "plain" not in models:  # the test ends a run that takes too long
        for reply in grid.pull_messages(plain):
            models["plain"] = to_vector(reply.content["arrays"])
        time.sleep(0.1)
    np.savez(folder / f"{case['name']}.npz", **models)
    outcome = {"trained": trained, "evaluated": evaluated, "seconds": time.monotonic() - began}
    if isinstance(result, GossipResult):
        outcome |= {
            "missing_models": [asdict(one) for one in result.missing_models],
            "failures": result.failures,
            "served": result.served_slots,
            "distances": result.consensus_distance,
            "traffic": asdict(result.traffic),
            "plan": result.plan.to_json() if result.plan else "",
        }
    if isinstance(result, SearchResult):
        outcome["values"] = {trial.num_active: trial.value for trial in result.trials}
        outcome["num_active"] = result.num_active
    return outcome


def plain_message(node_id: int, size: int) -> Message:
    """Return a train message like FedAvg's, which the SuperLink carries both ways."""
    content = RecordDict({"arrays": initial(size), "config": ConfigRecord({"server-round": 1})})
    return Message(content, node_id, "train")


def remember(seen: Seen, records: list[RecordDict]) -> MetricRecord:
    """Save the probe of each node and round, and return the mean of their first elements."""
    first = []
    for record in records:
        (metrics,) = record.metric_records.values()
        z = [metrics[f"z{place:02}"] for place in range(PROBE)]
        seen.append({"node": metrics["node"], "round": metrics["round"], "z": z})
        first.append(z[0])
    return MetricRecord({"nodes": len(records), "first": float(np.mean(first))})
