"""Summarizes the results of a run for the comparison."""

from __future__ import annotations

from typing import Any

from flwr.serverapp.strategy import Result

from quickstart.counting import CountingGrid


def summarize(
    strategy: str, num_rounds: int, active: int, result: Result, grid: CountingGrid
) -> dict[str, Any]:
    """Return the accuracies (0 to 1) at the last evaluation, and the traffic in bytes.

    ``accuracy-mean`` and ``accuracy-worst`` are measured on the common test set, and
    ``own-accuracy-mean`` on each node's own test data. FedAvg has no traffic between clients.
    """
    if not result.evaluate_metrics_clientapp:
        raise RuntimeError(f"{strategy}: no node has evaluated its model; see the log above")
    metrics = result.evaluate_metrics_clientapp[max(result.evaluate_metrics_clientapp)]
    traffic = getattr(result, "traffic", None)
    through_server = grid.bytes_to_nodes + grid.bytes_from_nodes
    if traffic and getattr(result, "simulated_seconds", None) is None:
        # On real machines, most messages go straight to the peers, and so past the grid.
        through_server = max(through_server, traffic.bytes_through_server)
    return {
        "strategy": strategy,
        "rounds": num_rounds,
        "local-updates": num_rounds * active,
        "loss": metrics["loss"],
        "accuracy-mean": metrics["accuracy"],
        "accuracy-worst": metrics["accuracy-min"],
        "own-accuracy-mean": metrics["local-accuracy"],
        "bytes-through-server": through_server,
        "bytes-between-clients": traffic.bytes_between_clients if traffic else 0,
    }


def headline(summary: dict[str, Any]) -> str:
    """Return the summary in one line."""
    return (
        f"{summary['strategy']}: accuracy on the common test set {summary['accuracy-mean']:.3f}, "
        f"through the server {summary['bytes-through-server'] / 1e6:.2f} MB, "
        f"between clients {summary['bytes-between-clients'] / 1e6:.2f} MB"
    )
