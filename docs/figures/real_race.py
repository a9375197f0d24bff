"""Draw real-race.svg from the first table of benchmarks.md: python docs/figures/real_race.py."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
from matplotlib import rc_context
from matplotlib.figure import Figure

HERE = Path(__file__).parent
OURS, SERVER = "#2a78d6", "#9a9a9a"
ROWS = {
    "FedAvg, the original": ("FedAvg, the original", SERVER),
    "1. `serverless`": ("1. after convert", OURS),
    "2. with `update:int8`": ("2. with rounded updates", OURS),
    "3. Gossip with momentum and `bf16`": ("3. Gossip with momentum", OURS),
    "FedAvgM, sampling, tuned": ("tuned FedAvgM", SERVER),
    "the same with bf16": ("tuned FedAvgM with bf16", SERVER),
    "the original with 1 Gbit/s": ("FedAvg, server with 1 Gbit/s", SERVER),
}
"""The table's name of a method -> its label and its colour."""
COLUMNS = {"all links have 100 Mbit/s": 2, "heterogeneous links at the sites": 3}


def seconds(table: str, method: str, column: int) -> list[int]:
    """Return the median, the least and the most seconds of a method."""
    rows = [line.replace("**", "").strip("| ").split(" | ") for line in table.splitlines()]
    cell = next(row[column] for row in rows if row[0] == method)
    return [int(number.replace(",", "")) for number in re.findall(r"[\d,]+", cell)]


def main() -> None:
    """Write the figure."""
    table = (HERE.parent / "benchmarks.md").read_text()
    labels, colors = zip(*ROWS.values(), strict=True)
    figure = Figure(figsize=(8.6, 3.0), layout="constrained")
    axes = figure.subplots(1, 2, sharex=True, sharey=True)
    for axis, (title, column) in zip(axes, COLUMNS.items(), strict=True):
        median, least, most = np.transpose([seconds(table, method, column) for method in ROWS])
        bars = axis.barh(labels, median, xerr=[median - least, most - median], color=colors)
        axis.bar_label(bars, map(str, median), padding=4)
        axis.set(title=title, xlabel="simulated seconds to 75 % accuracy", xlim=(0, 1400))
        axis.spines[["top", "right"]].set_visible(False)
    axes[0].invert_yaxis()
    with rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(HERE / "real-race.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
