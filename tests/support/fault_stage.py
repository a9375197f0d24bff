"""The infrastructure of the stress tests: the app, the faults, and the expected results.

A client reports its node and round to the stage, a socket of the test, before and after it
trains. The stage then causes the fault. So each fault happens at a known point of the run.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.peers.client import missing as missing_module
from flwr_gossip.server_free.peers.client.deadlines import FetchDeadline
from flwr_gossip.server_free.peers.types import FetchTimeouts, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.strategies import GossipResult
from support.apps import Vector, local_update
from support.process_grid import Machine, ProcessGrid, machines
from support.reference import weights

__all__ = ["Fault", "Stage", "difference", "initial", "replay", "staged", "traces"]

SIZE = 6000
"""Number of float64 values in the model: 48 kB, more than the proxies forward at a time."""

ASK_S = 30.0
"""How long a client waits until its fault has happened."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault at one node and round, before or after the training.

    ``what`` is an action of the client itself (``exit``, ``exit-midway``, ``exit-soon``, ``raise``,
    ``nan``, ``shape``, ``sleep``) or a method of :class:`Stage`. ``value`` is a number of seconds
    or of repetitions.
    """

    node: int
    round: int
    what: str
    value: float = 0.0
    after: bool = False


def initial() -> ArrayRecord:
    """Return the initial arrays."""
    return _record(np.random.default_rng(5).normal(size=SIZE))


def _record(vector: Vector) -> ArrayRecord:
    return ArrayRecord({"w": Array(np.asarray(vector, np.float64))})


def make_app(folder: str, faults: Sequence[Fault], struck_s: float | None = None) -> ClientApp:
    """Return the ClientApp; for ``struck_s`` see :func:`staged`."""
    if struck_s is not None:
        _give_up_sooner({fault.node for fault in faults}, struck_s)
    logging.getLogger("flwr").setLevel(logging.CRITICAL)  # the result of a run reports its problems
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, round = (
            int(ctxt.node_config["partition-id"]),
            int(msg.content["config"]["server-round"]),
        )
        z = msg.content["arrays"]["w"].numpy().astype(np.float64)
        write_atomic(Path(folder) / f"trace-{node}-{round}.bin", [z.tobytes()])
        h = local_update(z, node, round)
        for after in (False, True):
            for fault in faults:
                if (fault.node, fault.round, fault.after) == (node, round, after):
                    h = _suffer(fault, folder, h)
        content = RecordDict({"arrays": _record(h), "metrics": MetricRecord({"num-examples": 1})})
        return Message(content, reply_to=msg)

    return app


def _give_up_sooner(nodes: Collection[int], silence_s: float) -> None:
    """Let this client process wait only ``silence_s`` for the peers of ``nodes``."""

    def deadline(id: ModelId, address: str, timeouts: FetchTimeouts, *more: Any) -> FetchDeadline:
        if id.node in nodes:
            timeouts = replace(timeouts, silence_s=silence_s)
        return FetchDeadline(id, address, timeouts, *more)

    missing_module.FetchDeadline = deadline  # type: ignore[assignment,misc]


def _suffer(fault: Fault, folder: str, h: Vector) -> Vector:
    match fault.what:
        case "exit":
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit-soon":
            threading.Timer(fault.value, os.kill, (os.getpid(), signal.SIGKILL)).start()
        case "exit-midway":
            threading.Timer(fault.value, os.kill, (os.getpid(), signal.SIGKILL)).start()
            time.sleep(60.0)
        case "raise":
            raise RuntimeError("out of memory")
        case "nan":
            return np.full_like(h, np.nan)
        case "shape":
            return h[:-1]
        case "sleep":
            time.sleep(fault.value)
        case _:
            _ask_stage(folder, fault)
    return h


def _ask_stage(folder: str, fault: Fault) -> None:
    """Ask the stage for a fault, and return when it has happened."""
    with socket.socket(socket.AF_UNIX) as line:
        line.settimeout(ASK_S)
        line.connect(f"{folder}/stage.sock")
        line.sendall(json.dumps([fault.what, fault.node, fault.value]).encode() + b"\n")
        line.recv(1)


@dataclass
class Stage:
    """Causes the faults of machines and connections; a context manager."""

    folder: Path
    machines: Sequence[Machine]
    timers: list[threading.Timer] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)

    def __enter__(self) -> Self:
        stage = self

        class Handler(socketserver.StreamRequestHandler):
            def handle(self) -> None:
                what, node, value = json.loads(self.rfile.readline())
                try:
                    getattr(stage, what.replace("-", "_"))(stage.machines[node], value)
                except Exception as error:  # reported through the run that it spoils
                    stage.errors.append(f"{what} of node {node}: {error!r}")
                with suppress(OSError):  # the client that asked may be dead already
                    self.wfile.write(b".")

        address = str(self.folder / "stage.sock")
        self._server = socketserver.ThreadingUnixStreamServer(address, Handler)
        self._server.daemon_threads = True
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        for timer in self.timers:
            timer.cancel()
            timer.join(30.0)
        self._server.shutdown()
        self._server.server_close()

    def later(self, seconds: float, call: Callable[[], None]) -> None:
        """Run ``call`` after ``seconds``."""
        timer = threading.Timer(seconds, call)
        self.timers.append(timer)
        timer.start()

    # ----- faults; a value of 0 means for good

    def kill_peer(self, machine: Machine, seconds: float) -> None:
        """Kill the peer, and restart it after ``seconds``."""
        machine.kill_peer()
        if seconds:
            self.later(seconds, machine.start_peer)

    def kill_machine(self, machine: Machine, seconds: float) -> None:
        """Kill the peer and the client, and restart the machine after ``seconds``."""
        machine.kill()
        if seconds:
            self.later(seconds, machine.start)

    def freeze_peer(self, machine: Machine, seconds: float) -> None:
        """Freeze the peer, as when a machine swaps or sleeps."""
        machine.signal_peer(signal.SIGSTOP)
        if seconds:
            self.later(seconds, lambda: machine.signal_peer(signal.SIGCONT))

    def mute(self, machine: Machine, seconds: float) -> None:
        """Accept connections, but let no data pass."""
        self._mode(machine, "mute", seconds)

    def cut(self, machine: Machine, seconds: float) -> None:
        """End all connections, and all new ones."""
        self._mode(machine, "cut", seconds)

    def halve(self, machine: Machine, times: float) -> None:
        """Cut the next answers in the middle, also on open connections."""
        machine.line.cuts += [SIZE * 4] * int(times)
        self._mode(machine, "cut", 0.0)
        self._mode(machine, "open", 0.0)

    def flip(self, machine: Machine, times: float) -> None:
        """Flip one bit in each of the next answers."""
        machine.line.flips += int(times)

    @staticmethod
    def _set(machine: Machine, mode: str) -> None:
        machine.network.run(machine.line.set_mode(mode))

    def _mode(self, machine: Machine, mode: str, seconds: float) -> None:
        self._set(machine, mode)
        if seconds:
            self.later(seconds, lambda: self._set(machine, "open"))


@contextmanager
def staged(
    num_nodes: int,
    faults: Sequence[Fault],
    skew_s: Sequence[float] = (),
    error_replies: bool = True,
    struck_s: float | None = None,
    **options: object,
) -> Iterator[tuple[Stage, ProcessGrid]]:
    """Start the machines, the stage and a grid over them; ``options`` are those of the peers.

    With ``struck_s``, clients wait so long for the silent peer of a node that has a fault, and the
    strategy's ``peer_timeout`` holds for the others only.
    """
    with machines(num_nodes, skew_s, **options) as (folder, started):
        arguments = (str(folder), tuple(faults), struck_s)
        grid = ProcessGrid(started, make_app, arguments, error_replies)
        with Stage(folder, started) as stage, grid:
            yield stage, grid


# ----- expected results


def traces(folder: Path) -> dict[tuple[int, int], Vector]:
    """Return (node, round) -> the model z that its train function received."""
    found = {}
    for file in folder.glob("trace-*.bin"):
        _, node, round = file.stem.split("-")
        found[int(node), int(round)] = np.frombuffer(file.read_bytes(), np.float64)
    return found


def difference(result: GossipResult, z: dict[int, NDArray[np.float64]]) -> float:
    """Return the largest difference between the result's arrays and the reference."""
    served = z[result.served_round][list(result.served_slots)].mean(axis=0)
    return float(np.abs(result.arrays["w"].numpy() - served).max())


