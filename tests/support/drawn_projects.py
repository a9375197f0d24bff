"""Seeded projects whose strategies compute several means, in both of Flower's APIs.

Everything is a function of the project, the site and the round. So plain Flower is the oracle for
the models that each site may be sent, and a training that is repeated gives the same numbers.

Each layer begins with a tag that trainings, means and noise leave alone. Every training and every
noise adds a random direction of its own, from which a test can tell the members of any mean.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import EvaluateIns, FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import InProcessGrid, gossip_mod
from flwr_gossip.server_free.simulation.in_process import FIRST_NODE_ID
from support.apps import TIMEOUT_S, CrashingApp

Layers = list[np.ndarray]

LAYERS = BODY, HEAD = 0, 1
TAG = np.array([2.25, -1.5, 3.125, 1.75])
EXAMPLES = (10, 300, 25, 70, 45, 140, 95, 210)
MEANS = ("clusters", "left out, sent", "layers", "one", "logged", "left out, logged", "flower's")
NOISES = ("aggregate_train", "configure_train", "evaluate_fn")


@dataclass(frozen=True)
class Project:
    """The sites, their model, and the choices of their strategy.

    ``means`` is one of ``MEANS``:

    - "flower's": FedAvg itself, and no subclass. "one": a subclass with the same mean.
    - "logged": it also reads the mean with equal weights.
    - "left out": also a mean without each of three sites, for a log or for that site to evaluate.
    - "clusters": the even and the odd sites each get only their own mean.
    - "layers": the head is averaged without the first site.

    ``noise`` is the function of ``NOISES`` that adds noise to the global model, if any.
    """

    means: str = "one"
    noise: str = ""
    sites: int = 4
    rounds: int = 4
    size: int = 256
    dtype: str = "float32"
    is_old_api: bool = False
    is_by_hand: bool = False
    samples: bool = False
    evaluates: bool = False
    has_evaluate_fn: bool = False
    failures: frozenset[tuple[int, int]] = frozenset()  # of (site, round)
    seed: int = 0

    def direction(self, layer: int, *name: int) -> np.ndarray:
        """Return random numbers that leave the tag alone."""
        numbers = np.random.default_rng([layer, *name]).standard_normal(self.size)
        numbers[: TAG.size] = 0
        return numbers

    def initial(self) -> Layers:
        return [self._tagged(self.direction(layer, 1)) for layer in LAYERS]

    def update(self, layer: int, site: int, round: int) -> np.ndarray:
        return self.direction(layer, 2, site, round)

    def noise_of(self, layer: int, round: int) -> np.ndarray:
        return self.direction(layer, 3, round)

    def trained(self, model: Layers, site: int, round: int) -> Layers:
        return [self._tagged(model[k] / 2 + self.update(k, site, round)) for k in LAYERS]

    def with_noise(self, model: Layers, round: int) -> Layers:
        return [(model[k] + self.noise_of(k, round)).astype(self.dtype) for k in LAYERS]

    def sample(self, round: int, trains: bool) -> list[int]:
        """Return the sites of a round. Each cluster has some: one alone would be a mere sample."""
        sites = list(range(self.sites))
        if not self.samples:
            return sites
        rng = random.Random(f"{self.seed} {round} {trains}")
        fewest = 1 if not trains else 2 if self.means == "clusters" else 3
        chosen = set(rng.sample(sites, rng.randint(fewest, self.sites - 1)))
        if self.means == "clusters":
            for cluster in (sites[::2], sites[1::2]):
                chosen.update(rng.sample(cluster, 1 + trains))
        return sorted(chosen)

    def hands_out_global_model(self, trains: bool) -> bool:
        return self.means != "clusters" and (trains or self.means != "left out, sent")

    def _tagged(self, numbers: np.ndarray) -> np.ndarray:
        return np.concatenate([TAG, numbers[TAG.size :]]).astype(self.dtype)


def draw(seed: int) -> Project:
    """Return a project. Consecutive seeds go through all kinds of means, and both APIs."""
    rng, means = random.Random(seed), MEANS[seed % len(MEANS)]
    is_subclass = means != "flower's"
    is_old_api = seed % 2 == 1
    noise = rng.choice(["", "", *NOISES])
    if means in ("one", "flower's"):
        noise = NOISES[seed // len(MEANS) % 2] if is_subclass else "" if is_old_api else NOISES[2]
    sites = rng.randint(4, 6)
    failures = {(rng.randrange(sites), round) for round in (2, 3) if rng.random() < 0.5}
    return Project(
        means,
        noise="" if means == "clusters" else noise,
        sites=sites,
        rounds=3 if means.startswith("left out") else 4,
        dtype=rng.choice(["float32", "float64"]),
        is_old_api=is_old_api,
        is_by_hand=is_subclass and rng.random() < 0.5,
        samples=is_subclass and rng.random() < 0.5,
        evaluates=means == "left out, sent" or rng.random() < 0.5,
        has_evaluate_fn=noise == "evaluate_fn" or rng.random() < 0.5,
        failures=frozenset(failures | ({(1, 3)} if means == "clusters" else set())),
        seed=seed,
    )


class _Choices:
    """The strategy's logic. A subclass for each API adds ``layers``, ``model`` and ``by_flower``.

    It reads and keeps no model without need, since either makes the ServerApp fetch it.
    """

    def __init__(self, project: Project, **options: Any) -> None:
        super().__init__(**options)
        self.project = project
        self.clusters: dict[int, Any] = {}
        self.left_out: dict[int, Any] = {}
        self.logged = 0.0

    def models(self, round: int, model: Any, trains: bool) -> dict[int, Any]:
        """Return site -> the model that it is sent."""
        project = self.project
        sites = project.sample(round, trains)
        if project.means == "clusters":
            return {site: self.clusters.get(site % 2, model) for site in sites}
        if project.means == "left out, sent" and not trains:
            left_out, self.left_out = self.left_out, {}
            return left_out
        if project.noise == "configure_train" and trains:
            model = self.model(project.with_noise(self.layers(model), round))
        return dict.fromkeys(sites, model)

    def aggregate(self, round: int, replies: Mapping[int, Any]) -> Any:
        """Return the next global model, given site -> its reply."""
        project, sites = self.project, sorted(replies)
        mean = partial(self._mean, round, replies)
        if len(sites) < 2:  # the mean of a single reply is refused
            return None
        model = mean(sites)
        if project.means == "clusters":
            for cluster in (0, 1):
                members = [site for site in sites if site % 2 == cluster]
                if len(members) > 1:
                    self.clusters[cluster] = mean(members)
        elif project.means == "logged":
            body = sum(self.trained(replies[site])[BODY] for site in sites) / len(sites)
            self.logged += float(body[-1])
        elif project.means == "layers" and len(sites) > 2:
            model = self.model([self.layers(model)[BODY], self.layers(mean(sites[1:]))[HEAD]])
        elif project.means.startswith("left out") and len(sites) > 2:
            for site in sites[:3]:
                without = mean([other for other in sites if other != site])
                if project.means == "left out, sent":
                    self.left_out[site] = without
                else:
                    self.logged += float(self.layers(without)[BODY][-1])
        if project.noise == "aggregate_train":
            return self.model(project.with_noise(self.layers(model), round))
        return model

    def _mean(self, round: int, replies: Mapping[int, Any], sites: Sequence[int]) -> Any:
        if not self.project.is_by_hand:
            return self.by_flower(round, [replies[site] for site in sites])
        total = sum(EXAMPLES[site] for site in sites)
        models = {site: self.trained(replies[site]) for site in sites}
        return self.model([sum(EXAMPLES[s] / total * models[s][k] for s in sites) for k in LAYERS])


class _Strategy(_Choices, FedAvg):
    def layers(self, model):
        return model.to_numpy_ndarrays()

    def model(self, layers):
        return ArrayRecord(layers)

    def trained(self, reply):
        return reply.content["arrays"].to_numpy_ndarrays()

    def by_flower(self, round, replies):
        return FedAvg.aggregate_train(self, round, replies)[0]

    def configure_train(self, server_round, arrays, config, grid):
        messages = super().configure_train(server_round, arrays, config, grid)
        return self._with_models(messages, self.models(server_round, arrays, trains=True))

    def configure_evaluate(self, server_round, arrays, config, grid):
        messages = super().configure_evaluate(server_round, arrays, config, grid)
        return self._with_models(messages, self.models(server_round, arrays, trains=False))

    def aggregate_train(self, server_round, replies):
        good = {site_of(r.metadata.src_node_id): r for r in replies if not r.has_error()}
        return self.aggregate(server_round, good), None

    def _with_models(self, messages, models):
        chosen = []
        for message in messages:
            node, type = message.metadata.dst_node_id, message.metadata.message_type
            if site_of(node) in models:
                content = {"arrays": models[site_of(node)], "config": message.content["config"]}
                chosen.append(Message(RecordDict(content), node, type))
        return chosen


class _OldStrategy(_Choices, OldFedAvg):
    def layers(self, model):
        return parameters_to_ndarrays(model)

    def model(self, layers):
        return ndarrays_to_parameters(layers)

    def trained(self, reply):
        return parameters_to_ndarrays(reply[1].parameters)

    def by_flower(self, round, replies):
        return OldFedAvg.aggregate_fit(self, round, replies, [])[0]

    def configure_fit(self, server_round, parameters, client_manager):
        pairs = super().configure_fit(server_round, parameters, client_manager)
        return self._with_models(pairs, self.models(server_round, parameters, True), FitIns)

    def configure_evaluate(self, server_round, parameters, client_manager):
        pairs = super().configure_evaluate(server_round, parameters, client_manager)
        return self._with_models(pairs, self.models(server_round, parameters, False), EvaluateIns)

    def aggregate_fit(self, server_round, results, failures):
        return self.aggregate(server_round, {site_of(r[0].node_id): r for r in results}), {}

    def evaluate(self, server_round, parameters):
        if self.project.noise == "evaluate_fn" and server_round:
            noisy = self.project.with_noise(self.layers(parameters), server_round)
            parameters.tensors = self.model(noisy).tensors
        return super().evaluate(server_round, parameters)

    def _with_models(self, pairs, models, instruction):
        return [
            (proxy, instruction(models[site_of(proxy.node_id)], given.config))
            for proxy, given in pairs
            if site_of(proxy.node_id) in models
        ]


def site_of(node_id: int) -> int:
    return node_id - FIRST_NODE_ID


def strategy_of(project: Project) -> Any:
    """Return a new strategy for a project."""
    options: dict[str, Any] = {"fraction_evaluate": float(project.evaluates)}
    if project.is_old_api:
        options |= {
            "initial_parameters": ndarrays_to_parameters(project.initial()),
            "on_fit_config_fn": _config,
            "on_evaluate_config_fn": _config,
            "evaluate_fn": _old_evaluate_fn if project.has_evaluate_fn else None,
        }
    if project.means == "flower's":
        return (OldFedAvg if project.is_old_api else FedAvg)(**options)
    return (_OldStrategy if project.is_old_api else _Strategy)(project, **options)


def _config(round: int) -> dict[str, int]:
    return {"server-round": round}


def _old_evaluate_fn(round: int, layers: Layers, config: Any) -> tuple[float, dict[str, Any]]:
    return float(layers[BODY][-1]), {}


def _evaluate_fn(project: Project, round: int, arrays: ArrayRecord) -> MetricRecord:
    layers = arrays.to_numpy_ndarrays()
    if project.noise == "evaluate_fn" and round:
        for name, noisy in zip(list(arrays), project.with_noise(layers, round), strict=True):
            arrays[name] = Array(noisy)
    return MetricRecord({"last": float(layers[BODY][-1])})


class Call(NamedTuple):
    """A call of a site's train or evaluate function, and the model that it was given."""

    site: int
    round: int
    trains: bool
    model: Layers


