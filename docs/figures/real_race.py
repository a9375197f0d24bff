"""Draw real-race.svg from the first table of benchmarks.md: python docs/figures/real_race.py."""

from __future__ import annotations

from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure

HERE = Path(__file__).parent
OURS, SERVER = "#2a78d6", "#9a9a9a"
ROWS = {
    "FedAvg, the original": ("FedAvg, the original", SERVER),
    "FedAvgM, sampling and compressing": ("tuned FedAvgM, compressing", SERVER),
    "1. `serverless`": ("1. serverless, masked", OURS),
    "2. with `update:int8`": ("2. with int8 updates, masked", OURS),
}
"""The table's name of a method -> its label and its colour."""


def seconds(page: str, method: str) -> int:
    """Return the last cell in the first row of a method."""
    rows = [line.replace("**", "").strip("| ").split(" | ") for line in page.splitlines()]
    return int(next(row[-1] for row in rows if row[0] == method))


def main() -> None:
    """Write the figure."""
    page = (HERE.parent / "benchmarks.md").read_text()
    labels, colors = zip(*ROWS.values(), strict=True)
    figure = Figure(figsize=(6.6, 2.3), layout="constrained")
    axis = figure.subplots()
    bars = axis.barh(labels, [seconds(page, method) for method in ROWS], color=colors)
    axis.bar_label(bars, padding=4)
    axis.set(xlabel="seconds to 75 % accuracy, on real sockets")
    axis.spines[["top", "right"]].set_visible(False)
    axis.invert_yaxis()
    with rc_context({"svg.hashsalt": "", "svg.fonttype": "none"}):
        figure.savefig(HERE / "real-race.svg", metadata={"Date": None})


if __name__ == "__main__":
    main()
