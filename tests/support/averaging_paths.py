"""Train one small problem on each path by which the package can average models.

A *path* is a kind of ``Averaging`` with a run for which ``clients/assembly.py`` chooses it, or the
vectorized simulation. ``tests/conformance/test_training_options.py`` takes each option along all of
them.
"""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.typing import Mod

from flwr_gossip import Mixer
from flwr_gossip.addons.secure.client.group_mean import GroupMean
from flwr_gossip.addons.secure.client.open_mean import OpenMean
from flwr_gossip.addons.secure.client.ordered_mean import OrderedMean
from flwr_gossip.addons.secure.client.unmasked_mean import UnmaskedMean
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.all_reduce import AllReduce
from flwr_gossip.clients.exchange.custom_mixer import CustomMixer
from flwr_gossip.clients.exchange.shared_mean import MIN_SLOTS, SharedMean
from flwr_gossip.clients.exchange.whole_models import WholeModels
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.strategies import GossipResult
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import TIMEOUT_S, by_flower, over_grpc, play
from support.reference import Vector

ROUNDS = 3

# ----- the problem

COLUMNS = {"w": slice(0, 300), "b": slice(300, 304)}
"""The place of each array in a model's vector. Codecs would not round a much smaller "w"."""

X0 = np.random.default_rng(0).normal(size=304)
_CURVATURES = np.random.default_rng(1).uniform(0.5, 1.5, size=(2 * MIN_SLOTS, X0.size))
_TARGETS = np.random.default_rng(2).normal(size=_CURVATURES.shape)
_LEARNING_RATE = 0.4

METRICS = {
    "num-examples": 1 + np.arange(len(_TARGETS)),
    "quality": 3 - np.arange(len(_TARGETS)) % 3,
    "one": np.ones(len(_TARGETS), int),
}
"""The train metrics of each node."""


def local_step(z: Vector, node: int) -> Vector:
    """Return h after a gradient step on the node's own quadratic."""
    return z - _LEARNING_RATE * _CURVATURES[node] * (z - _TARGETS[node])


def as_record(vector: Vector) -> ArrayRecord:
    """Return a model's arrays, without those that are NaN."""
    arrays = {name: vector[columns] for name, columns in COLUMNS.items()}
    return to_record({name: array for name, array in arrays.items() if not np.isnan(array).any()})


def as_vector(record: ArrayRecord) -> Vector:
    """Return a model's numbers, with NaN for the arrays that it lacks."""
    vector = np.full_like(X0, np.nan)
    for name, array in from_record(record).items():
        vector[COLUMNS[name]] = array
    return vector


# ----- the paths


@dataclass(frozen=True, eq=False)
class Path:
    """A run whose models are averaged by the class ``averaging``; None if it is vectorized."""

    name: str
    averaging: type | None
    topology: str
    num_slots: int
    options: Mapping[str, Any] = field(default_factory=dict)
    has_threads: bool = False
    has_peers: bool = False
    tolerance: float = 1e-9
    fallbacks: int = 0
    """The number of nodes in a round that may leave their sum to ``WholeModels``."""
    is_directed: bool = False


class WeightedMean(Mixer):
    """Computes what the nodes would without a mixer."""

    def mix(self, own, others, context):
        """Return the sum of the models, with the topology's weights."""
        models = [own, *others]
        return {name: sum(m.weight * m.arrays[name] for m in models) for name in own.arrays}, {}


_PATIENT = {"peer_timeout": TIMEOUT_S, "rounds_per_message": ROUNDS}
_SECURE = {"secure": True}

WHOLE_RING = Path("WholeModels, ring", WholeModels, "ring", 5)
WHOLE_COMPLETE = Path("WholeModels, complete", WholeModels, "complete", 4)
SHARED_MEAN = Path("SharedMean", SharedMean, "complete", MIN_SLOTS, fallbacks=1)  # its first reader
ALL_REDUCE = Path("AllReduce", AllReduce, "complete", 4, _PATIENT, has_peers=True)
CUSTOM_MIXER = Path("CustomMixer", CustomMixer, "ring", 4, {"mixer": WeightedMean()})
UNMASKED_MEAN = Path("UnmaskedMean", UnmaskedMean, "complete", 3, _SECURE, tolerance=1e-6)
GROUP_MEAN = Path(
    "GroupMean", GroupMean, "complete", 3, _SECURE | _PATIENT, has_threads=True, tolerance=1e-6
)
VECTORIZED_RING = Path("vectorized, ring", None, "ring", 5)
VECTORIZED_COMPLETE = Path("vectorized, complete", None, "complete", 4)

PATHS = (
    WHOLE_RING,
    WHOLE_COMPLETE,
    SHARED_MEAN,
    ALL_REDUCE,
    CUSTOM_MIXER,
    UNMASKED_MEAN,
    GROUP_MEAN,
    VECTORIZED_RING,
    VECTORIZED_COMPLETE,
)
RINGS = frozenset(path for path in PATHS if path.topology == "ring")
SECURE = frozenset(path for path in PATHS if "secure" in path.options)
VECTORIZED = frozenset(path for path in PATHS if path.averaging is None)

MASKED_PATHS = (
    Path("OpenMean", OpenMean, "complete", 4),
    Path("OpenMean, directed", OpenMean, "complete", 4, is_directed=True),
    Path("GroupMean, masked", GroupMean, "complete", 4, _PATIENT, has_peers=True),
    Path("OrderedMean", OrderedMean, "complete", 4, has_peers=True, is_directed=True),
)
"""The paths of ``serverless`` under its default masks. Their peers need TLS."""

AVERAGINGS = frozenset(path.averaging for path in PATHS + MASKED_PATHS if path.averaging)

