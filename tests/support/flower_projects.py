"""One small deterministic project in both of Flower's APIs, to run with and without a server."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field

import numpy as np
import pytest
from flwr import common
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.serverapp import ServerApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from support.apps import CrashingApp, over_grpc, peers

SIZES = [10, 300, 25, 70, 5, 140]
INITIAL = [np.linspace(-1.0, 1.0, 6).reshape(2, 3), np.zeros(2)]

EVERYWHERE = pytest.mark.parametrize("over_peers", [False, True], ids=["simulated", "peers"])


def with_initial(strategy):
    """Give a strategy of the old API the first model, which a secure run takes from no site."""
    if hasattr(strategy, "initial_parameters"):
        strategy.initial_parameters = common.ndarrays_to_parameters(INITIAL)
    return strategy


@dataclass
class Project:
    """``calls`` has the kind, the round, the node and the config of each call of a client."""

    num_nodes: int = 4
    rounds: int = 5
    failures: frozenset = frozenset()  # of (node, round)
    over_peers: bool = False
    initial: list = field(default_factory=lambda: INITIAL)
    hosts: list | None = None  # peers of the test's own
    before_train: Callable = lambda node, round: None
    calls: list = field(default_factory=list)
    messages: int = 0
    simulated: dict = field(default_factory=dict)  # the grid's network and max_seconds

    def train(self, arrays, node, round, config):
        self.calls.append(("train", round, node, dict(config)))
        self.before_train(node, round)
        if (node, round) in self.failures:
            raise RuntimeError("the disk is gone")
        rate = config.get("rate", 0.3) + config.get("proximal_mu", config.get("proximal-mu", 0.0))
        return [array + rate * (np.sin(array + node) + node - array) for array in arrays]

    def loss(self, arrays, node, round, config):
        self.calls.append(("evaluate", round, node, dict(config)))
        return float(sum(((array - node) ** 2).sum() for array in arrays))

    def asked(self, kind):
        """Return round -> the nodes that were called."""
        found = {}
        for _, round, node in sorted(call[:3] for call in self.calls if call[0] == kind):
            found.setdefault(round, []).append(node)
        return found

    def start(self, strategy, **arguments):
        """Run a strategy of the Message API, and return its result."""
        with ExitStack() as stack:
            grid = self._grid(stack, self._message_app())
            return strategy.start(grid, ArrayRecord(self.initial), self.rounds, **arguments)

    def serve(self, strategy, server=Server, manager=SimpleClientManager):
        """Run a strategy of the old API, and return the final arrays and the history."""
        fitted = []
        one = server(client_manager=manager(), strategy=strategy)
        fit = one.fit
        one.fit = lambda **arguments: fitted.append(fit(**arguments)) or fitted[0]
        parts = ServerAppComponents(server=one, config=ServerConfig(num_rounds=self.rounds))
        with ExitStack() as stack:
            grid = self._grid(stack, ClientApp(self._client, mods=[gossip_mod]))
            ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
        return common.parameters_to_ndarrays(one.parameters), fitted[0][0]

    def _grid(self, stack, app):
        project, options = self, {"max_workers": 1, **self.simulated}
        if self.over_peers or self.hosts:
            options = over_grpc(self.hosts or stack.enter_context(peers(self.num_nodes)))

        class Counting(InProcessGrid):
            def call(self, message):
                project.messages += 1
                return super().call(message)

        return stack.enter_context(Counting(app, self.num_nodes, **options))

    def _message_app(self):
        app = CrashingApp(mods=[gossip_mod])

        def read(message, context):
            config = message.content["config"]
            node = context.node_config["partition-id"]
            return (
                message.content["arrays"].to_numpy_ndarrays(),
                node,
                config["server-round"],
                config,
            )

        @app.train()
        def train(message, context):
            given = read(message, context)
            metrics = {"num-examples": SIZES[given[1] % 6], "before": float(given[0][0].sum())}
            records = {
                "arrays": ArrayRecord(self.train(*given)),
                "train-metrics": MetricRecord(metrics),
                "about": ConfigRecord({"site": f"site {given[1]}"}),
            }
            return Message(RecordDict(records), reply_to=message)

        @app.train("unasked")
        def train_unasked(message, context):
            return Message(RecordDict({"arrays": ArrayRecord(self.initial)}), reply_to=message)

        @app.train("size")
        @app.query()
        def query(message, context):
            about = MetricRecord({"size": SIZES[context.node_config["partition-id"] % 6]})
            return Message(RecordDict({"about": about}), reply_to=message)

        @app.evaluate()
        def evaluate(message, context):
            given = read(message, context)
            metrics = {"num-examples": 3 + given[1], "loss": self.loss(*given)}
            return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

        return app

    def _client(self, context):
        return _Client(self, context.node_config["partition-id"]).to_client()


@dataclass
class _Client(NumPyClient):
    """One class for all calls: Flower searches all subclasses of its base for each message."""

    project: Project
    node: int

    def get_parameters(self, config):
        return self.project.initial

    def fit(self, parameters, config):
        trained = self.project.train(parameters, self.node, config.get("round", 0), config)
        metrics = {"site": f"site {self.node}", "before": float(parameters[0].sum())}
        return trained, SIZES[self.node % 6], metrics

    def evaluate(self, parameters, config):
        loss = self.project.loss(parameters, self.node, config.get("round", 0), config)
        return loss, 3 + self.node, {"loss": 2 * loss, "is_good": self.node > 0}


def assert_close(found, wanted):
    found, wanted = (
        one.to_numpy_ndarrays() if isinstance(one, ArrayRecord) else one for one in (found, wanted)
    )
    for ours, theirs in zip(found, wanted, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=1e-9, atol=1e-12)
