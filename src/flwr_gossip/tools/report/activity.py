"""The HTML report's heat map of which nodes trained, idled, failed or were absent in each round.

A large run is shown in at most 32 rows of nodes and 100 columns of rounds. Of a very long one, a
random sample of the rounds is counted.

The map is derived from the plan in the run folder, which is final only when the run ends. Until
then, the plan holds only up to the first change of the nodes, and it lacks the choices of a
project's own strategy.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import groupby

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.messages import SITS_OUT, blamed_node
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.schedules import AllActive, Chosen
from flwr_gossip.server_free.support.rng import sample

from .faults import failures
from .run_data import RunData

STATES = ("trained", "idle", "failed", "absent")
TRAINED, IDLE, FAILED, ABSENT = range(4)
MAX_ROWS, MAX_COLUMNS = 32, 100

_MAX_ROUNDS = 5000
_MAX_TURNS = 5_000_000  # nodes times rounds
_SHADES = 8


@dataclass(frozen=True, slots=True)
class Activity:
    """The states of the nodes in rounds 1 to ``last``.

    ``rounds`` are those that were counted, in random order. ``cells`` is (state, row, column) ->
    the number of such pairs of a node and a round. ``missing_models`` is round -> node -> its
    state, if its model was missing.
    """

    plan: Plan
    last: int
    rounds: list[int]
    cells: NDArray[np.int64]
    missing_models: dict[int, dict[int, int]]

    @property
    def has_slots(self) -> bool:
        """True if holders change and not all nodes average together, so the graph shows slots."""
        plan = self.plan
        return not isinstance(plan.schedule, AllActive) and (
            plan.has_idle_nodes or not plan.is_complete
        )

    def readers(self, round: int) -> tuple[int, ...]:
        """Return slot -> the node that mixed a round's models; for the last round, its holder."""
        later = min(round + 1, self.last)
        nodes, missing = self.plan.active(later), self.missing_models.get(later)
        if not missing:
            return nodes
        # A node that sits out still passes models on. One that failed may have fetched nothing.
        return tuple(node if missing.get(node, IDLE) == IDLE else VACANT for node in nodes)

    def shapes(self) -> Iterator[tuple[int, str, float, str]]:
        """Yield the row, the state, the opacity and the SVG line of equal cells side by side."""
        # The root keeps a few active or failed nodes among many visible.
        shares = np.sqrt(self.cells / np.maximum(1, self.cells.sum(axis=0)))
        for state in (TRAINED, FAILED, ABSENT):
            for row, shades in enumerate(np.ceil(_SHADES * shares[state]).tolist()):
                for shade, same in groupby(range(len(shades)), shades.__getitem__):
                    if shade:
                        first, *others = same
                        yield row, STATES[state], shade / _SHADES, f"M{first} 0h{1 + len(others)}"


def blocks(count: int, num_blocks: int) -> list[range]:
    """Split 0 to ``count`` into ranges; ``i`` is in range ``i * num_blocks // count``."""
    return [
        range(-(-i * count // num_blocks), -(-(i + 1) * count // num_blocks))
        for i in range(num_blocks)
    ]


def activity_of(run_data: RunData) -> Activity | None:
    """Return who was active; None if a server averaged, or if no round is known."""
    plan, count = run_data.plan, run_data.run.config.num_nodes
    if plan is None or plan.num_nodes != count or (last := _last_known(run_data, plan)) < 1:
        return None
    num_sampled = min(last, _MAX_ROUNDS, max(MAX_COLUMNS, _MAX_TURNS // count))
    rounds = [1 + index for index in sample(0, 0, last, num_sampled, purpose="report")]

    missing: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for model in run_data.missing_models:
        if model.kind == "offline":
            missing[model.round][blamed_node(model)] = ABSENT
        elif model.reason.endswith(SITS_OUT):
            missing[model.round][model.holder] = IDLE
    for failure in failures(run_data):
        for round in failure.rounds if failure.blame != "link" else ():
            missing[round][failure.node] = FAILED

    cells = np.zeros((len(STATES), min(count, MAX_ROWS), min(last, MAX_COLUMNS)), np.int64)
    rows = np.arange(count) * cells.shape[1] // count
    for round in rounds:
        live = plan.live_in(round)
        states = np.full(count, IDLE if live is None else ABSENT)
        states[list(live or ())] = IDLE
        active = set(plan.active(round)) - {VACANT}
        states[list(active)] = TRAINED
        for node in active.intersection(missing[round]):
            states[node] = missing[round][node]
        np.add.at(cells[:, :, (round - 1) * cells.shape[2] // last], (states, rows), 1)
    return Activity(plan, last, rounds, cells, missing)


def _last_known(run_data: RunData, plan: Plan) -> int:
    """Return the last round up to which the run has followed the plan in its folder."""
    run = run_data.run
    if run.config.status != "running":
        return min(run.last_round, plan.num_rounds)
    if isinstance(plan.schedule, Chosen) or not plan.is_known_ahead:
        return 0
    changes = [e.round for e in run.events if e.kind in ("absence", "return", "removal")]
    end = min((round for round in changes if round > run.config.resumed_after), default=np.inf)
    return max((row.last for row in run.segments if row.last < end), default=0)
