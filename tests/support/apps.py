"""A small ClientApp that trains quadratics, and a function that runs it in this process.

Node i trains in round t with ``local_update(z, i, t)``, a pure function of float64 vectors. The
app applies it to the tensors of a Flower record, so ``reference.dense`` can recompute whole runs.
"""

from __future__ import annotations

import copy
import socket
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Error,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod
from numpy.typing import NDArray

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import ErrorCode, from_record
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import GossipResult
from flwr_gossip.strategies.strategy import Decentralized

Vector = NDArray[np.float64]
Update = Callable[[Vector, int, int], Vector]

SHAPES: Mapping[str, tuple[int, ...]] = {"w": (2, 3), "b": (4,), "scale": (), "empty": (0, 2)}
"""The model: a matrix, a vector, a scalar and a tensor without elements."""

TIMEOUT_S = 240.0
"""The ``timeout`` of a run. A node waits up to a quarter of it for another one that is working."""

SIZE = sum(int(np.prod(shape)) for shape in SHAPES.values())


def initial(dtype: str = "float32", seed: int = 7) -> ArrayRecord:
    """Return the initial arrays that the runs start from."""
    return to_record(np.random.default_rng(seed).normal(size=SIZE), dtype)


@contextmanager
def wide_matrix() -> Iterator[None]:
    """Give the model's matrix so many numbers that "bf16" and "fp16" round it."""
    with patch.dict(SHAPES, w=(8, 9)), patch(f"{__name__}.SIZE", SIZE - 2 * 3 + 8 * 9):
        yield


def to_record(vector: Vector, dtype: str) -> ArrayRecord:
    """Return the vector as a record of the tensors of ``SHAPES``."""
    arrays, start = {}, 0
    for name, shape in SHAPES.items():
        size = int(np.prod(shape))
        piece = vector[start : start + size].reshape(shape).astype(dtype)
        arrays[name] = Array(np.asarray(piece))
        start += size
    return ArrayRecord(arrays)


def to_vector(record: ArrayRecord) -> Vector:
    """Return all tensors of a record as one float64 vector.

    This avoids ``Array.numpy``, which parses a header with ``ast``. In CPython 3.11 that can fail
    if several threads do it at the same time (python/cpython#106905).
    """
    arrays = from_record(record).values()
    return np.concatenate([array.astype(np.float64).ravel() for array in arrays])


def local_update(z: Vector, node: int, round: int) -> Vector:
    """Return h after a gradient step on the node's own quadratic, which changes with the round."""
    curvature = 1.0 + 0.5 * np.cos(np.arange(z.size) + node)
    target = np.sin(np.arange(z.size) * (node + 1.0) + 0.1 * round)
    return z - 0.2 * curvature * (z - target)


@dataclass
class Calls:
    """A record of the calls of an app.

    ``trained`` has (node, round) in order of arrival. ``given`` and ``evaluated`` map (node, round)
    to the model that the train or evaluate function received.
    """

    trained: list[tuple[int, int]] = field(default_factory=list)
    given: dict[tuple[int, int], Vector] = field(default_factory=dict)
    evaluated: dict[tuple[int, int], Vector] = field(default_factory=dict)
    configs: list[dict[str, Any]] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)


class Crash(BaseException):
    """Ends the client of a :class:`CrashingApp` as if its process had died.

    An ordinary exception in the train function costs only one round.
    """


class CrashingApp(ClientApp):
    """Answers a :class:`Crash` with an error reply, as a SuperNode does."""

    on_message: Callable[[Message], object] | None = None
    """Sees each message before the mods do, also those that come over a lease."""

    def __call__(self, message: Message, context: Context) -> Message:
        """Run the app."""
        if self.on_message:
            self.on_message(message)
        try:
            return super().__call__(message, context)
        except Crash as crash:
            return Message(Error(ErrorCode.CLIENT_APP_CRASHED, str(crash)), reply_to=message)


