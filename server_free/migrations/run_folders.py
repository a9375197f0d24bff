"""Migration steps for a run folder: its config, its log of JSON rows, and its saved models.

:mod:`.formats` applies them in memory when a folder of an earlier release is read.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.files import to_json

from .fields import MISSING_FIELDS, Json

SavedModel = tuple[Path, dict[str, str]]
"""A safetensors file and its metadata."""


def config_1_to_2(config: Json) -> Json:
    """Copy the plan to its new key. The plan has a format number of its own."""
    return config | {"plan_json": config["plan"]}


def rows_1_to_2(lines: list[bytes]) -> list[bytes]:
    """Convert each row, and move the count of unlisted missing models into the next "end" row.

    Rows of format 2 stay as they are, since a file outside its folder may have either format. So do
    damaged lines, which the reader reports with their numbers.
    """
    upgraded = []
    num_unlisted = 0
    for line in lines:
        with suppress(LookupError, TypeError, ValueError, RecursionError):
            row = json.loads(line)  # unlike msgspec, it reads the NaN that users' programs write
            if row["kind"] == "losses-left-out":
                num_unlisted += row["count"]
            elif row["kind"] == "end":
                row.setdefault("missing_left_out", num_unlisted)
            line = _upgrade_row(row)
        upgraded.append(line)
    return upgraded


def _upgrade_row(row: Json) -> bytes:
    """Nest missing models and simulated rounds, and give the consensus distance its round."""
    kind = row.pop("kind")
    if kind == "loss":
        row["kind"] = row["missing"]
        kind = "missing-model"
        row = {"missing": {name: row[name] for name in MISSING_FIELDS}}
    elif kind == "simulated" and "record" not in row:
        row = {"record": row}
    elif kind == "segment" and row.get("consensus_distance") is not None:
        row["consensus_distances"] = {row["last"]: row.pop("consensus_distance")}
    return to_json({"kind": kind} | row)


def model_number(saved: SavedModel) -> int:
    """Infer the format of a saved model without a number: 0 in a run folder of format 1."""
    _, metadata = saved
    return 0 if metadata.keys() == {"round", "slots"} else 1


def model_0_to_1(saved: SavedModel) -> SavedModel:
    """Add the digest, and what the configuration beside the model says about its run."""
    from safetensors.numpy import load_file

    path, metadata = saved
    config = json.loads(path.with_name("config.json").read_bytes())
    return path, metadata | {
        "strategy": config["strategy"]["name"],
        "run": str(config["flower_run"] or ""),
        "digest": content_digest(load_file(path)),
        "metrics": "{}",
        "saved": config["ended"] or config["started"],
    }
