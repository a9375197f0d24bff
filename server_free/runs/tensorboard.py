"""Exports a run's metrics to TensorBoard as they arrive, for the option ``tensorboard``.

It needs the optional package tensorboardX.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.errors import RunError

from .rows import EvaluationRow, RoundRow, Row, SegmentRow, ServerEvaluationRow

EVENTS = "tensorboard"
"""Subfolder of the run folder."""

_FLUSH_S = 5


class EventFiles:
    """Writes the aggregated metrics as scalars by round. Per-node metrics are omitted.

    Parameters
    ----------
    folder : Path
        The run folder.

    Raises
    ------
    RunError
        If tensorboardX is not installed.
    """

    def __init__(self, folder: Path) -> None:
        self._started_at = time.time()
        self._writer = check_installed().SummaryWriter(str(folder / EVENTS), flush_secs=_FLUSH_S)

    def take(self, rows: Iterable[Row]) -> None:
        """Write the scalars of new rows."""
        for row in rows:
            if isinstance(row, RoundRow):
                self._add("train/", row.train, row.round, row.seconds)
            elif isinstance(row, EvaluationRow):
                self._add("evaluation/", row.metrics, row.round, row.seconds)
            elif isinstance(row, ServerEvaluationRow):
                self._add("server-evaluation/", row.metrics, row.round, row.seconds)
            elif isinstance(row, SegmentRow):
                totals = {
                    "nodes/live": row.live,
                    "bytes/between-clients": row.bytes_between_clients,
                    "bytes/through-server": row.bytes_through_server,
                }
                self._add("", totals, row.last, row.seconds)
                for round, distance in row.consensus_distances.items():
                    self._add("", {"consensus-distance": distance}, round, row.seconds)

    def _add(self, group: str, metrics: Mapping[str, Any], round: int, seconds: float) -> None:
        for name, value in metrics.items():
            if isinstance(value, int | float):
                walltime = self._started_at + seconds
                self._writer.add_scalar(f"{group}{name}", value, round, walltime=walltime)

    def close(self) -> None:
        """Flush and close the file."""
        self._writer.close()


def check_installed() -> Any:
    """Return the module tensorboardX; raises ``RunError`` if it is not installed."""
    try:
        import tensorboardX
    except ImportError:
        raise RunError(
            "tensorboard is True, which needs the package tensorboardX: "
            'pip install "flwr-gossip[tensorboard]"'
        ) from None
    return tensorboardX