def quadratic_app(
    calls: Calls | None = None,
    *,
    update: Update = local_update,
    mods: list[Mod] | None = None,
    train_mods: list[Mod] | None = None,
    before_train: Callable[[int, int], None] = lambda node, round: None,
) -> ClientApp:
    """Return an app whose node i (its partition-id) trains with ``update(z, i, round)``.

    ``before_train(node, round)`` may raise or sleep. ``train_mods`` are only those of its training.
    Without ``calls``, the app can be pickled.
    """
    app = CrashingApp(mods=[gossip_mod] if mods is None else mods)

    @app.train(mods=train_mods)
    def train(msg: Message, ctxt: Context) -> Message:
        node, record, config = _unpack(msg, ctxt)
        round = int(config["server-round"])
        before_train(node, round)
        z = to_vector(record)
        if calls is not None:
            with calls.lock:
                calls.trained.append((node, round))
                calls.given[node, round] = z
                calls.configs.append(copy.deepcopy(dict(config)))
        h = update(z, node, round)
        metrics = MetricRecord({"loss": float(node + round), "num-examples": node + 1})
        content = RecordDict({"arrays": to_record(h, _dtype(record)), "metrics": metrics})
        return Message(content, reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        node, record, config = _unpack(msg, ctxt)
        z = to_vector(record)
        if calls is not None:
            with calls.lock:
                calls.evaluated[node, int(config["server-round"])] = z
        metrics = MetricRecord({"first": float(z[0]), "num-examples": node + 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def _unpack(msg: Message, ctxt: Context) -> tuple[int, ArrayRecord, ConfigRecord]:
    (record,) = msg.content.array_records.values()
    (config,) = msg.content.config_records.values()
    return int(ctxt.node_config["partition-id"]), record, config


def _dtype(record: ArrayRecord) -> str:
    return str(record["w"].dtype)


def play(
    strategy: Decentralized,
    app: ClientApp,
    num_nodes: int,
    num_rounds: int,
    arrays: ArrayRecord | None = None,
    *,
    grid: Mapping[str, Any] | None = None,
    grid_type: type[InProcessGrid] = InProcessGrid,
    **start: Any,
) -> GossipResult:
    """Run ``strategy`` over ``num_nodes`` nodes of ``app`` in this process."""
    arrays = initial() if arrays is None else arrays
    with grid_type(app, num_nodes, **(grid or {})) as opened:
        return strategy.start(opened, arrays, num_rounds, **{"timeout": TIMEOUT_S, **start})


@contextmanager
def peers(number: int) -> Iterator[list[PeerHost]]:
    """Run real peers on loopback."""
    with ExitStack() as stack:
        yield [stack.enter_context(PeerHost()) for _ in range(number)]


def shifting_app(size: Any = lambda node, round: 0, shift: float = 0.0) -> ClientApp:
    """Return an app for any model, with a travelling record of ``size(node, round)`` numbers."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, round = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        given = msg.content["arrays"].items()
        moved = {k: Array(np.asarray(0.9 * v.numpy() + (0.1 * node + shift))) for k, v in given}
        metrics = MetricRecord({"num-examples": 1 + (node * round) % 5})
        content = RecordDict({"arrays": ArrayRecord(moved), "metrics": metrics})
        if count := size(node, round):
            content["extra"] = ArrayRecord({"values": Array(np.ones(count))})
        return Message(content, reply_to=msg)

    return app


def over_grpc(hosts: Sequence[PeerHost]) -> dict[str, Any]:
    """Return the options of an ``InProcessGrid`` in which each node has a thread and a peer."""
    return {
        "max_workers": len(hosts),
        "node_config": lambda node: {"gossip-peer": hosts[node].local_address},
    }


@contextmanager
def by_flower() -> Iterator[None]:
    """Let the runs in the block have no leases, so that the grid carries each order."""
    with patch("flwr_gossip.strategies.runtimes.deployment.can_lease", return_value=False):
        yield


@contextmanager
def unreachable_server(hosts: Sequence[PeerHost]) -> Iterator[None]:
    """Let the ServerApp get a refusal when it calls these peers. Their clients give up soon."""
    address_of, wait_for_call = PeerAddress.of, OrderInbox.wait_for_call

    def address(reply: JoinReply) -> PeerAddress:
        real = address_of(reply)
        is_cut_off = any(real.address == host.address for host in hosts)
        return replace(real, address=refusing) if is_cut_off else real

    def wait(desk: OrderInbox, timeout_s: float) -> bool:
        is_cut_off = any(desk._local == host.local_address for host in hosts)
        return wait_for_call(desk, 0.2 if is_cut_off else timeout_s)

    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))  # nobody else can take the port, and nobody listens
        refusing = f"127.0.0.1:{bound.getsockname()[1]}"
        with (
            patch.object(PeerAddress, "of", address),
            patch.object(OrderInbox, "wait_for_call", wait),
        ):
            yield


def deployed(
    strategy: Decentralized,
    hosts: Sequence[PeerHost],
    calls: Calls | None,
    rounds: int,
    **app: Any,
) -> GossipResult:
    """Train ``quadratic_app(calls, **app)`` as in a deployment, with threads for SuperNodes."""
    client = quadratic_app(calls, **app)
    return play(strategy, client, len(hosts), rounds, initial("float64"), grid=over_grpc(hosts))


def first_of(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Evaluate a model by its first number, as an ``evaluate_fn``."""
    return MetricRecord({"first": float(to_vector(arrays)[0])})
