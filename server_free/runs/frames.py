"""Turns the rows of a run into tables, for ``to_pandas`` and the plots.

A result gets the same rows as its folder, so both give the same tables, and a result shows nothing
that the option ``secure`` keeps out of the folder.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from math import isnan
from typing import TYPE_CHECKING, Any

from .rows import (
    EarlierRow,
    EndRow,
    EvaluationRow,
    Metrics,
    RoundRow,
    Row,
    SegmentRow,
    ServerEvaluationRow,
)

if TYPE_CHECKING:
    import pandas as pd  # type: ignore[import-untyped]

Cells = dict[str, Any]
"""Column -> value, without the columns that were not measured."""

TRAFFIC = ("bytes_between_clients", "bytes_through_server")
_ALWAYS = ("round", "active", "updates", "consensus_distance", *TRAFFIC, "seconds", "wall_seconds")


@dataclass
class RunTable:
    """The measurements of a run by round, and the evaluations of its nodes."""

    has_server: bool = False
    rounds: dict[int, Cells] = field(default_factory=dict)
    evaluations: dict[int, EvaluationRow] = field(default_factory=dict)

    def put(self, round: int, /, **cells: Any) -> None:
        """Set the cells of a round, except those that are None."""
        known = {name: value for name, value in cells.items() if value is not None}
        self.rounds[round] = self.rounds.get(round, {}) | known

    def put_metrics(self, prefix: str, by_round: Mapping[int, Metrics]) -> None:
        """Set the metrics of some rounds."""
        for round, metrics in by_round.items():
            cells = _cells(prefix, metrics)
            plain = _cells(
                prefix,
                {n.removesuffix("-weighted"): v for n, v in metrics.items() if "-weighted" in n},
            )
            # What Flower's strategies call "accuracy" is "accuracy-weighted" in a folder.
            if prefix != "served":
                cells = cells | plain if self.has_server else plain | cells
            self.put(round, **cells)

    def put_traffic(self, round: int, totals: SegmentRow | EarlierRow) -> None:
        """Set the bytes from the start of the training to the end of a round."""
        self.put(round, **{name: getattr(totals, name) for name in TRAFFIC})

    def take(self, rows: Iterable[Row | None]) -> None:
        """Add rows of the run."""
        for row in rows:
            match row:
                case RoundRow(round):
                    self.put_metrics("train", {round: row.train})
                    self.put(
                        round,
                        active=row.active,
                        wall_seconds=None if isnan(row.seconds) else row.seconds,
                        seconds=row.simulated_seconds,
                    )
                case EvaluationRow(round):
                    self.put_metrics("test", {round: row.metrics})
                    self.evaluations[round] = row
                case ServerEvaluationRow(round):
                    self.put_metrics("served", {round: row.metrics})
                case SegmentRow():
                    for round, distance in row.consensus_distances.items():
                        self.put(round, consensus_distance=distance)
                    for round, (direct, through) in row._traffic.items():
                        self.put(round, bytes_between_clients=direct, bytes_through_server=through)
                    self.put_traffic(row.last, row)
                    self.put(row.last, active=row.active)
                case EndRow(round) if round:  # the last round includes the final average
                    self.put(round, seconds=row.simulated_seconds)
                    for t, cells in row._cells.items():
                        self.put(t, **cells)

    def beyond(self, other: RunTable) -> dict[int, Cells]:
        """Return round -> the cells that another table lacks, or has with other values."""
        found = {
            t: {
                name: one for name, one in cells.items() if other.rounds.get(t, {}).get(name) != one
            }
            for t, cells in self.rounds.items()
        }
        return {t: cells for t, cells in found.items() if cells}

    def history(self) -> list[Cells]:
        """Return the cells of each round, with round 0 if the initial model was evaluated."""
        rounds = sorted({*self.rounds, *range(1, max(self.rounds, default=0))})
        return with_totals({"round": t} | self.rounds.get(t, {}) for t in rounds)

    def to_pandas(self, by_node: bool) -> pd.DataFrame:
        """Return the table that :meth:`.Run.to_pandas` describes."""
        if not by_node:
            return _frame(self.history(), _ALWAYS)
        nodes = [
            {"round": t, "node": node, "model_round": row.idle.get(node, t)} | _cells("test", own)
            for t, row in sorted(self.evaluations.items())
            for node, own in sorted(row.nodes.items())
        ]
        return _frame(nodes, ("round", "node", "model_round"))


def with_totals(history: Iterable[Mapping[str, Any]]) -> list[Cells]:
    """Add the running totals of ``active`` and ``bytes``, up to the first round that lacks them."""
    records = [dict(record) for record in history]
    for each, name in (("active", "updates"), ("bytes", "bytes_between_clients")):
        total = 0
        for record in records:
            if each in record:
                total += record[each]
                record.setdefault(name, total)
            elif record["round"]:
                break
    return records


def _cells(prefix: str, metrics: Metrics) -> Cells:
    return {f"{prefix}_{name}".replace("-", "_"): value for name, value in metrics.items()}


def _frame(records: list[Cells], first: tuple[str, ...]) -> pd.DataFrame:
    try:
        import pandas
    except ModuleNotFoundError as error:
        error.add_note("to_pandas() needs pandas: pip install pandas")
        raise
    frame = pandas.DataFrame(records)
    return frame.reindex(columns=[*first, *frame.columns.difference(first)])
