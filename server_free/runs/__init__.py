"""Run folders: the configuration, the metrics and the final model of a run."""

from __future__ import annotations

from .reader import (
    CONFIG,
    FORMAT,
    METRICS,
    MODEL,
    Run,
    RunConfig,
    Tail,
    read_config,
    read_run,
    sorted_rows,
)
from .rows import EvaluationRow

__all__ = [
    "CONFIG",
    "FORMAT",
    "METRICS",
    "MODEL",
    "EvaluationRow",
    "Run",
    "RunConfig",
    "Tail",
    "read_config",
    "read_run",
    "sorted_rows",
]
