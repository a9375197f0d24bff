"""Access to Flower's old server API, which ``ServerApp(server_fn=...)`` still runs.

``old.NAME`` imports its classes and functions lazily. The strategy bridge, the simulations and
``compare`` also use this module to find its running server, and to read its messages and metrics.

Two loops call a strategy of that API: ``Server`` and ``DefaultWorkflow``. The bridge needs the
loop's grid, config and history, and a callback when the loop ends. Flower passes none of these to a
strategy, so the loop is found on the call stack, and wrapped in an adapter. An adapter's ``owner``
is the object that identifies the run.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from inspect import isfunction, signature, unwrap
from itertools import islice
from logging import INFO
from traceback import walk_stack
from types import FrameType, FunctionType
from typing import Any
from unittest.mock import patch

from flwr.app import Array, ArrayRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import current_frames

from .lookup import PLACES, find, full_name, missing, require
from .record_contents import metrics_of

_FEATURE = "Running a strategy of Flower's old API (server_fn, start_server)"
_MAX_DEPTH = 200
_WORKFLOW_MODEL = "parameters"
_SECAGG_RECORD = "secaggplus_configs"
_RECORDS = ("fitins.", "fitres.", "evaluateins.", "evaluateres.")
_STEPS = ("fit_workflow", "evaluate_workflow")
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
        internal = require(name, _FEATURE)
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
        signature(require(name, _FEATURE)).bind(**arguments)
    except TypeError:
        raise missing(f"{full_name(name)}({', '.join(arguments)})", _FEATURE) from None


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
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if frame.f_code is start:
            scope = frame.f_locals
            try:
                return scope["initialized_server"], scope["initialized_config"], scope["grid"]
            except KeyError as name:
                requirement = f"the variable {name} of {full_name('start_grid')}"
                raise missing(requirement, _FEATURE) from None
    return None


def workflow_tensors(context: Any) -> list[bytes]:
    """Return the server's current tensors in the context of a ``DefaultWorkflow``."""
    return [array.data for array in context.state.get(_WORKFLOW_MODEL, {}).values()]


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


class ServerCaller:
    """The adapter for a ``Server`` (the ``owner``) that ``ServerApp(server_fn=...)`` runs."""

    def __init__(self, server: Any, config: Any, grid: Grid) -> None:
        self.owner = self.server = server
        self.config = config
        self.grid = grid
        self._after_fit: Callable[[], None] = lambda: None

    def extend(self, num_rounds: int) -> None:
        """Have the loop go on up to this round; raises ``CheckpointError`` for a project's loop."""
        if type(self.server).fit is not old.Server.fit:
            raise CheckpointError(
                f"num_rounds is {self.config.num_rounds}, but the run to resume goes on to round "
                f"{num_rounds}, and {type(self.server).__name__} has a fit of its own. Give the "
                "total number of rounds, or start a new run from the app's own checkpoint."
            )
        self._after_fit = partial(self._play_up_to, num_rounds, self.history())

    def _play_up_to(self, last: int, history: Any) -> None:
        """Play further rounds as ``Server.fit`` does, which has read its number of rounds."""
        server, timeout = self.server, self.config.round_timeout
        for round in range(self.config.num_rounds + 1, last + 1):
            log(INFO, "[ROUND %d]", round)
            _fit_round(server, history, round, timeout)
            if evaluation := server.strategy.evaluate(round, parameters=server.parameters):
                history.add_loss_centralized(server_round=round, loss=evaluation[0])
                history.add_metrics_centralized(server_round=round, metrics=evaluation[1])
            _evaluate_round(server, history, round, timeout)
        log(INFO, "[SUMMARY] of all %d rounds:\n%s", last, history)

    def history(self) -> Any | None:
        """Return the ``History`` among the locals of the calling ``fit``, if there is one."""
        for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
            if frame.f_code.co_name == "fit":
                for value in frame.f_locals.values():
                    if issubclass(type(value), old.History):
                        return value
        return None

    def model(self, parameters: Any) -> Any:
        """Return the model to evaluate when the strategy's ``evaluate`` gets ``parameters``."""
        return parameters

    @contextmanager
    def running(self, initial: Any, close: Callable[[], None]) -> Iterator[None]:
        """Call ``close`` once when ``fit`` has returned, which may be before the last round."""
        server = self.server
        if not hasattr(server, "disconnect_all_clients"):
            raise missing("Server.disconnect_all_clients", _FEATURE)

        def disconnect(*args: Any, **kwargs: Any) -> None:  # Flower calls this after fit
            del server.disconnect_all_clients
            self._after_fit()
            close()
            server.disconnect_all_clients(*args, **kwargs)

        # The patch outlasts the block: if a Server has caught the run's error, close re-raises it.
        server.disconnect_all_clients = disconnect
        yield


