"""Builds the plans for Teleportation's hyperparameter search over the number of active nodes k.

Y. Takezawa, S. U. Stich, "Scalable Decentralized Learning with Teleportation", ICLR 2025,
arXiv:2501.15259, Algorithm 2. Each candidate is a run of Teleportation with its own k. Candidates
whose k sum to at most the number of nodes n train at the same time, in one *pass*, on disjoint
groups of nodes. A pass is therefore an ordinary :class:`Plan` whose topology has the topologies of
its candidates as separate blocks.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import accumulate

from flwr_gossip.server_free.algorithms import DSGD, Algorithm
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.schedules import Teleport, check_seed
from flwr_gossip.server_free.support.validation import check_int
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.server_free.topologies.specs import SIDE_BY_SIDE, maker_of

from . import Plan


@dataclass(frozen=True, slots=True)
class SearchCandidate:
    """One number of active nodes, and the slots it holds in the plan of its pass."""

    num_active: int
    first_slot: int

    @property
    def slots(self) -> range:
        """The candidate's slots in the plan of its pass."""
        return range(self.first_slot, self.first_slot + self.num_active)


@dataclass(frozen=True, slots=True)
class Pass:
    """Candidates that train at the same time, and their common plan."""

    plan: Plan
    candidates: tuple[SearchCandidate, ...]


@dataclass(frozen=True, slots=True)
class Search:
    """The passes of Algorithm 2 for ``num_nodes`` nodes.

    Parameters
    ----------
    num_nodes : int
        Number of nodes n.
    topology : str (default: "one-peer-exponential")
        Spec of a candidate's topology; it must allow any number of slots.
    seed : int (default: 0)
        Seed of the active sets.
    try_all : bool (default: False)
        Whether to add a pass for k = n if n is not a power of two.
    algorithm : Algorithm (default: D-SGD)
        The algorithm of all candidates.
    """

    num_nodes: int
    topology: str = "one-peer-exponential"
    seed: int = 0
    try_all: bool = False
    algorithm: Algorithm = field(default_factory=DSGD)

    def __post_init__(self) -> None:
        object.__setattr__(self, "num_nodes", check_int("num_nodes", self.num_nodes))
        if not isinstance(self.topology, str):
            raise PlanError(
                f"topology is {self.topology!r}; a search needs the spec of a topology that allows "
                "any number of slots, such as 'one-peer-exponential' or 'ring'."
            )
        object.__setattr__(self, "seed", check_seed(self.seed))

    @property
    def groups(self) -> tuple[tuple[int, ...], ...]:
        """The candidates' numbers of active nodes k in each pass.

        The first pass has the longest prefix of the powers of two whose sum is at most n. As
        1 + 2 + ... + 2^j = 2^(j+1) - 1, at most the largest power up to n is left, which then gets
        a pass of its own. With ``try_all``, k = n follows if it is not a power of two.
        """
        powers = [1 << j for j in range(self.num_nodes.bit_length())]
        num_together = (self.num_nodes + 1).bit_length() - 1
        extra = [self.num_nodes] if self.try_all and self.num_nodes not in powers else []
        alone = [(k,) for k in (*powers[num_together:], *extra)]
        return (tuple(powers[:num_together]), *alone)

    def passes(self, num_rounds: int) -> tuple[Pass, ...]:
        """Return the passes of ``num_rounds`` rounds each.

        If too few nodes are live, the last slots have no holder. The largest candidate of a pass
        comes last, so it is the one affected. Raises ``PlanError`` if the topology does not allow
        a candidate's number of slots.
        """
        maker_of(self.topology)  # raises for an unknown spec, with more specific advice
        passes = []
        for group in self.groups:
            first_slots = accumulate(group, initial=0)
            candidates = tuple(map(SearchCandidate, group, first_slots))
            num_slots = sum(group)
            spec = f"{SIDE_BY_SIDE}:{'+'.join(map(str, group))},{self.topology}"
            schedule = Teleport(self.num_nodes, num_slots, seed=self.seed)
            try:
                topology = from_spec(spec, num_slots)
            except PlanError as error:  # its advice would be for a single candidate
                raise PlanError(
                    f"topology is {self.topology!r}, which does not exist for each of {group} "
                    "active nodes. Leave it out, or give one for any number, such as 'ring'."
                ) from error
            plan = Plan(topology, schedule, num_rounds, algorithm=self.algorithm)
            passes.append(Pass(plan, candidates))
        return tuple(passes)
