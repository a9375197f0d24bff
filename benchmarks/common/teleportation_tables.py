"""The tables of ``reproduce_teleportation.py``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from rich.table import Table

from common import lenet, quadratics
from common.clocks import Point, Run, Task, bytes_to, seconds_to

__all__ = ["clocks_table", "networks_table", "quadratics_table", "spread", "targets_table"]

Curves = Sequence[Sequence[Point]]
LEFT = {"method", "topology", "scenario"}


def quadratics_table(
    setting: quadratics.Setting, runs: Mapping[quadratics.Row, Sequence[quadratics.Run]], seeds: int
) -> Table:
    """Return the computed and the simulated rounds."""
    table = Table(
        title=f"Rounds to a mean squared error of {quadratics.TARGET}, "
        f"sigma^2 = {setting.sigma2:g}, zeta^2 = {setting.zeta2:g}, {seeds} seeds",
        caption="computed: until the expected error is below the target; simulated: the median "
        "run; missed: runs that need more than twice the computed rounds; error: at the computed "
        "round, in units of the target, with its 95 % confidence interval",
    )
    for name in ("method", "topology", "n", "k", "lr", "computed", "simulated", "missed", "error"):
        table.add_column(name, justify="left" if name in {"method", "topology"} else "right")
    for row, found in runs.items():
        cells = ["", f"> {quadratics.MOST:,}", "", "", ""]
        if row.reached:
            rounds = [run.rounds for run in found]
            median = np.median(rounds)
            error = quadratics.interval([run.error / quadratics.TARGET for run in found])
            cells = [
                f"{row.learning_rate:.4f}",
                str(row.exact),
                f"{median:.0f}" if np.isfinite(median) else "-",
                str(np.isinf(rounds).sum()),
                f"{error[0]:.2f} ± {error[1]:.2f}",
            ]
        known = (row.method, row.topology, str(row.num_nodes), str(row.num_active))
        table.add_row(*known, *cells)
    return table


def networks_table(results: lenet.Results) -> Table:
    """Return the test accuracies at equal rounds, and at equal local updates."""
    table = Table(
        title=f"LeNet on Fashion-MNIST: test accuracy in %, {len(results[0][1])} seeds",
        caption="mean ± standard deviation over the seeds, in which a diverged run counts as 0",
    )
    accuracies = ("mean of the nodes", "worst node", "averaged model")
    for name in ("alpha", "method", "lr", "rounds", "updates", *accuracies):
        table.add_column(name, justify="left" if name in LEFT else "right", no_wrap=True)
    equal_rounds = min(run.num_rounds for run, _ in results)
    for run, seeds in results:
        for round in sorted({equal_rounds, run.num_rounds}):
            known = (f"{run.alpha:g}", run.method, f"{run.learning_rate:g}", f"{round:,}")
            columns = zip(*(_accuracies(curves, round) for curves in seeds), strict=True)
            table.add_row(*known, f"{round * run.num_active:,}", *map(spread, columns))
    return table


def _accuracies(curves: lenet.Curves, round: int) -> tuple[float, float, float]:
    if not curves.rounds:
        return 0.0, 0.0, 0.0
    place = curves.rounds.index(round)
    return curves.mean[place], curves.worst[place], curves.averaged[place]


def clocks_table(results: Sequence[tuple[Run, Curves]], task: Task) -> Table:
    """Return the results of each tuned method at the end of the simulated time."""
    table = Table(
        title=f"{task.data}, {task.num_nodes} nodes: test accuracy in % at the end of the budget, "
        f"{len(results[0][1])} seeds",
        caption="mean ± standard deviation over the seeds; sent: by all nodes together",
    )
    names = ("scenario", "topology", "method", "k", "lr", "rounds", "served", "worst", "sent")
    for name in names:
        table.add_column(name, justify="left" if name in LEFT else "right", no_wrap=True)
    previous = None
    for run, curves in results:
        last = [curve[-1] for curve in curves if curve]
        cells = ["diverged", "", "", ""]
        if len(last) == len(curves):
            cells = [
                f"{np.mean([point.rounds for point in last]):.0f}",
                spread([point.served for point in last]),
                spread([point.worst for point in last]),
                megabytes(float(np.mean([point.bytes for point in last]))),
            ]
        known = ("" if run.scenario == previous else run.scenario.name, run.topology, run.method)
        previous = run.scenario
        tuned = (str(run.num_active or task.num_nodes), f"{run.learning_rate:g}")
        table.add_row(*known, *tuned, *cells)
    return table


def targets_table(results: Sequence[tuple[Run, Curves]], target: float) -> Table:
    """Return the simulated seconds and bytes until the worst node reaches the target."""
    table = Table(
        title=f"Until the worst node has {100 * target:g} % test accuracy",
        caption="mean over the seeds; the topology is that of Teleportation; "
        "a ratio above 1: Teleportation needs less; "
        "-: some seed does not within the budget",
    )
    names = ("scenario", "topology", "D-SGD", "Teleportation", "ratio")
    for name in (*names, "D-SGD sent", "Teleportation sent", "ratio"):
        table.add_column(name, justify="left" if name in LEFT else "right")
    gossip = {run.scenario: curves for run, curves in results if not run.num_active}
    for run, own in results:
        if not run.num_active:
            continue
        scenario, topology, curves = run.scenario, run.topology, [gossip[run.scenario], own]
        seconds = [_mean([seconds_to(target, curve) for curve in some]) for some in curves]
        sent = [_mean([bytes_to(target, curve) for curve in some]) for some in curves]
        most_sent = _mean([curve[-1].bytes for curve in curves[0] if curve])
        table.add_row(
            scenario.name,
            topology,
            *(f"{value:.0f} s" if np.isfinite(value) else "-" for value in seconds),
            _ratio(*seconds, scenario.budget_s),
            *(megabytes(value) if np.isfinite(value) else "-" for value in sent),
            _ratio(*sent, most_sent),
        )
    return table


def spread(values: Sequence[float]) -> str:
    """Return the mean and the standard deviation in per cent."""
    return f"{100 * np.mean(values):.1f} ± {100 * np.std(values):.1f}"


def megabytes(count: float) -> str:
    """Return bytes in MB, 1e6 bytes."""
    return f"{count / 1e6:.0f} MB"


def _mean(values: Sequence[float]) -> float:
    return float(np.mean(values)) if values else float("inf")


def _ratio(gossip: float, teleportation: float, most: float) -> str:
    """Return how many times as much D-SGD needs; a lower bound if only D-SGD misses the target."""
    if not np.isfinite(teleportation) or not teleportation:
        return "-"
    if np.isfinite(gossip):
        return f"{gossip / teleportation:.2f}"
    return f"> {most / teleportation:.1f}"
