"""Records a simulated network for the run folder: its parameters, and when devices were busy."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np

from flwr_gossip.server_free.runs.devices import DeviceStates

from .availability import OnlineTrace, trace_numbers
from .distributions import Floats
from .jobs import Job, Transfer
from .networks import Network


def add_work(states: DeviceStates, ended: Iterable[Job | Transfer]) -> None:
    """Add ended jobs and transfers to ``states``. A negative node, such as a server, is skipped."""
    for work in ended:
        if isinstance(work, Transfer):
            for end in (work.sender, work.receiver):
                if end.node >= 0:
                    states.add(end.node, "transfer", work.started_at, work.since)
        elif work.trained:
            states.add(work.node.node, "training", *work.training)


def described(network: Network) -> dict[str, Any]:
    """Return the fields of a network as JSON values, for ``RunConfig.network``.

    Tables and traces are summarized. Their checksum tells if two runs had the same one.
    """
    values = {field.name: _described(getattr(network, field.name)) for field in fields(network)}
    return {name: value for name, value in values.items() if value not in (None, np.inf)}


def _checksum(numbers: Floats) -> str:
    return f"{zlib.crc32(numbers.tobytes()):08x}"


def _described(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        numbers = {"min": value.min(), "median": np.median(value), "max": value.max()}
        summary = {name: float(number) for name, number in numbers.items()}
        return {"kind": "table", **summary, "checksum": _checksum(value)}
    if isinstance(value, OnlineTrace):
        return {
            "kind": "trace",
            "nodes": len(value.nodes),
            "checksum": _checksum(trace_numbers(value)),
        }
    if is_dataclass(value):
        members = {field.name: _described(getattr(value, field.name)) for field in fields(value)}
        return {"kind": type(value).__name__, **members}
    if isinstance(value, np.generic):
        return value.item()
    if value is None or isinstance(value, str | int | float):
        return value
    return {"kind": getattr(value, "__name__", type(value).__name__)}
