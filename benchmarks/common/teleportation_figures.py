"""The figures of ``reproduce_teleportation.py``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from common import clocks, lenet, quadratics
from common.clocks import Point, Run

__all__ = ["draw_clocks", "draw_networks", "draw_quadratics"]


def draw_quadratics(
    tables: Mapping[quadratics.Setting, Mapping[quadratics.Row, Sequence[quadratics.Run]]],
    file: Path,
) -> None:
    """Draw the rounds over the number of nodes, all of them active; a panel for each setting."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(4.4 * len(tables), 4.6), layout="constrained")
    axes = figure.subplots(1, len(tables), squeeze=False, sharey=True)[0]
    for axis, (setting, runs) in zip(axes, tables.items(), strict=True):
        lines: dict[str, list[quadratics.Row]] = {}
        for row in runs:
            if row.reached and row.num_active == row.num_nodes:
                lines.setdefault(f"{row.method}, {row.topology}", []).append(row)
        for place, (label, own) in enumerate(lines.items()):
            sizes = [row.num_nodes for row in own]
            medians = [np.median([run.rounds for run in runs[row]]) for row in own]
            axis.plot(sizes, [row.exact for row in own], color=f"C{place}", label=label)
            axis.plot(sizes, medians, "o", color=f"C{place}", ms=4)
        axis.set(xscale="log", yscale="log", xlabel="nodes n")
        axis.set_title(f"sigma² = {setting.sigma2:g}, zeta² = {setting.zeta2:g}")
        axis.grid(alpha=0.3)
    axes[0].set_ylabel(f"rounds to a mean squared error of {quadratics.TARGET}")
    axes[0].legend(fontsize=8, title="lines: computed; dots: simulated median", title_fontsize=8)
    figure.savefig(file, dpi=110)


def draw_networks(results: lenet.Results, file: Path) -> None:
    """Draw the nodes' mean accuracy over rounds and over updates, with a row for each split."""
    from matplotlib.figure import Figure

    alphas = list(dict.fromkeys(run.alpha for run, _ in results))
    equal_rounds = min(run.num_rounds for run, _ in results)
    figure = Figure(figsize=(9, 3.1 * len(alphas) + 0.6), layout="constrained")
    rows = figure.subplots(len(alphas), 2, squeeze=False, sharey=True)
    for alpha, (by_rounds, by_updates) in zip(alphas, rows, strict=True):
        for place, (run, seeds) in enumerate(one for one in results if one[0].alpha == alpha):
            if not all(curves.rounds for curves in seeds):  # the table names it
                continue
            rounds, means = np.array(seeds[0].rounds), 100 * np.array([one.mean for one in seeds])
            panels = [
                (by_rounds, rounds, (rounds > 0) & (rounds <= equal_rounds)),
                (by_updates, rounds * run.num_active, rounds > 0),
            ]
            for axis, x, shown in panels:
                y, color = means[:, shown], f"C{place}"
                axis.plot(x[shown], y.mean(axis=0), ".-", color=color, label=run.method)
                axis.fill_between(x[shown], y.min(0), y.max(0), color=color, alpha=0.2, lw=0)
        title = f"{'non-IID' if alpha < 1 else 'nearly IID'} (alpha {alpha:g})"
        by_rounds.set(title=title, xlabel="rounds", ylabel="mean accuracy of the nodes in %")
        by_updates.set(title=title, xlabel="local updates of all nodes")
    for axis in rows.ravel():
        axis.grid(alpha=0.3)
    figure.legend(*rows[-1, 0].get_legend_handles_labels(), loc="outside lower center", ncols=3)
    figure.savefig(file, dpi=110)


def draw_clocks(results: Sequence[tuple[Run, Sequence[Sequence[Point]]]], file: Path) -> None:
    """Draw the accuracy over simulated time, and over bytes, with a panel for each scenario."""
    file = file.with_suffix("")
    _panels(results, lambda point: point.seconds, "simulated seconds", file.with_suffix(".png"))
    by_bytes = file.with_name(f"{file.name}-bytes.png")
    _panels(results, lambda point: point.bytes / 1e6, "MB sent by all nodes", by_bytes, log=True)


def _panels(
    results: Sequence[tuple[Run, Sequence[Sequence[Point]]]],
    x_of: Callable[[Point], float],
    label: str,
    file: Path,
    log: bool = False,
) -> None:
    from matplotlib.figure import Figure
    from matplotlib.lines import Line2D

    scenarios = list(dict.fromkeys(run.scenario for run, _ in results))
    columns = min(3, len(scenarios))
    rows = -(-len(scenarios) // columns)
    figure = Figure(figsize=(4.6 * columns, 3.6 * rows + 0.6), layout="constrained")
    axes = figure.subplots(rows, columns, squeeze=False, sharey=True)
    handles: dict[str, Line2D] = {}
    for axis, scenario in zip(axes.ravel(), scenarios, strict=False):
        for run, curves in results:
            if run.scenario != scenario or not all(curves):
                continue
            most = min(len(curve) for curve in curves)
            x = np.mean([[x_of(point) for point in curve[:most]] for curve in curves], axis=0)
            worst = np.array([[point.worst for point in curve[:most]] for curve in curves])
            served = np.mean([[point.served for point in curve[:most]] for curve in curves], axis=0)
            colour = "C0" if run.num_active else "C1"
            line = "-" if run.topology == clocks.TOPOLOGIES[0] else "--"
            name = f"{run.method}, {run.topology}: worst node"
            (handles[name],) = axis.plot(x, 100 * worst.mean(axis=0), line, color=colour)
            axis.fill_between(
                x, 100 * worst.min(axis=0), 100 * worst.max(axis=0), color=colour, alpha=0.12, lw=0
            )
            axis.plot(x, 100 * served, line, color=colour, lw=0.7, alpha=0.6)
        axis.set_title(f"data {scenario.name}")
        axis.set_xscale("log" if log else "linear")
        axis.grid(alpha=0.3)
    for axis in axes[-1]:
        axis.set_xlabel(label)
    for axis in axes[:, 0]:
        axis.set_ylabel("test accuracy in %")
    handles["thin: served model (mean of all)"] = Line2D([], [], color="grey", lw=0.7)
    figure.legend(handles.values(), handles.keys(), loc="outside lower center", ncols=3, fontsize=8)
    figure.savefig(file, dpi=110)
