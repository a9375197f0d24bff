"""Flower's old server API, which ``ServerApp(server_fn=...)`` still runs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from inspect import getmodule, isfunction, signature, unwrap
from itertools import islice
from traceback import walk_stack
from typing import Any

from flwr.app import RecordDict
from flwr.serverapp import Grid

from .lookup import PLACES, find, full_name, missing, require
from .records import metrics_of

_FEATURE = "Running a strategy of Flower's old API (server_fn, start_server)"
_MAX_DEPTH = 200
_WORKFLOW_MODEL = "parameters"


class _OldNames:
    """The classes and functions of the old API, each imported when it is first used."""

    def __getattr__(self, name: str) -> Any:
        if name not in PLACES:
            raise AttributeError(name)
        return require(name, _FEATURE)


old = _OldNames()


def start_grid(**arguments: Any) -> Any:
    """Run a server of the old API on a grid, as ``ServerApp(server_fn=...)`` does."""
    start = old.start_grid
    try:
        signature(start).bind(**arguments)
    except TypeError:
        raise missing(f"{full_name('start_grid')}({', '.join(arguments)})", _FEATURE) from None
    return start(**arguments)


def old_loops() -> dict[str, tuple[Any, str]]:
    """Return the owners and names of the old API's loops, of those that this release has.

    The keys are "run_fl", "workflow", and "take_result" for the function that takes a result.
    """
    take = "_handle_finished_future_after_fit"
    wanted = {
        "run_fl": (getmodule(find("start_grid")), "run_fl", ["server", "config"]),
        "workflow": (find("DefaultWorkflow"), "__call__", ["self", "grid", "context"]),
        "take_result": (getmodule(find(take)), take, ["future", "results", "failures"]),
    }
    loops = {}
    for key, (owner, name, parameters) in wanted.items():
        function = getattr(owner, name, None)
        if isfunction(function) and list(signature(function).parameters) == parameters:
            loops[key] = owner, name
    return loops


def running_server() -> tuple[Any, Any, Grid] | None:
    """Return the ``Server`` that has called an old strategy, its ``ServerConfig``, and the grid.

    Flower tells a strategy none of them, so they come from the call stack.
    """
    start = unwrap(old.start_grid).__code__
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if frame.f_code is start:
            found = frame.f_locals
            try:
                return found["initialized_server"], found["initialized_config"], found["grid"]
            except KeyError as name:
                what = f"the variable {name} of {full_name('start_grid')}"
                raise missing(what, _FEATURE) from None
    return None


def after_fit(server: Any, function: Callable[[], None]) -> None:
    """Call a function once when the running ``fit`` of a ``Server`` has returned."""
    if not hasattr(server, "disconnect_all_clients"):
        raise missing("Server.disconnect_all_clients", _FEATURE)

    def disconnect(*args: Any, **kwargs: Any) -> None:  # Flower's next call
        del server.disconnect_all_clients
        function()
        server.disconnect_all_clients(*args, **kwargs)

    server.disconnect_all_clients = disconnect


def workflow_tensors(context: Any) -> list[bytes]:
    """Return the server's current tensors in the context of a ``DefaultWorkflow``."""
    return [array.data for array in context.state.get(_WORKFLOW_MODEL, {}).values()]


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
