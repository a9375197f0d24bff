"""The two loops that call a strategy of Flower's old API: a ``Server``, and ``DefaultWorkflow``.

Flower tells a strategy nothing about its loop, so that comes from the call stack.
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
    """A ``Server`` that ``ServerApp(server_fn=...)`` runs. It is the ``owner`` of its run."""

    def __init__(self, server: Any, config: Any, grid: Grid) -> None:
        self.owner = self.server = server
        self.config = config
        self.grid = grid

    def history(self) -> Any | None:
        """Return the ``History`` in the ``fit`` that has called the strategy, if that has one."""
        for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
            if frame.f_code.co_name == "fit":
                for value in frame.f_locals.values():
                    if issubclass(type(value), old.History):
                        return value
        return None

    def model(self, given: Any) -> Any:
        """Return the ``Parameters`` that a call of the strategy's ``evaluate`` is about."""
        return given

    @contextmanager
    def running(self, initial: Any, close: Callable[[], None]) -> Iterator[None]:
        """Call ``close`` once when ``fit`` has returned; it may stop before the last round."""
        server = self.server
        if not hasattr(server, "disconnect_all_clients"):
            raise missing("Server.disconnect_all_clients", FEATURE)

        def disconnect(*args: Any, **kwargs: Any) -> None:  # Flower's next call
            del server.disconnect_all_clients
            close()
            server.disconnect_all_clients(*args, **kwargs)

        # It outlasts the block: if a Server has caught the run's error, close raises it again.
        server.disconnect_all_clients = disconnect
        yield


class WorkflowCaller:
    """A ``DefaultWorkflow``. Its ``LegacyContext`` is the ``owner`` of its run.

    The workflow's own steps copy each model into messages. So a ``Server`` takes these steps
    instead: it makes the same calls of the strategy, and passes on whatever that returns.
    """

    def __init__(self, workflow: Any, grid: Grid, context: Any) -> None:
        self.owner = context
        self.server = old.Server(client_manager=context.client_manager, strategy=context.strategy)
        self.config = context.config
        self.grid = grid
        self._workflow = workflow
        self._round = 0

    def own_steps(self) -> dict[str, Any]:
        """Return the arguments of the workflow that are not Flower's default steps."""
        plain = old.DefaultWorkflow()
        steps = {name: getattr(self._workflow, name) for name in _STEPS}
        return {name: step for name, step in steps.items() if step is not getattr(plain, name)}

    def history(self) -> Any:
        """Return the ``History`` of the context."""
        return self.owner.history

    def model(self, given: Any) -> Any:
        """Return the ``Parameters`` that a call of the strategy's ``evaluate`` is about."""
        return given if given.tensors else self.server.parameters

    @contextmanager
    def running(self, initial: Any, close: Callable[[], None]) -> Iterator[None]:
        """Take the workflow's steps in the block, and call ``close`` after the last one.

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
        found = self.server.fit_round(server_round=self._round, timeout=None)
        if found is None:
            return
        parameters, metrics, _ = found
        if parameters:
            self.server.parameters = parameters
        self.history().add_metrics_distributed_fit(server_round=self._round, metrics=metrics)

    def _evaluate(self) -> None:
        found = self.server.evaluate_round(server_round=self._round, timeout=None)
        if found is None or found[0] is None:
            return
        loss, metrics, _ = found
        self.history().add_loss_distributed(server_round=self._round, loss=loss)
        self.history().add_metrics_distributed(server_round=self._round, metrics=metrics)


OldCaller = ServerCaller | WorkflowCaller


def old_caller() -> OldCaller | None:
    """Return the loop that has called a strategy of the old API; None for any other code."""
    if found := running_server():
        return ServerCaller(*found)
    for frame, _ in islice(walk_stack(sys._getframe(1)), MAX_DEPTH):
        if _is_workflow(frame):
            variables = frame.f_locals
            try:
                return WorkflowCaller(variables["self"], variables["grid"], variables["context"])
            except KeyError as name:
                what = f"the variable {name} of {full_name('DefaultWorkflow')}"
                raise missing(what, FEATURE) from None
    return None


def is_serving(thread_id: int) -> bool:
    """Return whether one of the loops is still at work in a thread."""
    # A collection inside this call can deadlock CPython 3.11 (python/cpython#106883).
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
    return any(one.f_code is start or _is_workflow(one) for one, _ in walk_stack(frame))


def _is_workflow(frame: FrameType) -> bool:
    if frame.f_code.co_name != "__call__":
        return False
    kind = find("DefaultWorkflow")
    return kind is not None and frame.f_code is unwrap(kind.__call__).__code__


def _record_of(parameters: Any) -> ArrayRecord:
    """Return a model in the form in which a workflow keeps it."""
    arrays = (Array("", (), parameters.tensor_type, tensor) for tensor in parameters.tensors)
    return ArrayRecord({str(place): array for place, array in enumerate(arrays)})
