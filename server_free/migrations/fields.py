"""Upgrades of fields that several formats contain."""

from __future__ import annotations

import json
from typing import Any

Json = dict[str, Any]

MISSING_FIELDS = ("round", "slot", "holder", "reader", "reader_slot", "kind", "reason", "used")
"""The fields of a missing model, in the order of the rows in which they were stored."""


def flat_plan(text: str) -> str:
    """Convert a plan with a nested schedule, from the time when D-SGD was the only algorithm."""
    plan = json.loads(text)
    schedule = {"num_active": None, "seed": 0} | plan.pop("schedule")
    return json.dumps(plan | schedule | {"algorithm": "d-sgd", "options": {}, "robust": 0})


def missing_models(text: str) -> list[Json]:
    """Convert a table of "losses", whose last two columns refer to a list of texts."""
    table = json.loads(text)
    rows = ([*row[:-2], *(table["texts"][place] for place in row[-2:])] for row in table["rows"])
    return [dict(zip(MISSING_FIELDS, row, strict=True)) for row in rows]
