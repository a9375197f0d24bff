"""Run folders: the on-disk record of a run's configuration, metrics and final model.

This is the public API for reading them; start with :func:`read_run`. :mod:`.writer` writes them.
"""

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
