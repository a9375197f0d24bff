"""Sites whose clients keep state, and a ServerApp that can die at any of its writes and calls."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.files import Journal
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.flower_internals import to_record as as_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import GossipResult
from flwr_gossip.strategies.loop.carrier import MessageCarrier
from flwr_gossip.strategies.loop.segment_metrics import SegmentMetrics
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from support.apps import Crash, CrashingApp, initial, local_update, over_grpc, to_record, to_vector


class Killed(BaseException):
    """Ends the ServerApp, which does nothing more."""


@dataclass
class Sites:
    """Nodes that train with local Adam. Each evaluation changes their state, and so the model."""

    num_nodes: int = 3
    hosts: list[PeerHost] = field(default_factory=list)
    examples: Callable[[int], int] = lambda node: node + 1
    before_train: Callable[[int, int], None] = lambda node, round: None
    is_connected: Callable[[int], bool] = lambda node: True
    trained: Counter[tuple[int, int]] = field(default_factory=Counter)
    """Node and round -> how often its training has ended."""
    steps: dict[tuple[int, int], int] = field(default_factory=dict)
    """Node and round -> the trainings that its state had seen before."""
    evaluations: dict[tuple[int, int], int] = field(default_factory=dict)
    """The same for its evaluations and queries."""
    is_off: bool = False
    """True while each ClientApp dies when it begins a training."""
    more_metrics: dict[str, float] = field(default_factory=dict)

    def app(self) -> CrashingApp:
        app = CrashingApp(mods=[gossip_mod])
        app.train()(self._train)
        app.evaluate()(self._evaluate)
        app.query()(self._evaluate)
        return app

    def start(self, strategy: Any, num_rounds: int, **start: Any) -> GossipResult:
        """Run with new contexts, as each run of Flower does."""
        self.is_off = False
        with self.grid() as grid:
            return strategy.start(grid, initial("float64"), num_rounds, timeout=1000, **start)

    def grid(self) -> InProcessGrid:
        sites = self

        class Grid(InProcessGrid):
            def get_node_ids(self) -> list[int]:
                ids = enumerate(super().get_node_ids())
                return [id for node, id in ids if sites.is_connected(node)]

        return Grid(self.app(), self.num_nodes, **(over_grpc(self.hosts) if self.hosts else {}))

    def blackout(self, strategy: Any, num_rounds: int, node: int, round: int) -> None:
        """Run until ``node`` begins ``round``; then the ServerApp and all ClientApps die."""
        before, publish = self.before_train, Exchange.publish

        def cut_power(*now: int) -> None:
            before(*now)
            if now == (node, round):
                self.is_off = True
                is_dead.set()

        def publish_unless_off(*arguments: Any) -> Any:
            if self.is_off:  # its state is saved already
                raise Crash("the machine is off")
            return publish(*arguments)

        with (
            patch.object(self, "before_train", cut_power),
            patch.object(Exchange, "publish", publish_unless_off),
            mortal(lambda _: False) as is_dead,
            pytest.raises(Killed),
        ):
            self.start(strategy, num_rounds)

    def _train(self, msg: Message, ctxt: Context) -> Message:
        node, state = int(ctxt.node_config["partition-id"]), ctxt.state
        config = msg.content["config"]
        round = int(config["server-round"])
        assert not any("bookmark" in key for key in state)
        counts = state.setdefault("counts", ConfigRecord({"steps": 0, "evaluations": 0}))
        self.steps[node, round] = counts["steps"]
        self.evaluations[node, round] = counts["evaluations"]
        counts["steps"] += 1  # so a death leaves the state half changed
        self.before_train(node, round)
        if self.is_off:
            raise Crash("the machine is off")
        z = to_vector(msg.content["arrays"])
        gradient = z - local_update(z, node, round) + 0.01 * counts["evaluations"]
        adam = from_record(state["adam"]) if "adam" in state else {"m": 0.0, "v": 0.0}
        m, v = 0.9 * adam["m"] + 0.1 * gradient, 0.99 * adam["v"] + 0.01 * gradient**2
        state["adam"] = as_record({"m": m, "v": v})
        rate = config.get("rate", 0.1) / (1 - 0.9 ** counts["steps"])
        h = to_record(z - rate * m / (np.sqrt(v) + 0.1), "float64")
        self.trained.update([(node, round)])
        metrics = MetricRecord({"loss": float(z @ z), "num-examples": self.examples(node)})
        metrics.update(self.more_metrics)
        return Message(RecordDict({"arrays": h, "metrics": metrics}), reply_to=msg)

    def _evaluate(self, msg: Message, ctxt: Context) -> Message:
        counts = ctxt.state.setdefault("counts", ConfigRecord({"steps": 0, "evaluations": 0}))
        counts["evaluations"] += 1
        z = to_vector(msg.content.get("arrays", ArrayRecord()) or initial())
        metrics = MetricRecord({"norm": float(z @ z), "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    def twice(self) -> list[tuple[int, int]]:
        """Return the nodes and rounds that were trained more than once."""
        return sorted(key for key, count in self.trained.items() if count > 1)


@contextmanager
def deployed_sites(
    num_nodes: int = 3, stores: Path | None = None, own_key: bool = False, **more: Any
) -> Iterator[Sites]:
    """Yield sites with a peer each."""
    with ExitStack() as stack:
        folders = [stores and Store(stores / str(node)) for node in range(num_nodes)]
        hosts = [stack.enter_context(PeerHost(store=store, own_key=own_key)) for store in folders]
        yield Sites(num_nodes, hosts, **more)


@contextmanager
def mortal(dies_at: Callable[[str], bool]) -> Iterator[threading.Event]:
    """Kill the ServerApp at the first write or call for which ``dies_at`` is true.

    It also dies at its next one after the event is set, which it is from its death on.
    """
    is_dead, main = threading.Event(), threading.current_thread()

    def step(name: str) -> None:
        if threading.current_thread() is main and (is_dead.is_set() or dies_at(name)):
            is_dead.set()
            raise Killed(name)

    def watched(owner: type, method: str, describe: Callable[..., str]) -> Any:
        original = getattr(owner, method)

        def call(self: Any, *arguments: Any, **named: Any) -> Any:
            name = describe(*arguments)
            step(f"before {name}")
            result = original(self, *arguments, **named)
            step(f"after {name}")
            return result

        return patch.object(owner, method, call)

    def order_name(order: Any, *_: Any) -> str:
        if hasattr(order, "round"):
            return f"evaluation {order.round}"
        return f"training {order.first}" if order.has_rounds else f"tasks {order.last}"

    def line_name(line: dict[str, Any]) -> str:
        return f"line {line.get('type', 'head')} {line.get('rounds', line).get('last', '')}".strip()

    with (
        watched(Journal, "append", line_name),
        watched(Checkpoint, "_write_model", lambda name, _: f"file {name}"),
        watched(MessageCarrier, "carry_out", order_name),
        watched(PendingMessages, "pull", lambda: "nothing"),
        watched(PendingMessages, "push", lambda messages: "push" if messages else "nothing"),
        watched(SegmentMetrics, "add_rounds", lambda _: "interim report"),
    ):
        yield is_dead


def assert_same(result: GossipResult, unbroken: GossipResult) -> None:
    """Check the model, and the metrics that also show the private layers."""
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(unbroken.arrays), 0, 1e-12)
    for name in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        got, expected = getattr(result, name), getattr(unbroken, name)
        assert list(got) == list(expected), name
        for round, metrics in expected.items():
            found = [got[round][key] for key in metrics]
            np.testing.assert_allclose(found, list(metrics.values()), 1e-12)
    assert (result.failures, result.missing_models) == ({}, [])