@dataclass
class Federation:
    """Runs a project, and records the ``calls`` of its sites.

    The sites in ``gone`` are not connected, and those in ``broken`` fail in every training.
    """

    project: Project
    grid: Mapping[str, Any] = field(default_factory=dict)
    on_message: Callable[[Message], object] | None = None
    calls: list[Call] = field(default_factory=list)
    gone: set[int] = field(default_factory=set)
    broken: set[int] = field(default_factory=set)
    result: Any = None
    """The latest result of the Message API."""

    def run(self, wrap: Callable[[Any], Any] = lambda strategy: strategy) -> Layers:
        """Run a new strategy inside ``wrap``, and return the final model."""
        project, gone = self.project, self.gone

        class Grid(InProcessGrid):
            def get_node_ids(self) -> Iterable[int]:
                return [id for id in super().get_node_ids() if site_of(id) not in gone]

        strategy = wrap(strategy_of(project))
        with Grid(self._app(), project.sites, **self.grid) as grid:
            if project.is_old_api:
                server = Server(client_manager=SimpleClientManager(), strategy=strategy)
                parts = ServerAppComponents(server=server, config=ServerConfig(project.rounds))
                ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
                return parameters_to_ndarrays(server.parameters)
            evaluate_fn = partial(_evaluate_fn, project) if project.has_evaluate_fn else None
            initial = ArrayRecord(project.initial())
            self.result = strategy.start(
                grid, initial, project.rounds, timeout=TIMEOUT_S, evaluate_fn=evaluate_fn
            )
            return self.result.arrays.to_numpy_ndarrays()

    def train(self, site: int, round: int, model: Layers) -> Layers:
        self.calls.append(Call(site, round, True, model))
        if site in self.broken or (site, round) in self.project.failures:
            raise OSError("the data disk is not mounted")
        return self.project.trained(model, site, round)

    def loss(self, site: int, round: int, model: Layers) -> float:
        self.calls.append(Call(site, round, False, model))
        return float(model[HEAD][-1])

    def _app(self) -> ClientApp:
        app = CrashingApp(self._client if self.project.is_old_api else None, mods=[gossip_mod])
        app.on_message = self.on_message
        if self.project.is_old_api:
            return app

        def unpack(message: Message, context: Context) -> tuple[int, int, Layers]:
            site, config = context.node_config["partition-id"], message.content["config"]
            return site, config["server-round"], message.content["arrays"].to_numpy_ndarrays()

        @app.train()
        def train(message: Message, context: Context) -> Message:
            site, round, model = unpack(message, context)
            arrays = ArrayRecord(self.train(site, round, model))
            metrics = MetricRecord({"num-examples": EXAMPLES[site]})
            return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

        @app.evaluate()
        def evaluate(message: Message, context: Context) -> Message:
            metrics = {"num-examples": 1, "loss": self.loss(*unpack(message, context))}
            return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

        return app

    def _client(self, context: Context) -> Any:
        return _Client(self, context.node_config["partition-id"]).to_client()


@dataclass
class _Client(NumPyClient):
    federation: Federation
    site: int

    def fit(self, parameters, config):
        trained = self.federation.train(self.site, config["server-round"], parameters)
        return trained, EXAMPLES[self.site], {}

    def evaluate(self, parameters, config):
        return self.federation.loss(self.site, config["server-round"], parameters), 1, {}
