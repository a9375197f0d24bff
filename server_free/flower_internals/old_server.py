"""Flower's old server API, which ``ServerApp(server_fn=...)`` still runs."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from inspect import isfunction, signature, unwrap
from itertools import islice
from traceback import walk_stack
from types import FunctionType
from typing import Any

from flwr.app import Message, MessageType, RecordDict
from flwr.serverapp import Grid

from .lookup import PLACES, find, full_name, missing, require
from .record_contents import metrics_of

FEATURE = "Running a strategy of Flower's old API (server_fn, start_server)"
MAX_DEPTH = 200
WORKFLOW_MODEL = "parameters"
_SECAGG_RECORD = "secaggplus_configs"
_RECORDS = ("fitins.", "fitres.", "evaluateins.", "evaluateres.")
_LOOPS = {
    "run_fl": ["server", "config"],
    "DefaultWorkflow": ["self", "grid", "context"],
    "_handle_finished_future_after_fit": ["future", "results", "failures"],
}


class _OldNames:
    """The classes and functions of the old API, each imported when it is first used."""

    def __getattr__(self, name: str) -> Any:
        if name not in PLACES:
            raise AttributeError(name)
        found = require(name, FEATURE)
        if name == "GridClientProxy":  # the only one of these that was never public
            _check_call(name, node_id=0, grid=None, run_id=0)
        return found


old = _OldNames()


def start_grid(**arguments: Any) -> Any:
    """Run a server of the old API on a grid, as ``ServerApp(server_fn=...)`` does."""
    _check_call("start_grid", **arguments)
    return old.start_grid(**arguments)


def _check_call(name: str, /, **arguments: Any) -> None:
    try:
        signature(require(name, FEATURE)).bind(**arguments)
    except TypeError:
        raise missing(f"{full_name(name)}({', '.join(arguments)})", FEATURE) from None


def old_loops() -> dict[str, FunctionType]:
    """Return the functions of the old API that a simulation wraps, unless they have changed."""
    loops = {}
    for name, parameters in _LOOPS.items():
        found = find(name)
        function = found.__call__ if isinstance(found, type) else found
        if isfunction(function) and list(signature(function).parameters) == parameters:
            loops[name] = function
    return loops


def lost_old_loop() -> str:
    """Return the name of a function of the old API that a simulation cannot wrap, else ""."""
    found = old_loops()
    lost = (f"{full_name(name)}({', '.join(_LOOPS[name])})" for name in _LOOPS if name not in found)
    return next(lost, "")


def is_old(message: Message) -> bool:
    """Return True for the messages of the old API, whose records have fixed names."""
    return message.has_content() and any(name.startswith(_RECORDS) for name in message.content)


def is_protocol_step(message: Message, in_old_run: bool) -> bool:
    """Return True for a message of the type "train" that asks for no training.

    Workflows use that type for each step of a round, as SecAgg+ does to exchange keys. In the old
    API, a training is always asked for with a model. A strategy of the message API needs none.
    """
    if not message.has_content() or message.metadata.message_type != MessageType.TRAIN:
        return False
    content = message.content
    return (in_old_run or _SECAGG_RECORD in content) and not content.array_records


def running_server() -> tuple[Any, Any, Grid] | None:
    """Return the ``Server`` that has called an old strategy, its ``ServerConfig``, and the grid.

    Flower tells a strategy none of them, so they come from the call stack.
    """
    start = unwrap(old.start_grid).__code__
    for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
        if frame.f_code is start:
            found = frame.f_locals
            try:
                return found["initialized_server"], found["initialized_config"], found["grid"]
            except KeyError as name:
                what = f"the variable {name} of {full_name('start_grid')}"
                raise missing(what, FEATURE) from None
    return None


def workflow_tensors(context: Any) -> list[bytes]:
    """Return the server's current tensors in the context of a ``DefaultWorkflow``."""
    return [array.data for array in context.state.get(WORKFLOW_MODEL, {}).values()]


def old_metrics_of(content: RecordDict) -> dict[str, Any] | str:
    """Return the numbers in the reply of a ``client_fn``, or its complaint if it has failed."""
    found = metrics_of(content)
    found["num-examples"] = found.pop("num_examples", 0)
    for name, record in content.config_records.items():
        if name.endswith(".status") and record["code"]:
            return str(record["message"])
        if name.endswith(".metrics"):
            found |= {k: float(v) for k, v in record.items() if isinstance(v, int | float)}
    return found


def old_evaluation(loss: Any, metrics: Mapping[Any, Any] | None) -> dict[str, Any]:
    """Return the loss and the numeric metrics that ``evaluate`` of an old strategy has returned."""
    return {
        str(name): float(value)
        for name, value in {"loss": loss, **(metrics or {})}.items()
        if hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0
        if not isinstance(value, str)  # numpy's strings have both
    }
