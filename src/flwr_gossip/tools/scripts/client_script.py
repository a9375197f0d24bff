"""Runs a node's client script in a thread, and executes the node's work in that thread.

The ClientApp of :mod:`.apps` starts the script, which blocks in its intercepted call of
``start_client`` or a simulation and serves jobs from a queue. So the client runs in the thread that
created it, as it would under Flower. A *turn* is one job for the node, such as a call of its
client. The states of seeded random generators can be saved after each turn, so that a new process
continues from them.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from logging import ERROR, WARNING
from queue import SimpleQueue
from threading import Lock, Thread
from typing import Any, TypeVar, cast

from flwr.app import ConfigRecord, Context

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import with_location

from .calls import StartCall
from .children import Children, Targets
from .process import Process, Start, refusing
from .randomness import SECRET_BYTES, Streams, generators_in

_RECORD = "script-generators"
_OWN_CHILDREN = (
    "{!r} starts its clients in threads or processes, but a node runs only one client. If they are "
    'made with target=FUNCTION, write client-target = "FUNCTION" in [tool.flwr.app.config]. '
    "Otherwise give client-command a script that starts one client."
)

T = TypeVar("T")


class ClientScript:
    """A script that waits in Flower's function, so that its ``with`` blocks stay open.

    ``make_process`` gets the function that replaces Flower's. Only one thread runs at a time:
    the caller waits for each job that it gives to the script's thread. If the script starts its
    clients as children with these ``targets``, it runs the one with the number ``node``.
    """

    def __init__(
        self, make_process: Callable[[Start, Children], Process], targets: Targets, node: int
    ) -> None:
        self._children = Children(targets, node, self._enter_child)
        self.process = make_process(self._serve, self._children)
        self._secret: bytes | None = None
        self._pid = os.getpid()
        self._serving = Lock()
        self._has_rival = False  # True once a second thread has called Flower
        self.call: StartCall
        self._jobs: SimpleQueue[Callable[[], Any] | None] = SimpleQueue()
        self._results: SimpleQueue[tuple[Any, BaseException | None]] = SimpleQueue()
        self._streams: Streams | None = None
        self._turn = 0

    def start(self, secret: bytes | None, parent_seed: bytes | None) -> None:
        """Run the script until it calls Flower, with its generators seeded from ``secret``.

        A script with children has ``parent_seed`` until it starts this node's, so that all nodes
        split the data alike.
        """
        self._secret = secret
        with self.process.active():
            self.process.generators.seed(parent_seed or secret)
            Thread(target=self._do, args=[self.process.run], daemon=True).start()
            call = self._result()
        if call is None and self._children.num_clients:
            raise self._too_many_nodes()
        if call is None:
            raise PlanError(f"{self.process.command!r} has ended without starting a client.")
        self.call = call

    def run(self, job: Callable[[], T]) -> T:
        """Return the result of a job in the script's thread; the process must be active."""
        self._jobs.put(job)
        result = self._result()
        if self._has_rival:
            raise PlanError(_OWN_CHILDREN.format(self.process.command))
        return cast(T, result)

    def finish(self) -> None:
        """Run the rest of the script."""
        try:
            with self.process.active():
                self._jobs.put(None)
                self._result()
        except Exception as error:
            log(WARNING, "%r failed after the run: %s", self.process.command, with_location(error))

    @contextmanager
    def resumed(self, context: Context) -> Iterator[None]:
        """Let the random generators go on from the node's last turn, in whichever process that was.

        The process must be active, and must have started with :func:`secret_of` this context.
        """
        record = context.state.config_records[_RECORD]
        del context.state[_RECORD]  # the script's client_fn gets this state
        turn = cast(int, record["turn"])
        streams = self._streams
        try:
            if streams is None:
                objects = self.run(
                    lambda: generators_in(
                        self.call.arguments.values(), self.process.project_modules()
                    )
                )
                streams = self._streams = Streams(self.process.generators, objects)
                if turn == 0:
                    self.process.generators.renew()
            if turn != self._turn:
                streams.resume(record)
            yield
        finally:
            self._turn = turn + 1
            header = {"run": record["run"], "secret": record["secret"], "turn": self._turn}
            context.state[_RECORD] = ConfigRecord(header | (streams.saved() if streams else {}))

    def _enter_child(self) -> None:
        self.process.generators.renew(secret=self._secret)

    def _too_many_nodes(self) -> PlanError:
        count = self._children.num_clients
        return PlanError(
            f"{self.process.command!r} has tried to start {count} clients, but none for this node. "
            f"If that is all of them, use `flwr-gossip simulate --nodes {count}`, or {count} "
            "SuperNodes."
        )

    def _result(self) -> Any:
        value, error = self._results.get()
        if error is not None:
            raise error
        return value

    def _do(self, job: Callable[[], Any]) -> None:
        try:
            self._results.put((job(), None))
        except BaseException as error:
            self._results.put((None, error))

    def _serve(self, name: str, /, *in_order: Any, **by_name: Any) -> None:
        """Do the node's jobs until the run ends.

        A script that connects again after the run waits for good, as it would without a server.
        """
        if os.getpid() != self._pid:  # a forked child, which no job can reach
            log(ERROR, _OWN_CHILDREN.format(self.process.command))
            os._exit(1)
        with refusing():
            if name == "start_server" and self._children.num_clients:
                raise self._too_many_nodes()
            if name == "start_server":
                raise PlanError(f"client-command {self.process.command!r} starts a server.")
            call = StartCall.of(name, in_order, by_name)
        if not self._serving.acquire(blocking=False):
            self._has_rival = True
            return
        try:
            self._results.put((call, None))
            for job in iter(self._jobs.get, None):
                self._do(job)
        finally:
            self._serving.release()


def secret_of(context: Context) -> bytes:
    """Return a node's seed for this run. Flower keeps a node's state on its own machine."""
    record = context.state.config_records.get(_RECORD)
    if record is None or record["run"] != str(context.run_id):  # a state may outlive its run
        secret = secrets.token_bytes(SECRET_BYTES)
        record = ConfigRecord({"run": str(context.run_id), "secret": secret, "turn": 0})
        context.state[_RECORD] = record
    return cast(bytes, record["secret"])
