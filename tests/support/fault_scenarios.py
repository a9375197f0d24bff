"""The scenarios of ``tests/stress/faults.py``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.fault_stage import Fault

__all__ = ["DEADLINE_S", "ROUNDS", "SCENARIOS", "Scenario"]

NODES, ROUNDS, SEGMENT = 5, 12, 6
DEADLINE_S = 0.8
Draw = Callable[[np.random.Generator, Plan], tuple[Fault, ...]]


def ring(seed: int) -> Decentralized:
    """Return Gossip on a ring, in two messages."""
    return Gossip("ring", **_options(seed))


def directed(seed: int) -> Decentralized:
    """Return Gossip on a directed ring, where nodes can be several rounds apart."""
    return Gossip("directed-ring", **_options(seed))


def teleport(k: int, topology: str) -> Callable[[int], Decentralized]:
    """Return Teleportation with ``k`` active nodes."""
    return lambda seed: Teleportation(k, topology, **_options(seed))


def _options(seed: int) -> Any:
    return {
        "seed": seed,
        "rounds_per_message": SEGMENT,
        "evaluate_every": ROUNDS,
        "fraction_evaluate": 0.0,
        "min_available_nodes": NODES,
        "peer_timeout": DEADLINE_S,
    }


@dataclass(frozen=True, slots=True)
class Scenario:
    """A scenario: the faults, and what the result must report.

    Parameters
    ----------
    name : str
        Description in one line.
    draw : callable
        ``(generator, plan) -> faults``, with a random node and round for each seed.
    strategy : callable (default: Gossip on a ring)
        ``seed -> strategy``.
    loses : bool | None (default: True)
        True: models of the nodes that are hit must be missing, and no others. False: no model may
        be missing. None: models of the nodes that are hit may be missing.
    skew_s : tuple of float
        Seconds by which the clock of each node is ahead.
    options : mapping
        Arguments for every :class:`PeerHost`.
    """

    name: str
    draw: Draw
    strategy: Callable[[int], Decentralized] = ring
    loses: bool | None = True
    skew_s: tuple[float, ...] = ()
    options: Mapping[str, Any] = field(default_factory=dict)


def at(what: str, value: float = 0.0, after: bool = False, first: int = 2, last: int = 10) -> Draw:
    """Return a function that draws one fault at a random round and a node that is active in it."""

    def draw(generator: np.random.Generator, plan: Plan) -> tuple[Fault, ...]:
        round = int(generator.integers(first, last + 1))
        node = int(generator.choice(plan.active(round)))
        return (Fault(node, round, what, value, after),)

    return draw


def nothing(generator: np.random.Generator, plan: Plan) -> tuple[Fault, ...]:
    """Nothing goes wrong."""
    return ()


def two_nodes(generator: np.random.Generator, plan: Plan) -> tuple[Fault, ...]:
    """Two nodes lose their machines, in different rounds."""
    first, second = generator.choice(NODES, size=2, replace=False)
    early, late = generator.integers(2, 6), generator.integers(7, 11)
    return (
        Fault(int(first), int(early), "kill-machine"),
        Fault(int(second), int(late), "kill-machine"),
    )


def neighbourhood(generator: np.random.Generator, plan: Plan) -> tuple[Fault, ...]:
    """A node and both of its neighbours on the ring die in the same round."""
    node, round = int(generator.integers(NODES)), int(generator.integers(2, 11))
    return tuple(Fault((node + step) % NODES, round, "kill-machine") for step in (-1, 0, 1))


SCENARIOS = (
    Scenario("nothing goes wrong", nothing, loses=False),
    Scenario("client killed before it trains", at("exit")),
    Scenario("client killed while it trains", at("exit-midway", 0.02)),
    Scenario("client killed after it trained, before it published", at("exit", after=True)),
    Scenario("client killed during a transfer", at("exit-soon", 0.03, after=True), loses=None),
    Scenario("train function raises", at("raise")),
    Scenario("train function returns NaN", at("nan")),
    Scenario("train function returns another shape", at("shape")),
    Scenario("peer killed while its client trains", at("kill-peer")),
    Scenario("peer killed and restarted without its models", at("kill-peer", 0.3), loses=None),
    Scenario("machine killed for good", at("kill-machine")),
    Scenario("machine killed during a transfer", at("kill-machine", after=True)),
    Scenario("machine killed, back after 1 s", at("kill-machine", 1.0, last=6)),
    Scenario("two machines killed, one after the other", two_nodes),
    Scenario("a node and all its neighbours killed", neighbourhood),
    Scenario("peer frozen for a moment", at("freeze-peer", 0.3), loses=False),
    Scenario("peer frozen for good", at("freeze-peer", last=6)),
    Scenario("network silent for a moment", at("mute", 0.3), loses=False),
    Scenario("network silent for long, then repaired", at("mute", 3.0, last=SEGMENT - 1)),
    # The readers are the next order's clients, which may take longer than the silence to start.
    Scenario(
        "network silent for long between two orders",
        at("mute", 3.0, first=SEGMENT, last=SEGMENT),
        loses=None,
    ),
    Scenario("peer accepts connections but never answers", at("mute")),
    Scenario("network cut for a moment", at("cut", 0.3), loses=False),
    Scenario("network cut for good", at("cut")),
    Scenario("half a model sent, once", at("halve", 1), loses=False),
    Scenario("half a model sent, always", at("halve", 10_000, last=6)),
    Scenario("one bit flipped, once", at("flip", 1), loses=False),
    Scenario("a slow node", at("sleep", 1.5), loses=False),
    Scenario(
        "a reader that is not ready for its models", at("sleep", 1.0, first=1, last=1), loses=False
    ),
    Scenario(
        "clocks of clients and peers a day apart",
        nothing,
        loses=False,
        skew_s=(0, 86400, -86400, 3600, -1),
    ),
    Scenario("directed ring: nothing goes wrong", nothing, directed, loses=False),
    Scenario("directed ring: machine killed", at("kill-machine"), directed),
    Scenario("directed ring: half a model sent, once", at("halve", 1), directed, loses=False),
    Scenario("directed ring: network cut for a moment", at("cut", 0.3), directed, loses=False),
    Scenario("Teleportation, k = 3: nothing goes wrong", nothing, teleport(3, "ring"), loses=False),
    Scenario("Teleportation, k = 3: machine killed", at("kill-machine"), teleport(3, "ring")),
    Scenario("Teleportation, k = 3: client killed", at("exit"), teleport(3, "ring")),
    Scenario(
        "Teleportation, k = 1: its holder killed",
        at("kill-machine", after=True),
        teleport(1, "alone"),
    ),
)
