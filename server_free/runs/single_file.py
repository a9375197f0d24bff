"""Imports another program's results from one JSONL file, so that a report can include them.

Pass the file like a run folder, as in ``flwr-gossip report RUN other.jsonl``. This is enough::

    {"kind": "config", "strategy": "FedAvg", "num_nodes": 16, "num_slots": 4, "model_bytes": 40000}
    {"kind": "evaluation", "round": 1, "seconds": 8.0, "metrics": {"accuracy": 0.61}}

An optional first row of kind "config" describes the run; :mod:`.rows` defines the other rows.
``num_slots`` is the number of nodes that train in a round, by default all. The traffic follows from
it: two models for each local update. Name a metric ``accuracy-weighted`` if it is weighted by
examples. Rows of kind "server-evaluation" have the metrics of the server's model.
"""

from __future__ import annotations

from dataclasses import replace
from logging import WARNING
from pathlib import Path
from typing import Any

import msgspec

from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.messages import Count
from flwr_gossip.server_free.migrations.formats import RUN_ROWS
from flwr_gossip.server_free.support.logs import format_list, log

from .reader import Run, RunConfig, sorted_rows
from .rows import SegmentRow, parse_row

_MAX_BYTES = 1 << 30


class _Description(msgspec.Struct):
    format: int | None = None
    version: str | float = ""
    runtime: str = "unknown"
    strategy: str | dict[str, Any] | None = None
    num_nodes: Count = 0
    num_slots: Count = 0
    num_rounds: Count = 0
    parameters: Count = 0
    model_bytes: Count = 0


def read_single_file(path: Path) -> Run:
    """Return the run in a file; raises ``RunError``, which names the line, if it is invalid.

    Without rows about segments, its traffic is computed: two models for each local update.
    """
    try:
        lines = read_text(path, _MAX_BYTES).encode().splitlines()
        first = msgspec.json.decode(next(filter(bytes.strip, lines), b"{}"), type=dict)
    except PlanError as error:
        raise RunError(str(error)) from None
    except (msgspec.MsgspecError, RecursionError):
        first = {}  # a row with NaN, or a mistake that is reported with the other rows
    has_description = first.get("kind") == "config"
    try:
        header = msgspec.convert(first if has_description else {}, _Description)
    except msgspec.ValidationError as error:
        raise RunError(f'{path} has an invalid row of kind "config": {error}.') from None
    rows = []
    skipped = []
    for number, line in enumerate(RUN_ROWS.upgrade(lines, header.format, path, header.version), 1):
        if not line.strip():
            continue
        if row := parse_row(line, f"{path} line {number}"):
            rows.append(row)
        else:
            skipped.append(str(number))
    if unknown := skipped[1:] if has_description else skipped:
        text = '%s: skipped line %s, whose "kind" is unknown; for metrics, write "evaluation".'
        log(WARNING, text, path, format_list(unknown))
    if not rows:
        raise RunError(f'{path} has no metrics: write a row of kind "evaluation" for each round.')
    strategy = header.strategy or "FedAvg"
    config = RunConfig(
        version=str(header.version),
        training="",
        flower_run=None,
        runtime=header.runtime,
        strategy={"name": strategy} if isinstance(strategy, str) else strategy,
        num_nodes=header.num_nodes,
        num_slots=header.num_slots or header.num_nodes,
        num_rounds=header.num_rounds,
        plan_json="",
        nodes=(),
        parameters=header.parameters,
        model_bytes=header.model_bytes,
        started="",
        status="finished",
    )
    run = sorted_rows(path, config, rows)
    last = max(getattr(row, "round", 0) for row in rows)
    traffic = 2 * config.model_bytes * config.num_slots * last
    if run.segments or not traffic:
        return run
    live = max(config.num_nodes, config.num_slots)
    segment = SegmentRow(1, last, run.seconds, live, bytes_through_server=traffic)
    return replace(run, segments=(segment,))
