"""Access to Flower's old server API, which ``ServerApp(server_fn=...)`` still runs.

``old.NAME`` imports its classes and functions lazily. The strategy bridge, the simulations and
``compare`` also use this module to find its running server, and to read its messages and metrics.
"""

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
        internal = require(name, FEATURE)
        if name == "GridClientProxy":  # the only one of these that was never public
            _check_call(name, node_id=0, grid=None, run_id=0)
        return internal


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
    """Return the old API's functions that a simulation wraps, omitting any that have changed."""
    loops = {}
    for name, parameters in _LOOPS.items():
        internal = find(name)
        function = internal.__call__ if isinstance(internal, type) else internal
        if isfunction(function) and list(signature(function).parameters) == parameters:
            loops[name] = function
    return loops


def lost_old_loop() -> str:
    """Return the name of a function of the old API that a simulation cannot wrap, else ""."""
    loops = old_loops()
    lost = (f"{full_name(name)}({', '.join(_LOOPS[name])})" for name in _LOOPS if name not in loops)
    return next(lost, "")


def is_old(message: Message) -> bool:
    """Return True for the messages of the old API, whose records have fixed names."""
    return message.has_content() and any(name.startswith(_RECORDS) for name in message.content)


def is_protocol_step(message: Message, in_old_run: bool) -> bool:
    """Return True for a message of the type "train" that asks for no training.

    Workflows use that type for each step of a round, as SecAgg+ does to exchange keys. In the old
    API, a request to train always includes a model. In the Message API, it need not.
    """
    if not message.has_content() or message.metadata.message_type != MessageType.TRAIN:
        return False
    content = message.content
    return (in_old_run or _SECAGG_RECORD in content) and not content.array_records


def running_server() -> tuple[Any, Any, Grid] | None:
    """Return the ``Server`` that has called an old strategy, its ``ServerConfig``, and the grid.

    Flower passes none of them to a strategy, so they are read from the call stack.
    """
    start = unwrap(old.start_grid).__code__
    for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
        if frame.f_code is start:
            scope = frame.f_locals
            try:
                return scope["initialized_server"], scope["initialized_config"], scope["grid"]
            except KeyError as name:
                requirement = f"the variable {name} of {full_name('start_grid')}"
                raise missing(requirement, FEATURE) from None
    return None


def workflow_tensors(context: Any) -> list[bytes]:
    """Return the server's current tensors in the context of a ``DefaultWorkflow``."""
    return [array.data for array in context.state.get(WORKFLOW_MODEL, {}).values()]


def old_metrics_of(content: RecordDict) -> dict[str, Any] | str:
    """Return the numeric metrics in a ``client_fn``'s reply, or its error text if it failed."""
    metrics = metrics_of(content)
    metrics["num-examples"] = metrics.pop("num_examples", 0)
    for name, record in content.config_records.items():
        if name.endswith(".status") and record["code"]:
            return str(record["message"])
        if name.endswith(".metrics"):
            metrics |= {k: float(v) for k, v in record.items() if isinstance(v, int | float)}
    return metrics


def old_evaluation(loss: Any, metrics: Mapping[Any, Any] | None) -> dict[str, Any]:
    """Return the loss and the numeric metrics that ``evaluate`` of an old strategy has returned."""
    return {
        str(name): float(value)
        for name, value in {"loss": loss, **(metrics or {})}.items()
        if hasattr(value, "__float__") and getattr(value, "ndim", 0) == 0
        if not isinstance(value, str)  # numpy's strings pass both tests above
    }
