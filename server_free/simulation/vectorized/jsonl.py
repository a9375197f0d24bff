"""Write and read a simulation's history as JSON Lines: one object of metrics for each round."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Sequence
from pathlib import Path

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import FOR_ALL, read_text, write_atomic
from flwr_gossip.server_free.migrations.formats import HISTORY

Record = dict[str, float]
"""The measurements of one round: name -> value."""

MAX_BYTES = 1 << 30


def write_jsonl(history: Sequence[Record], path: str | os.PathLike[str]) -> None:
    """Write one JSON object for each round; values that are not finite become null.

    The file is written atomically. If that fails, ``PlanError`` is raised, and an existing file
    stays as it was.
    """
    target = Path(path)
    records = ({k: v if math.isfinite(v) else None for k, v in row.items()} for row in history)
    lines = (f"{json.dumps(record)}\n".encode() for record in records)
    try:
        write_atomic(target, lines, mode=FOR_ALL)
    except OSError as error:
        raise PlanError(f"{target} cannot be written: {error.strerror}.") from error


def read_jsonl(path: str | os.PathLike[str]) -> list[Record]:
    """Read a history from a file that :meth:`SimulationResult.to_jsonl` wrote.

    All numbers are read back exactly; those that were not finite become NaN.

    Raises
    ------
    PlanError
        If the file cannot be read or a line is not a record; the message names the line.
    """
    lines = read_text(path, MAX_BYTES).splitlines()
    history = []
    for number, line in enumerate(lines, start=1):
        if not line.strip():
            continue
        location = f"{os.fspath(path)} line {number}"
        try:
            record = json.loads(line)
        except ValueError:
            record = None
        if isinstance(record, dict):
            record = HISTORY.upgrade(record, record.pop("format", None), os.fspath(path))
        if not isinstance(record, dict) or "round" not in record:
            raise PlanError(f'{location} must be a JSON object with a "round", got {line[:60]!r}.')
        for name, value in record.items():
            if value is None:
                record[name] = math.nan
            elif isinstance(value, bool) or not isinstance(value, int | float):
                raise PlanError(f"{location}: {name} must be a number or null, got {value!r}.")
        history.append(record)
    return history