# ----- the runs


@dataclass
class Run:
    """What can be seen of a run.

    Attributes
    ----------
    starts : dict of (node, round) to vector
        The models from which the clients have trained.
    averaged_by : dict of round to Counter
        How many of the round's averages each class has computed.
    result : GossipResult, optional
        The result of a run with clients.
    slot_models : (k, d) array, optional
        The mixed models after the last round of a vectorized run.
    """

    starts: dict[tuple[int, int], Vector] = field(default_factory=dict)
    averaged_by: dict[int, Counter[type]] = field(default_factory=lambda: defaultdict(Counter))
    result: GossipResult | None = None
    slot_models: Vector | None = None


def run_on(
    path: Path,
    strategy: Decentralized,
    num_nodes: int,
    hosts: Sequence[PeerHost],
    mods: Sequence[Mod] = (),
    has_straggler: bool = False,
) -> Run:
    """Train the problem on a path; ``mods`` are those of the train function.

    A straggler is the last node. On a simulated network, it trains at half the speed of the others.
    With real peers, it finishes round 2 only after another node has begun round 3.
    """
    network = None
    if has_straggler and not path.has_peers:
        network = Network(compute_s=[1.0] * (num_nodes - 1) + [2.0])
    if path in VECTORIZED:
        return Run(slot_models=_simulate(strategy, num_nodes, network))
    grid = {"max_workers": num_nodes if path.has_threads else 1, "network": network}
    if path.has_peers:
        grid = over_grpc(hosts[:num_nodes])
        mods = [*mods, _holding_back(num_nodes - 1)] if has_straggler else mods
    run = Run()
    app = _client_app(run.starts, mods)
    with _cheap_transport(), _counting_averages(run.averaged_by):
        run.result = play(strategy, app, num_nodes, ROUNDS, as_record(X0), grid=grid)
    return run


def _node_and_round(message: Message, context: Context) -> tuple[int, int]:
    return context.node_config["partition-id"], message.content["config"]["server-round"]


def _client_app(starts: dict[tuple[int, int], Vector], mods: Sequence[Mod]) -> ClientApp:
    app = ClientApp(mods=[gossip_mod])

    @app.train(mods=list(mods))
    def train(message: Message, context: Context) -> Message:
        node, round = _node_and_round(message, context)
        z = starts[node, round] = as_vector(message.content["arrays"])
        metrics = MetricRecord({name: int(values[node]) for name, values in METRICS.items()})
        content = RecordDict({"arrays": as_record(local_step(z, node)), "metrics": metrics})
        return Message(content, reply_to=message)

    return app


def _holding_back(straggler: int) -> Mod:
    """Return a mod that keeps a node in round 2 until another one has begun round 3."""
    is_overtaken = threading.Event()

    def mod(message: Message, context: Context, call_next: Callable[..., Message]) -> Message:
        node, round = _node_and_round(message, context)
        if round == 3:
            is_overtaken.set()
        if (node, round) == (straggler, 2):
            assert is_overtaken.wait(TIMEOUT_S / 2), "the others wait for the straggler"
        return call_next(message, context)

    return mod


@contextmanager
def _cheap_transport() -> Iterator[None]:
    """Do without leases, and without the process that ``overlap`` starts for each real client."""

    def connect_directly(*args: Any, **kwargs: Any) -> Any:
        return connect(*args, **kwargs | {"overlaps": False})

    with by_flower(), patch("flwr_gossip.clients.assembly.connect", connect_directly):
        yield


@contextmanager
def _counting_averages(averaged_by: dict[int, Counter[type]]) -> Iterator[None]:
    """Count each average for the class that has computed it.

    That is not always the class which the assembly has chosen: some pass the work on to
    ``WholeModels.sum_of`` if a round does not suit them.
    """
    thread, lock = threading.local(), threading.Lock()

    def counted(averaging: type) -> Callable[..., Any]:
        average = averaging.average

        def spy(self: Any, slot: int, round: int, *args: Any, **kwargs: Any) -> Any:
            thread.has_passed_on = False
            mixed = average(self, slot, round, *args, **kwargs)
            if not thread.has_passed_on or averaging is OpenMean:  # it replaces the numbers
                count(averaging, round)
            return mixed

        return spy

    def counted_sum(self: WholeModels, slot: int, round: int, *args: Any, **kwargs: Any) -> Any:
        thread.has_passed_on = True
        count(WholeModels, round)
        return sum_of(self, slot, round, *args, **kwargs)

    def count(averaging: type, round: int) -> None:
        with lock:
            averaged_by[round][averaging] += 1

    sum_of = WholeModels.sum_of
    with ExitStack() as stack:
        stack.enter_context(patch.object(WholeModels, "sum_of", counted_sum))
        for averaging in AVERAGINGS - {WholeModels}:
            stack.enter_context(patch.object(averaging, "average", counted(averaging)))
        yield


def _simulate(strategy: Decentralized, num_nodes: int, network: Network | None) -> Vector:
    """Return the slots' models after a vectorized run, whose SGD step is :func:`local_step`."""
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point

    def loss(outputs: Any, samples: Any) -> Any:
        curvatures, targets = samples[:, 0], samples[:, 1]
        return 0.5 * (curvatures * (outputs - targets) ** 2).sum(dim=1).mean()

    data = [
        (np.zeros((count, 1)), np.tile([_CURVATURES[node], _TARGETS[node]], (count, 1, 1)))
        for node, count in enumerate(METRICS["num-examples"][:num_nodes])
    ]
    settings = {"num_rounds": ROUNDS, "learning_rate": _LEARNING_RATE, "network": network}
    return simulate(Point(x=X0), loss, data, strategy, **settings).models.numpy()