class WorkflowCaller:
    """The adapter for a ``DefaultWorkflow``, whose ``LegacyContext`` is the ``owner``.

    The workflow's default steps copy each model into messages. So a ``Server`` runs these steps
    instead: it calls the strategy in the same way, and passes on whatever the strategy returns.
    """

    def __init__(self, workflow: Any, grid: Grid, context: Any) -> None:
        self.owner = context
        self.server = old.Server(client_manager=context.client_manager, strategy=context.strategy)
        self.config = context.config
        self.grid = grid
        self._workflow = workflow
        self._round = 0

    def custom_steps(self) -> dict[str, Any]:
        """Return the workflow's custom steps, by argument name."""
        default = old.DefaultWorkflow()
        steps = {name: getattr(self._workflow, name) for name in _STEPS}
        return {name: step for name, step in steps.items() if step is not getattr(default, name)}

    def extend(self, num_rounds: int) -> None:
        """Have the loop go on up to this round; call it before round 1."""
        self.config.num_rounds = num_rounds

    def history(self) -> Any:
        """Return the ``History`` of the context."""
        return self.owner.history

    def model(self, parameters: Any) -> Any:
        """Return the model to evaluate: ``parameters``, or the server's model if they are empty."""
        return parameters if parameters.tensors else self.server.parameters

    @contextmanager
    def running(self, initial: Any, close: Callable[[], None]) -> Iterator[None]:
        """Replace the workflow's steps during the block, and call ``close`` after the last step.

        Until then the context has an empty model, so that nobody reads an outdated one.
        """

        def evaluate(grid: Grid, context: Any) -> None:
            _evaluate_round(self.server, self.history(), self._round, None)
            if self._round == self.config.num_rounds:
                close()
                context.state[_WORKFLOW_MODEL] = _record_of(self.server.parameters)

        if not self.server.parameters.tensors:  # else it has the result of a resumed run
            self.server.parameters = initial
        self.owner.state[_WORKFLOW_MODEL] = ArrayRecord()
        with patch.multiple(self._workflow, fit_workflow=self._fit, evaluate_workflow=evaluate):
            yield

    def _fit(self, grid: Grid, context: Any) -> None:
        self._round += 1
        _fit_round(self.server, self.history(), self._round, None)


def _fit_round(server: Any, history: Any, round: int, timeout: float | None) -> None:
    outcome = server.fit_round(server_round=round, timeout=timeout)
    if outcome is None:
        return
    parameters, metrics, _ = outcome
    if parameters:
        server.parameters = parameters
    history.add_metrics_distributed_fit(server_round=round, metrics=metrics)


def _evaluate_round(server: Any, history: Any, round: int, timeout: float | None) -> None:
    outcome = server.evaluate_round(server_round=round, timeout=timeout)
    if outcome is None or outcome[0] is None:
        return
    loss, metrics, _ = outcome
    history.add_loss_distributed(server_round=round, loss=loss)
    history.add_metrics_distributed(server_round=round, metrics=metrics)


OldCaller = ServerCaller | WorkflowCaller


def old_caller() -> OldCaller | None:
    """Return the loop that has called a strategy of the old API; None for any other code."""
    if running := running_server():
        return ServerCaller(*running)
    for frame, _ in islice(walk_stack(sys._getframe(1)), _MAX_DEPTH):
        if _is_workflow(frame):
            variables = frame.f_locals
            try:
                return WorkflowCaller(variables["self"], variables["grid"], variables["context"])
            except KeyError as name:
                requirement = f"the variable {name} of {full_name('DefaultWorkflow')}"
                raise missing(requirement, _FEATURE) from None
    return None


def is_serving(thread_id: int) -> bool:
    """Return whether a ``Server`` or a ``DefaultWorkflow`` is still running in that thread."""
    frame = current_frames().get(thread_id)
    if frame is None:
        return False
    start = unwrap(old.start_grid).__code__
    return any(f.f_code is start or _is_workflow(f) for f, _ in walk_stack(frame))


def _is_workflow(frame: FrameType) -> bool:
    if frame.f_code.co_name != "__call__":
        return False
    workflow_cls = find("DefaultWorkflow")
    return workflow_cls is not None and frame.f_code is unwrap(workflow_cls.__call__).__code__


def _record_of(parameters: Any) -> ArrayRecord:
    """Return a model in the form in which a workflow keeps it."""
    arrays = (Array("", (), parameters.tensor_type, tensor) for tensor in parameters.tensors)
    return ArrayRecord({str(index): array for index, array in enumerate(arrays)})
