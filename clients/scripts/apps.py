"""The ServerApp and the ClientApp that stand in for the ``start_*`` calls of scripts."""

from __future__ import annotations

import os
import re
import shlex
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from logging import INFO, WARNING
from pathlib import Path
from queue import SimpleQueue
from threading import Event, RLock, Thread
from typing import Any

from flwr.app import ConfigRecord, Context, Message
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from ...server_free.errors import PlanError, one_line
from ...server_free.flower_internals import (
    ClientAppCallable,
    Mod,
    client_of,
    is_installed_app,
    is_simulation,
    old,
    start_grid,
)
from ...server_free.logs import WaitLog, log
from ...server_free.runs.writer import RUNS_VARIABLE
from ...server_free.simulation.in_process import InProcessGrid
from .old_bundles import warn_of_old_bundle
from .process import Process, copied, seed_generators

_STARTED = "script-started"
_REGISTRATION_S = 10.0
_CONNECTION_S = 86_400.0  # as long as Flower's server waits for the clients of the same script


class Scripts:
    """The two apps of a project that consists of scripts; ``flwr-gossip convert`` writes its use.

    The run config names the scripts: ``server-command``, and ``client-command`` unless the server's
    script calls ``start_simulation``.

    Parameters
    ----------
    app_file : str
        A file next to pyproject.toml, usually ``__file__``. The scripts' paths start there.
    """

    def __init__(self, app_file: str) -> None:
        self._root = Path(app_file).resolve().parent

    def server_app(self, wrap: Callable[[Any], Any]) -> ServerApp:
        """Return an app that runs the server's script, with ``wrap(strategy)`` as its strategy."""
        app = ServerApp()
        app.main()(partial(_serve, self._root, wrap))
        return app

    def client_app(self, mods: Sequence[Mod] = ()) -> ClientApp:
        """Return an app that runs a node's script up to Flower's call, and then its client."""
        return ClientApp(_client, mods=[*mods, partial(_take_turn, self._root)])


class _Client:
    """A node's script. It waits in Flower's function, so that its ``with`` blocks stay open."""

    def __init__(self, root: Path, command: str, context: Context) -> None:
        self.process = Process(root, command, partial(_directory, root, context), self._start)
        self._events: SimpleQueue[Any] = SimpleQueue()
        self._ended = Event()
        self.arguments: dict[str, Any] = {}

    def start(self, seed: int | None) -> None:
        """Run the script until it calls Flower."""
        with self.process.active():
            seed_generators(seed)
            Thread(target=self._run, daemon=True).start()
            event = self._events.get()
        if isinstance(event, BaseException):
            raise event
        if event is None:
            raise PlanError(f"{self.process.command!r} has ended without starting a client.")
        self.arguments = event

    def finish(self) -> None:
        """Run the rest of the script."""
        with self.process.active():
            self._ended.set()
            event = self._events.get()
        if isinstance(event, BaseException):
            log(WARNING, "%r failed after the run: %s", self.process.command, one_line(event))

    def _run(self) -> None:
        try:
            self.process.run()
            self._events.put(None)
        except BaseException as error:
            self._events.put(error)

    def _start(self, name: str, *unused: Any, **arguments: Any) -> None:
        # A script that connects again after the run waits for good, as it would without a server.
        ended = Event() if self._ended.is_set() else self._ended
        if name == "start_server":
            raise PlanError(f"client-command {self.process.command!r} starts a server.")
        if "client_fn" not in arguments and unused:
            arguments["client"] = unused[-1]
        self._events.put(arguments)
        ended.wait()


@dataclass
class _Nodes:
    """The nodes of this process. They take turns, since a script's state is the interpreter's."""

    lock: RLock = field(default_factory=RLock)
    clients: dict[tuple[int, int | None], _Client] = field(default_factory=dict)  # by run and node
    local: dict[str, Any] | None = None  # the arguments of a server's call in this process
    client_fn: Any = None  # of the node whose turn it is


_nodes = _Nodes()


def _serve(root: Path, wrap: Callable[[Any], Any], grid: Grid, context: Context) -> None:
    warn_of_old_bundle(root)
    is_sharded = any(one.__name__ == "ShardedGrid" for one in type(grid).__mro__)  # it needs Ray
    is_local = isinstance(grid, InProcessGrid) and not is_sharded
    calls: list[str] = []

    def start(name: str, *unused: Any, **given: Any) -> Any:
        if name not in ("start_server", "start_simulation"):
            raise PlanError(f"server-command {command!r} starts a client.")
        calls.append(name)
        if not is_local:
            _tell_of_restarts(calls)
        server = given.get("server")
        strategy = server.strategy if server else given.get("strategy") or old.FedAvg()
        _await_nodes(grid, given.get("num_clients"), getattr(strategy, "min_available_clients", 1))
        parts = {key: given.get(key) for key in ("server", "config", "client_manager")}
        with ExitStack() as stack:
            if server:
                stack.callback(server.set_strategy, strategy)
                server.set_strategy(wrap(strategy))
            if is_local:
                _nodes.local = given
                stack.callback(_forget_nodes)
            history = start_grid(grid=grid, strategy=None if server else wrap(strategy), **parts)
            for client in _nodes.clients.values() if is_local else ():
                client.finish()
        return history

    command = str(context.run_config.get("server-command", ""))
    process = Process(root, command, partial(_directory, root, context), start)
    runs = os.environ.get(RUNS_VARIABLE, "runs")
    runs = runs and str(Path(runs).expanduser().absolute())
    with process.active():
        os.environ[RUNS_VARIABLE] = runs  # not in the script's working directory
        if not is_local:
            seed_generators(context.run_id)  # as at the nodes, which must split the data alike
        process.run()
    if not calls:
        raise PlanError(f"server-command {command!r} has ended without starting a server.")


