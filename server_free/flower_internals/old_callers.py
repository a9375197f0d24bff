"""Adapters for the loops that call a strategy of Flower's old API: ``Server``, ``DefaultWorkflow``.

``addons/bridge/old_api.py`` needs the calling loop's grid, config and history, and a callback
when the loop ends. Flower passes none of these to a strategy, so the loop is found on the call
stack. An adapter's ``owner`` is the object that identifies the run.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import unwrap
from itertools import islice
from traceback import walk_stack
from types import FrameType
from typing import Any
from unittest.mock import patch

from flwr.app import Array, ArrayRecord
from flwr.serverapp import Grid

from .lookup import find, full_name, missing
from .old_server import FEATURE, MAX_DEPTH, WORKFLOW_MODEL, old, running_server

_STEPS = ("fit_workflow", "evaluate_workflow")


class ServerCaller:
    """The adapter for a ``Server`` (the ``owner``) that ``ServerApp(server_fn=...)`` runs."""

    def __init__(self, server: Any, config: Any, grid: Grid) -> None:
        self.owner = self.server = server
        self.config = config
        self.grid = grid

    def history(self) -> Any | None:
        """Return the ``History`` among the locals of the calling ``fit``, if there is one."""
        for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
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
            raise missing("Server.disconnect_all_clients", FEATURE)

        def disconnect(*args: Any, **kwargs: Any) -> None:  # Flower calls this after fit
            del server.disconnect_all_clients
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
            self._evaluate()
            if self._round == self.config.num_rounds:
                close()
                context.state[WORKFLOW_MODEL] = _record_of(self.server.parameters)

        if not self.server.parameters.tensors:  # else it has the result of a resumed run
            self.server.parameters = initial
        self.owner.state[WORKFLOW_MODEL] = ArrayRecord()
        with patch.multiple(self._workflow, fit_workflow=self._fit, evaluate_workflow=evaluate):
            yield

    def _fit(self, grid: Grid, context: Any) -> None:
        self._round += 1
        outcome = self.server.fit_round(server_round=self._round, timeout=None)
        if outcome is None:
            return
        parameters, metrics, _ = outcome
        if parameters:
            self.server.parameters = parameters
        self.history().add_metrics_distributed_fit(server_round=self._round, metrics=metrics)

    def _evaluate(self) -> None:
        outcome = self.server.evaluate_round(server_round=self._round, timeout=None)
        if outcome is None or outcome[0] is None:
            return
        loss, metrics, _ = outcome
        self.history().add_loss_distributed(server_round=self._round, loss=loss)
        self.history().add_metrics_distributed(server_round=self._round, metrics=metrics)


OldCaller = ServerCaller | WorkflowCaller


def old_caller() -> OldCaller | None:
    """Return the loop that has called a strategy of the old API; None for any other code."""
    if running := running_server():
        return ServerCaller(*running)
    for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
        if _is_workflow(frame):
            variables = frame.f_locals
            try:
                return WorkflowCaller(variables["self"], variables["grid"], variables["context"])
            except KeyError as name:
                requirement = f"the variable {name} of {full_name('DefaultWorkflow')}"
                raise missing(requirement, FEATURE) from None
    return None


def is_serving(thread_id: int) -> bool:
    """Return whether a ``Server`` or a ``DefaultWorkflow`` is still running in that thread."""
    # A garbage collection inside this call can deadlock CPython 3.11 (python/cpython#106883).
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frame = sys._current_frames().get(thread_id)
    finally:
        if was_enabled:
            gc.enable()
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
