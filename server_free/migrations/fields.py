"""Migration steps for plans, saved strategy state, and the entries that describe missing models.

Checkpoints, run folders and stored models contain such fields. ``x_1_to_2`` converts format 1 to 2.
"""

from __future__ import annotations

import json
import re
from typing import Any

Json = dict[str, Any]

MISSING_FIELDS = ("round", "slot", "holder", "reader", "reader_slot", "kind", "reason", "used")
"""The fields of a missing model, in the order of the rows in which they were stored."""

_TRAINED = re.compile(r"slot [0-9]+ of round ([0-9]{1,9}) from node ([0-9]{1,9})")
_OWN = re.compile(r"this node's model of round ([0-9]{1,9})")
_UNTRAINED = re.compile(r"the untrained model of slot ([0-9]{1,9})")


def own_state_1_to_2(state: Json) -> Json:
    """Let each value in a strategy's state have several files.

    The ``digests`` of the values with which the app began stay unknown.
    """
    for value in (*state["values"].values(), *state.get("before_stop", {}).values()):
        if "file" in value:
            value["files"] = {value.pop("file"): value.pop("sizes")}
    return state


def plan_number(plan: Json) -> int:
    """Infer the format of a plan that has no format number."""
    return 0 if "schedule" in plan else 1


def plan_0_to_1(plan: Json) -> Json:
    """Flatten the schedule, and name D-SGD, which was the only algorithm."""
    schedule: Json = {"num_active": None, "seed": 0} | plan["schedule"]
    return plan | schedule | {"algorithm": "d-sgd"}


def missing_models(text: str) -> list[Json]:
    """Convert an old table of "losses" (missing models), whose last two columns index its texts."""
    table = json.loads(text)
    rows = ([*row[:-2], *(table["texts"][i] for i in row[-2:])] for row in table["rows"])
    return [dict(zip(MISSING_FIELDS, row, strict=True)) for row in rows]


def replacement_in(used: str, reader: int) -> dict[str, int]:
    """Parse a missing model's replacement from ``used``; releases up to 0.8.0 had only the text."""
    if match := _TRAINED.fullmatch(used):
        return {"used_round": int(match[1]), "used_node": int(match[2])}
    if match := _OWN.fullmatch(used):
        return {"used_round": int(match[1]), "used_node": reader}
    if match := _UNTRAINED.fullmatch(used):
        return {"untrained_slot": int(match[1])}
    return {}