def _forget_nodes() -> None:
    _nodes.local = None
    _nodes.clients.clear()


def _tell_of_restarts(calls: list[str]) -> None:
    if calls[-1] == "start_server":
        text = (
            "A node runs its script again in each new process, on a SuperNode for each message. "
            "What its client keeps between rounds (an optimizer's state, counters, layers that it "
            "does not send) is then lost, and the code after start_client does not run. "
            "`flwr-gossip simulate` keeps both."
        )
        log(WARNING, text)
    elif len(calls) == 1:
        log(INFO, "Each node runs the script up to start_simulation, with its side effects.")
    else:
        raise PlanError(
            "the script calls start_simulation again, but nodes in other processes only have the "
            "clients of the first call. Use `flwr-gossip simulate`, or one run for each call."
        )


def _await_nodes(grid: Grid, exactly: int | None, at_least: int) -> None:
    """Wait for the nodes that the script expects; raise ``PlanError`` if they cannot come."""
    wanted = exactly or at_least
    waiting = WaitLog()
    deadline = time.monotonic() + (_REGISTRATION_S if is_simulation(grid) else _CONNECTION_S)
    known = grid.num_nodes if isinstance(grid, InProcessGrid) else 0  # also those that are offline
    while (found := known or len(list(grid.get_node_ids()))) < wanted:
        if known or time.monotonic() > deadline:
            break
        waiting.update(f"waiting for {wanted} nodes, of which {found} are connected")
        time.sleep(0.2)
    if found < wanted or (exactly and found > exactly):
        raise PlanError(
            f"the script has {'num_clients' if exactly else 'min_available_clients'}={wanted}, but "
            f"there are {found} nodes. Use `flwr-gossip simulate --nodes {wanted}`, `flwr run "
            f"--federation-config num-supernodes={wanted}`, or {wanted} SuperNodes."
        )


def _take_turn(root: Path, message: Message, context: Context, call: ClientAppCallable) -> Message:
    """Call a node's client in the state of its script (a Flower mod)."""
    with _nodes.lock, ExitStack() as stack:
        is_pair = bool(context.run_config.get("client-command"))
        arguments = _nodes.local
        if is_pair or arguments is None:
            arguments = _enter(root, context, is_pair, stack)
        client_fn = arguments.get("client_fn")
        if not is_pair:
            if client_fn is None:
                raise PlanError("client-command is missing in [tool.flwr.app.config].")
            _filled("{partition-id}", context)  # Flower would pass the node's id instead
            client_fn = stack.enter_context(copied(client_fn))
        _nodes.client_fn = client_fn or (lambda context: arguments["client"])
        return call(message, context)


def _enter(root: Path, context: Context, is_pair: bool, stack: ExitStack) -> dict[str, Any]:
    """Activate a node's script, which starts if need be, and return its arguments for Flower."""
    key = context.run_id, context.node_id if is_pair else None
    is_new = key not in _nodes.clients
    if is_new:
        client = _Client(root, _command(context, is_pair), context)
        # With the same seed, a random split of the data is the same after each restart.
        client.start(None if _nodes.local is not None else context.run_id + (key[1] or 0))
        _nodes.clients[key] = client
    stack.enter_context(_nodes.clients[key].process.active())
    if is_new and _nodes.local is None:
        if _STARTED in context.state or not is_pair:
            seed_generators(None)  # or else each round would draw the same batches
        context.state[_STARTED] = ConfigRecord()
    return _nodes.clients[key].arguments


def _client(context: Context) -> Any:
    return client_of(_nodes.client_fn, context)


def _command(context: Context, is_pair: bool) -> str:
    """Return the command of a node. With several, separated by " ; ", each node has its own."""
    key = "client-command" if is_pair else "server-command"
    commands = str(context.node_config.get(key, context.run_config.get(key, ""))).split(" ; ")
    node = int(_filled("{partition-id}", context)) if len(commands) > 1 else 0
    if node >= len(commands):
        raise PlanError(f"{key} has {len(commands)} scripts, and none for partition-id {node}.")
    return _filled(commands[node], context)


def _filled(command: str, context: Context) -> str:
    """Replace ``{key}`` and ``{key+1}`` with the values in the node config."""

    def value(match: re.Match[str]) -> str:
        if match[1] not in context.node_config:
            raise PlanError(
                f"the node config has no {match[1]}, which the script needs. Start the SuperNode "
                f"with --node-config '{match[1]}=...'."
            )
        found = context.node_config[match[1]]
        return shlex.quote(str(int(found) + int(match[2]) if match[2] else found))

    return re.sub(r"(?<!\$)\{([A-Za-z][\w-]*)(\+\d+)?\}", value, command)


def _directory(root: Path, context: Context, script: Path) -> Path:
    """Return the working directory. An installed app has no data files, but its project has."""
    config = {**context.run_config, **context.node_config}
    project = Path(str(config.get("project-dir", root)))
    inner = config.get("working-dir", ".") or script.parent.relative_to(root)
    if "project-dir" in context.node_config or (is_installed_app(root) and project.is_dir()):
        root = project
    directory = root / str(inner)
    if not directory.is_dir():
        raise PlanError(f"{directory} is no directory: check project-dir and working-dir.")
    return directory
