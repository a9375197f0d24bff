"""Lists the strategies and topologies that ``recommend`` ranks, and predicts their cost and rounds.

Gossip is decentralized SGD over all n nodes (Lian et al. 2017, arXiv:1705.09056). In Teleportation,
only k nodes are active, over a topology of k slots (Takezawa & Stich, ICLR 2025, arXiv:2501.15259).

The predictions depend on how much the nodes' data differ (``heterogeneity``, zeta^2 / sigma^2):

- If it is 0, the model is random isotropic quadratics (T. Vogels, H. Hendrikx, M. Jaggi, "Beyond
  spectral gap (extended)", arXiv:2301.02151, Section 3) with noise ratio z = 1 / (1 - gamma). This
  relation holds for a single worker at its best learning rate, 1/z. The prediction is the number of
  rounds in which the squared error shrinks from 10 to the target at the best rate.
- If it is above 0, the model is the exact second moments (:mod:`~.moments`) on quadratics with
  gradient noise 1. The prediction is the number of rounds until the mean squared error of a node
  has fallen from 10 to below the target, with the best constant learning rate.

Both describe quadratics and the average node. They rank methods, but do not predict the rounds that
a neural network needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import ceil, inf, isqrt, log, log1p
from statistics import fmean
from typing import Literal, NamedTuple

from flwr_gossip.server_free.arrays import parts, trees
from flwr_gossip.server_free.arrays.trees import edges
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.validation import check_int, check_number
from flwr_gossip.server_free.topologies import Topology, from_spec

from .neighbors import effective_neighbors
from .quadratics import best_learning_rate, best_rate
from .tuning import Tuned, rounds_to_reach
from .variances import all_modes, noise_variance

Strategy = Literal["Gossip", "Teleportation"]

START = 10.0
"""Squared error of the initial model, in units of the variance of the gradient noise."""

LARGE = 600
"""For more nodes, the default candidates are only those with a spectrum in closed form."""

_GOSSIP = (
    "alone",
    "ring",
    "directed-ring",
    "chain",
    "star",
    "binary-tree",
    "two-cliques",
    "hypercube",
    "exponential",
    "one-peer-exponential",
    "one-peer-hypercube",
    "base-graph:1",
    "base-graph:2",
    "simple-base-graph:1",
    "random-regular:3",
    "random-regular:4",
    "small-world:4,0.1",
    "complete",
    "groups:8",
)
_TELEPORTATION = (
    "ring",
    "one-peer-exponential",
    "base-graph:1",
    "random-regular:4",
    "exponential",
    "complete",
)
_MAX_COMPARED = 20_000  # entries of W; larger topologies are told apart by their spec
_USUAL_BYTES = 10**6  # of a model, if its size is not given
_DRAWS = 4  # rounds that stand for a topology that draws each W afresh


@dataclass(frozen=True, slots=True)
class Scenario:
    """The training to predict, and its limits. :func:`recommend` describes the fields."""

    num_nodes: int
    heterogeneity: float
    target: float
    max_degree: int | None
    max_bytes: int | None
    model_bytes: int | None
    train_s: float | None
    latency_s: float | None
    bytes_per_s: float | None

    def __post_init__(self) -> None:
        check_number("heterogeneity", self.heterogeneity)
        if not 0.0 < self.target < START:
            raise PlanError(
                f"target must be above 0 and below the starting value of {START:g}, "
                f"got {self.target}."
            )
        for name, minimum in (("max_degree", 0), ("max_bytes", 0), ("model_bytes", 1)):
            if getattr(self, name) is not None:
                check_int(name, getattr(self, name), minimum)
        for name, minimum in (("train_s", 0), ("latency_s", 0), ("bytes_per_s", 1)):
            if getattr(self, name) is not None:
                check_number(name, getattr(self, name), minimum, infinite=name == "bytes_per_s")
        for name in ("max_bytes", "bytes_per_s"):
            if getattr(self, name) is not None and self.model_bytes is None:
                raise PlanError(f"{name} needs model_bytes, the size of a model in bytes.")

    @property
    def is_timed(self) -> bool:
        """True if the given speeds make a round take any time."""
        return bool(self.train_s or self.latency_s) or self.bytes_per_s not in (None, inf)

    def round_s(self, exchanges: Sequence[Sequence[_Exchange]]) -> float:
        """Return the mean seconds of a round, in which all nodes wait for the busiest node.

        ``exchanges`` has each node's traffic in each round; see :func:`_exchanges`.
        """
        latency_s, size = self.latency_s or 0.0, self.model_bytes or 0
        rate = self.bytes_per_s or inf
        slowest = (
            max(e.steps * latency_s + e.awaited * size / rate for e in nodes) for nodes in exchanges
        )
        return (self.train_s or 0.0) + fmean(slowest)


@dataclass(frozen=True, slots=True)
class Candidate:
    """A strategy over a topology, with its cost and its predictions.

    Parameters
    ----------
    spec : str
        The topology: over the n nodes for Gossip, over the k slots for Teleportation.
    strategy : "Gossip" or "Teleportation"
    num_active : int
        Nodes that train in a round: n, or k.
    degree : int
        Maximum number of neighbours in a round.
    models_received : int
        Maximum number of models that an active node receives in a round: the degree and, for
        Teleportation, also the model of its slot. Nodes that average exactly share the work, and
        then receive less than two on average (:mod:`..arrays.trees`).
    models_per_round : float
        Number of models that all nodes receive in a round, averaged over a period.
    bytes_received, bytes_per_round : int or None
        The same in bytes, if the size of a model is known.
    effective_neighbors : float
        n_W(gamma) of the average node.
    learning_rate_multiplier : float
        The best learning rate, divided by that of training alone, if the nodes' data are IID.
    rounds : int or None
        Predicted number of rounds; None if the target is never reached.
    learning_rate : float or None
        The learning rate at which ``rounds`` is predicted, for quadratics of curvature 1.
    round_s : float or None
        Seconds of a round, if the speed of the nodes and links is known.
    """

    spec: str
    strategy: Strategy
    num_active: int
    degree: int
    models_received: int
    models_per_round: float
    bytes_received: int | None
    bytes_per_round: int | None
    effective_neighbors: float
    learning_rate_multiplier: float
    rounds: int | None
    learning_rate: float | None
    round_s: float | None = None

    @property
    def seconds(self) -> float | None:
        """Predicted seconds until the target is reached, if the speed is known."""
        return None if self.rounds is None or self.round_s is None else self.rounds * self.round_s

    @property
    def cost(self) -> float:
        """The seconds if they are known, else the rounds; infinite if the target is not reached."""
        if self.rounds is None:
            return inf
        return self.rounds if self.seconds is None else self.seconds

    @property
    def total_models(self) -> float | None:
        """Number of models that all nodes receive until the target is reached."""
        return None if self.rounds is None else self.rounds * self.models_per_round

    @property
    def code(self) -> str:
        """The strategy as a line of Python: ``Teleportation(num_active=8, topology="ring")``."""
        active = f"num_active={self.num_active}, " if self.strategy == "Teleportation" else ""
        return f'{self.strategy}({active}topology="{self.spec}")'


@dataclass(frozen=True, slots=True)
class Excluded:
    """A strategy over a topology that was not considered further, and the reason.

    ``is_skipped`` is true if the only reason is the time that its prediction takes.
    """

    strategy: Strategy
    spec: str
    num_active: int
    reason: str
    is_skipped: bool = False


def possible(
    num_nodes: int, actives: Sequence[int], specs: Sequence[str] | None
) -> Iterator[tuple[Strategy, Topology] | Excluded]:
    """Yield Gossip over n nodes, and Teleportation with each number of slots, on all topologies.

    The topologies are ``specs`` if given. By default they are all that n allows for Gossip, and a
    few good ones for Teleportation, without those of the same W. Raises ``PlanError`` for a spec
    that fits none of the sizes.
    """
    runs: list[tuple[Strategy, int, Sequence[str]]]
    runs = [("Gossip", num_nodes, [*_GOSSIP, *_sized(num_nodes)])]
    runs += [("Teleportation", active, _TELEPORTATION) for active in actives]
    fitting, refused = set(), {}
    for strategy, size, defaults in runs:
        seen: set[object] = set()
        for spec in defaults if specs is None else specs:
            try:
                topology = from_spec(spec, num_nodes=size)
            except PlanError as error:
                refused[spec] = error
                if specs is not None:
                    yield Excluded(strategy, spec, size, str(error))
                continue
            fitting.add(spec)
            if specs is None and size > LARGE and topology.modes_of is None:
                reason = f"takes long for more than {LARGE} nodes"
                advice = "name it in candidates to include it"
                yield Excluded(strategy, spec, size, f"{reason}; {advice}", is_skipped=True)
                continue
            key = _fingerprint(topology)
            if specs is not None or key not in seen:
                yield strategy, topology
            seen.add(key)
    for spec in specs or ():
        if spec not in fitting:
            raise refused[spec]


def predicted(
    strategy: Strategy, topology: Topology, scenario: Scenario, gamma: float
) -> Candidate:
    """Return a strategy with its cost and its predictions; see the top of this file.

    Raises ``PlanError`` if it exceeds a limit, or has too many nodes to compute the predictions.
    """
    slots, degree, teleports = topology.num_nodes, topology.max_degree, strategy == "Teleportation"
    target, max_bytes, model_bytes = scenario.target, scenario.max_bytes, scenario.model_bytes
    if scenario.max_degree is not None and degree > scenario.max_degree:
        raise PlanError(f"degree {degree} is above {scenario.max_degree}")
    exchanges = _exchanges(topology, teleports, model_bytes)
    max_received = max(e.received for nodes in exchanges for e in nodes)
    total = slots * fmean(fmean(e.received for e in nodes) for nodes in exchanges)
    received_bytes = None if model_bytes is None else round(max_received * model_bytes)
    if max_bytes is not None and received_bytes is not None and received_bytes > max_bytes:
        raise PlanError(f"a node receives {received_bytes} bytes a round, above {max_bytes}")
    noise = 1.0 / (1.0 - gamma)
    tuned = None
    if zeta2 := scenario.heterogeneity:
        nodes = scenario.num_nodes if teleports else None
        tuned = rounds_to_reach(target, topology, num_nodes=nodes, zeta2=zeta2, start=START)
    variance = noise_variance(topology)
    best = best_learning_rate(variance, noise)
    if tuned is None:  # each round multiplies the error by 1 - rate
        rate = best_rate(variance, noise)
        rounds = 1 if rate >= 1.0 else None
        if 0.0 < rate < 1.0:
            rounds = max(1, ceil(log(target / START) / log1p(-rate)))
        tuned = Tuned(rounds, best, slots)
    return Candidate(
        spec=topology.spec,
        strategy=strategy,
        num_active=slots,
        degree=degree,
        models_received=ceil(max_received),
        models_per_round=total,
        bytes_received=received_bytes,
        bytes_per_round=None if model_bytes is None else round(total * model_bytes),
        effective_neighbors=effective_neighbors(variance, gamma),
        learning_rate_multiplier=best * noise,
        rounds=tuned.rounds,
        learning_rate=tuned.learning_rate,
        round_s=scenario.round_s(exchanges) if scenario.is_timed else None,
    )


def _sized(num_nodes: int) -> list[str]:
    """Return the specs whose arguments depend on n.

    Torus and grid get the sides closest to a square. The random graph gets twice as many edges as
    it needs to be connected.
    """
    rows = max(side for side in range(1, isqrt(num_nodes) + 1) if num_nodes % side == 0)
    sides = f"{rows}x{num_nodes // rows}"
    specs = [f"torus:{sides}", f"grid:{sides}"] if rows > 1 else []
    if num_nodes >= 8:
        specs.append(f"erdos-renyi:{min(1.0, 2 * log(num_nodes) / num_nodes):.2g}")
    return specs


def _fingerprint(topology: Topology) -> object:
    """Return a key that is equal for topologies with equal matrices W.

    For few nodes, or a power of two, many specs give the same topology.
    """
    period, rows = topology.period, topology.num_nodes * (1 + topology.max_degree)
    if period is None or period * rows > _MAX_COMPARED:
        return topology.spec
    phases = tuple(
        tuple(
            tuple((sender, round(weight, 9)) for sender, weight in topology.weights(i, t).items())
            for i in range(topology.num_nodes)
        )
        for t in range(1, period + 1)
    )
    return phases[:1] if len(set(phases)) == 1 else phases


class _Exchange(NamedTuple):
    """A node's traffic in a round: models received, and the steps and models that it waits for."""

    received: float
    steps: int
    awaited: float