def replay(result: GossipResult, num_rounds: int) -> dict[int, NDArray[np.float64]]:
    """Return round -> mixed models (k, d) of the run's plan, without the missing ones.

    This is the dense reference H = train(W @ H). If no model of a row arrived, it uses the
    replacement that the run reported.
    """
    plan, x0 = result.plan, initial()["w"].numpy()
    if plan is None:
        raise ValueError("the result has no plan: no round was played")
    lost: dict[tuple[int, int], list[MissingModel]] = {}
    for one in result.missing_models:
        lost.setdefault((one.round, one.reader_slot), []).append(one)
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    h = {0: np.tile(x0, (plan.num_slots, 1))}
    z = {0: h[0].copy()}
    for round in range(1, num_rounds + 1):
        h[round] = h[round - 1].copy()
        active = plan.active(round)
        for slot, node in enumerate(active):
            if node != VACANT:
                h[round][slot] = local_update(z[round - 1][slot], node, round)
        w = weights(plan, round, missing)
        z[round] = w @ h[round]
        for slot in np.flatnonzero(~w.any(axis=1)):
            z[round][slot] = _instead(lost.get((round, int(slot)), []), plan, h)
    return z


def _instead(missing: Sequence[MissingModel], plan: Plan, h: dict[int, Any]) -> Vector:
    """Return the replacement for a row without any model."""
    if not missing:  # the slot had no holder, so nobody asked for this row
        return h[0][0]
    node, round = missing[0].used_node, missing[0].used_round
    if node is None or round is None:
        return h[0][0]
    return h[round][plan.slot(node, round)]
