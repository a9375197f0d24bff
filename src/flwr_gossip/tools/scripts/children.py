"""Runs a script that starts its clients, and perhaps its server, in processes or threads.

These are the script's children. When it runs as a Flower app, the server and each node run a copy
of the script, with ``multiprocessing.Process.start`` and ``Thread.start`` patched. Each copy runs
only its own child, in the script's thread, and skips the other children.

The run config names the children's functions as ``client-target`` and ``server-target``, for
``Process(target=...)`` or ``Thread(target=...)``. Node 0 runs the first client that the script
starts, node 1 the second, and so on, so use as many nodes as the script has clients. Pools and
executors are refused. A script that starts clients for several runs, such as a loop over
experiments, ends with an error.

Each node runs the script up to its own client, with the side effects. The random numbers until then
are the same everywhere, so that all nodes split the data alike, and the server knows them. The
children cannot exchange data through queues.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from inspect import unwrap
from multiprocessing.process import BaseProcess
from pathlib import Path
from threading import Thread
from typing import Any

from flwr.app import Context

from flwr_gossip.server_free.errors import PlanError

from .folders import is_own
from .process import refusing

SEVERAL_RUNS = (
    "the script starts clients for more than one run, but each node runs only one of them. Let it "
    "start one server and its clients, and run it once for each experiment."
)

_STARTS = {kind: kind.start for kind in (BaseProcess, Thread)}


@dataclass(frozen=True)
class Targets:
    """The names of the functions that a script gives its children; "" if there is none."""

    client: str
    server: str

    @staticmethod
    def of(context: Context) -> Targets:
        """Return the names in a run's config."""
        config = context.run_config
        return Targets(str(config.get("client-target", "")), str(config.get("server-target", "")))


class Children:
    """Selects which child a copy of a script runs: the client of ``node``, or with None the server.

    A node's client is the child with its number, counted from 0 in the order of their starts.
    ``on_entry`` is called just before that child runs.
    """

    def __init__(
        self, targets: Targets, node: int | None, on_entry: Callable[[], None] = lambda: None
    ) -> None:
        self._targets = targets
        self._node = node
        self._on_entry = on_entry
        self.num_clients = 0  # that the script has tried to start so far
        self._has_waited = False  # for the end of a client

    def replacements(self, project: Path) -> dict[tuple[Any, str], Any]:
        """Return the methods to put in place of ``start``; none if the script has no children.

        Only functions in the folder ``project`` count: a library may have one of the same name.
        """
        if not self._targets.client:
            return {}
        return {(kind, "start"): self._method(start, project) for kind, start in _STARTS.items()}

    def _method(self, start: Callable[[Any], None], project: Path) -> Callable[[Any], None]:
        return lambda child: self._start(child, _target_name(child, project), start)

    def _start(self, child: Any, name: str | None, start: Callable[[Any], None]) -> None:
        if name not in (self._targets.client, self._targets.server):
            start(child)  # such as a DataLoader's worker
            return
        # The child has ended, or has never run, by the time the script looks at it.
        child.join = child.terminate = child.kill = lambda timeout=None: None
        if name == self._targets.server:
            if self._node is None:
                child.run()
            return
        child.join = self._join_client
        self.num_clients += 1
        if self.num_clients - 1 == self._node:
            if self._has_waited:  # so this client never trains together with the earlier ones
                with refusing():
                    raise PlanError(SEVERAL_RUNS)
            self._on_entry()
            child.run()
            raise SystemExit  # the rest of the script is the parent's

    def _join_client(self, timeout: float | None = None) -> None:
        if timeout is None:
            self._has_waited = True


def _target_name(child: Any, project: Path) -> str | None:
    target = getattr(child, "_target", None)
    while isinstance(target, partial):
        target = target.func
    code = getattr(unwrap(target), "__code__", None) if callable(target) else None
    return code.co_name if code and is_own(Path(code.co_filename), project) else None