def _exchanges(
    topology: Topology, teleports: bool, model_bytes: int | None
) -> list[list[_Exchange]]:
    """Return the traffic of each node, for each round.

    The rounds are a period, or a few random draws. If all nodes are alike, only one node or one
    group is listed.
    """
    rounds, modes = range(1, (topology.period or _DRAWS) + 1), all_modes(topology) or ()
    are_alike = topology.period is not None and any(m.vertex_transitive for m in modes)
    nodes = range(1 if are_alike else topology.num_nodes)
    plan, size = Plan(topology, AllActive(topology.num_nodes), 0), model_bytes or _USUAL_BYTES

    def senders(node: int, round: int) -> set[int]:
        return {node, *topology.weights(node, round)}

    def exchange(node: int, round: int) -> Sequence[_Exchange]:
        row = senders(node, round)
        degree = len(row) - 1
        # With thousands of neighbours the search takes long, and such a topology is no good choice.
        is_quick = degree < LARGE or plan.is_complete
        # All members of a group have the same senders, which rules out most rows without a search.
        may_be_group = degree > 1 and is_quick and senders(max(row - {node}), round) == row
        if may_be_group and (group := parts.group(plan, node, round, size)):
            members = _in_trees(len(group), parts.count_in_group(len(group), size), teleports)
            return members if are_alike else [members[group.index(node)]]
        # In Gossip a node already has its own model. In Teleportation it also fetches its slot's.
        received = degree + teleports
        return [_Exchange(received, min(received, 1), received)]

    return [[e for node in nodes for e in exchange(node, round)] for round in rounds]


@lru_cache(maxsize=64)
def _in_trees(num_slots: int, num_parts: int, teleports: bool) -> tuple[_Exchange, ...]:
    """Return each member's exchange in a tree all-reduce; each step waits for its busiest link."""
    top = trees.tree((1.0,) * num_slots, num_parts)
    received, sent = Counter[tuple[int, int]](), Counter[tuple[int, int]]()  # by step and member
    for level, contributor, owner, count in edges(top):
        ways = [(level, contributor, owner), (-1 - level, owner, contributor)]
        for step, sender, reader in ways if contributor != owner else ways[:teleports]:
            sent[step, sender] += count
            received[step, reader] += count
    busiest, by_member = Counter[int](), Counter[int]()
    for (step, member), count in (received | sent).items():
        busiest[step] = max(busiest[step], count)
        by_member[member] += received[step, member]
    awaited = busiest.total() / num_parts
    return tuple(_Exchange(by_member[n] / num_parts, len(busiest), awaited) for n in top.members)
