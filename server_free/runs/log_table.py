"""The table of per-round metrics in a run's log, and the formatting of metric values.

Decentralized runs and runs with a server share this table. To fit into 80 columns, it shows only a
few metrics, which it picks by their names.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from logging import INFO
from typing import Any

from flwr_gossip.server_free.support.logs import log, sanitize, time_text

from .metric_names import is_loss

Cells = dict[str, str]
"""Column -> text of a row."""

MAIN = ("acc", "loss", "")
"""Substrings that select the main metric: the accuracy, else the loss, else the first metric."""

_ROWS_PER_HEADER = 30
_WIDTH = 80 - len("INFO :      ")


class LogTable:
    """Logs rows below a header, which is repeated now and then."""

    def __init__(self, num_rounds: int) -> None:
        self._total = str(num_rounds)
        self._columns: set[str] = set()  # of the row that the last header was made for
        self._widths: dict[str, int] = {}  # column -> characters, as in that header
        self._num_rows = 0

    def add(self, round: int, cells: Cells, is_evaluation: bool = True) -> None:
        """Log a row. An evaluation with a column that the last header lacks starts a new header."""
        cells = {"round": f"{round:{len(self._total)}}/{self._total}"} | cells
        is_new = not self._columns or (is_evaluation and not cells.keys() <= self._columns)
        if is_new:
            self._columns = set(cells)
            self._widths = _widths(cells)
        if is_new or self._num_rows % _ROWS_PER_HEADER == 0:
            log(INFO, "%s", "  ".join(f"{name:>{width}}" for name, width in self._widths.items()))
        row = (f"{cells.get(name, ''):>{width}}" for name, width in self._widths.items())
        log(INFO, "%s", "  ".join(row))
        self._num_rows += 1


def _widths(cells: Cells) -> dict[str, int]:
    """Return column -> characters. The best node is left out if 80 columns have no room for it."""
    widths = {name: max(len(name), len(text), 6) for name, text in cells.items()}
    if "time" in widths:
        widths["time"] = len("59 min 59 s")
    if sum(widths.values()) + 2 * (len(widths) - 1) > _WIDTH:
        widths.pop("best", None)
    return widths


def time_cell(seconds: float, is_simulated: bool) -> Cells:
    """Return the elapsed time, in a column whose name says whether it is simulated."""
    return {"simulated time" if is_simulated else "time": time_text(seconds)}


def finished_text(seconds: float, simulated_seconds: float | None) -> str:
    """Return the beginning of the line below the table."""
    if simulated_seconds is None:
        return f"Finished in {time_text(seconds)}"
    simulated, real = time_text(simulated_seconds), time_text(seconds)
    return f"Finished in {simulated} of simulated time ({real} of real time)"


def weighted(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metrics of a row with their means weighted by examples, as Flower logs them."""
    return {name: metrics.get(f"{name}-weighted", value) for name, value in metrics.items()}


def training_cells(metrics: Mapping[str, Any]) -> Cells:
    """Return the train loss, for a round without an evaluation."""
    cells = metric_cells(metrics)
    return {"train loss": cells["loss"]} if "loss" in cells else {}


def evaluation_cells(nodes: Mapping[str, Any], server: Mapping[str, Any]) -> Cells:
    """Return the cells for the nodes' metrics, and for the mean model's (``server``), if any."""
    if not (nodes and server):
        return metric_cells(nodes or server)
    cells = metric_cells(nodes)
    if "accuracy" in cells:
        cells.pop("loss", None)  # else a row would not fit into 80 columns
    return cells | {"global": next(iter(metric_cells(server).values()), "")}


def find_metric(metrics: Mapping[str, Any], parts: Sequence[str]) -> str:
    """Return the name of the first numeric metric that matches, or "" if none does.

    ``parts`` are substrings to look for in the names, in order of preference.
    """
    names = [name for name, value in metrics.items() if isinstance(value, int | float)]
    return next((name for part in parts for name in names if part in name.lower()), "")


def metric_cells(metrics: Mapping[str, Any]) -> Cells:
    """Return the key metrics: the accuracy, its values at the worst and best node, and the loss.

    Without an accuracy, the loss takes its place, or else any other metric.
    """
    numbers = {name: float(v) for name, v in metrics.items() if isinstance(v, int | float)}
    accuracy, loss, main = (find_metric(metrics, parts) for parts in (["acc"], ["loss"], MAIN))
    if not main:
        return {}
    label = "accuracy" if accuracy else "loss" if loss else sanitize(main, 16)
    worst, best = ("-max", "-min") if is_loss(main) else ("-min", "-max")
    columns = {label: main, "worst": f"{main}{worst}", "best": f"{main}{best}"}
    values = {column: numbers[name] for column, name in columns.items() if name in numbers}
    cells = dict(zip(values, metric_texts(main, [*values.values()]), strict=True))
    return cells | ({"loss": metric_text(loss, numbers[loss])} if accuracy and loss else {})


def metric_texts(name: str, values: Sequence[float]) -> list[str]:
    """Return values of one metric with three digits; an accuracy up to 1 as a percentage."""
    if "acc" in name.lower() and max(values) <= 1.0:
        return [f"{value:.1%}" for value in values]
    return [f"{value:#.3g}".rstrip(".") for value in values]


def metric_text(name: str, value: float) -> str:
    """Return one value as :func:`metric_texts` does."""
    return metric_texts(name, [value])[0]
