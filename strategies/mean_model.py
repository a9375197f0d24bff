"""The mean model at the ServerApp; ``clients/exchange/mean.py`` is the nodes' side."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal

import numpy as np
from flwr.app import ArrayRecord

from ..server_free.arrays.mixing import mix
from ..server_free.arrays.models import Model, content_digest
from ..server_free.flower_internals import to_record
from ..server_free.messages import SegmentRequest
from ..server_free.plans import VACANT, Plan
from ..server_free.topologies import num_parts
from .nodes.replies import Reported
from .results import GossipResult
from .segments import SegmentPlanner, Task

_MAX_TRIES = 3
"""How many nodes are asked for the mean model if each of them fails."""

Serves = Literal["always", "end", "never"]


@dataclass(slots=True)
class MeanModel:
    """Decides whose models are averaged after a segment, and collects the mean.

    Attributes
    ----------
    serves : "always", "end" or "never"
        When the server fetches models: after each evaluation round, after the last round, or
        never.
    served : dict of tuple of int to Model
        Slots -> the mean of their mixed models, as fetched after the current segment.
    offered : list of int
        The slots whose mixed models the nodes offer to the one that computes the mean.
    holder : int, optional
        The node that computed the mean after the current segment.
    """

    planner: SegmentPlanner
    serves: Serves
    served: dict[tuple[int, ...], Model] = field(default_factory=dict)
    offered: list[int] = field(default_factory=list)
    holder: int | None = None

    @property
    def has_final_model(self) -> bool:
        """True if the run ends with a common model that sites may want to keep."""
        return self.serves != "never" and not self.planner.settings.rehearsal

    def is_shared(self, plan: Plan) -> bool:
        """Return whether all nodes get the mean model after the last round.

        Nodes that exchange no models, as with the topology "alone", do not do so at the end either.
        """
        if self.serves == "never" or not self.planner.settings.final_average:
            return False
        return num_parts(plan.topology, range(plan.num_slots)) == 1

    def is_wanted(self, plan: Plan, round: int) -> bool:
        """Return whether the server fetches models after the evaluation round ``round``."""
        return self.serves == "always" or (self.serves == "end" and round == plan.num_rounds)

    def slots(self, plan: Plan, round: int) -> list[int]:
        """Return the slots whose models the server fetches after ``round``."""
        if not self.is_wanted(plan, round):
            return []
        held = (slot for slot, node in enumerate(plan.active(round)) if node != VACANT)
        return self.planner.spread(held)

    def mixing_tasks(self, plan: Plan, round: int) -> dict[int, Task]:
        """Return holder -> task: all mix again and report a sketch.

        One of them also returns the mean of the mixed models. If models may be false, the server
        gets the models themselves instead, since a single node could lie about their mean.
        """
        serving, robust = self.slots(plan, round), plan.robust > 0
        active, self.offered = plan.active(round), serving
        tasks: dict[int, Task] = {
            node: {
                "slot": slot,
                "sketch": True,
                "collect": robust and slot in serving,
                "offer": not robust and slot in serving,
            }
            for slot, node in enumerate(active)
            if node != VACANT
        }
        if serving and not robust and not self.planner.runtime.sequential:
            first = self.planner.roster.by_connections(active[slot] for slot in serving)[0]
            tasks[first] = {**tasks[first], "average": serving}
        return tasks

    def fetch(
        self,
        plan: Plan,
        round: int,
        slots: Sequence[int],
        request: Callable[[Mapping[int, Task]], None],
        is_candidate: bool = False,
    ) -> None:
        """Fetch the mean of the mixed models of ``slots``, from the first node that returns it.

        ``request`` sends tasks to nodes, and passes their reports to :meth:`add`. The mean of a
        search's candidate is offered to all nodes. One of its own holders computes it, since a node
        can offer only one mean of a round.
        """
        self.served = {}
        wanted, active = self.planner.spread(slots), plan.active(round)
        if self.offered != wanted:
            how = "collect" if plan.robust else "offer"
            request({active[slot]: {"slot": slot, how: True} for slot in wanted})
            self.offered = wanted
        # The others get the mean after the last round, and this round may turn out to be the last.
        offer, roster = self.serves != "never" or is_candidate, self.planner.roster
        nodes = roster.live & {active[slot] for slot in slots} if is_candidate else roster.live
        for node in roster.by_connections(nodes)[:_MAX_TRIES]:
            if self.served:
                break
            request({node: {"average": wanted, "offer": offer}})

    def add(self, reported: Reported) -> None:
        """Keep the model in a node's reply, if there is one."""
        request = reported.request
        if reported.model is not None and isinstance(request, SegmentRequest):
            averaged = tuple(reported.report.averaged)
            self.served[averaged or (request.slot,)] = reported.model
            self.holder = request.node if averaged else None

    def enter(self, result: GossipResult, plan: Plan, round: int) -> None:
        """Add the mean model of ``round`` to the result."""
        if self.served:
            result.served_slots = tuple(sorted(chain(*self.served)))
            result.served_round = round
            mean = self._mean(plan)
            layout = self.planner.arrays.layout
            result.digest = content_digest(layout.arranged(mean))
            self.planner.mean_bytes = self.planner.initial.sent_bytes(mean)
            result.arrays = to_record(layout.arranged(self.planner.initial.completed(mean)))

    def arrays(self, plan: Plan) -> ArrayRecord:
        """Return the mean of the fetched models, with the initial private layers."""
        whole = self.planner.initial.completed(self._mean(plan))
        return to_record(self.planner.arrays.layout.arranged(whole))

    def _mean(self, plan: Plan) -> Model:
        """Return the mean of the fetched models; if some may be false, the median of each number.

        Bools and whole counters are those of the lowest slot.
        """
        served = dict(enumerate(self.served[slots] for slots in sorted(self.served)))
        roles = self.planner.initial.roles
        mean = mix(served, dict.fromkeys(served, 1.0 / len(served)), 0, roles)
        for name, array in mean.items() if plan.robust else ():
            if roles.is_averaged(name, array) and not roles.is_unchanged(name, array):
                middle = np.median([model[name] for model in served.values()], axis=0)
                mean[name] = np.asarray(middle, array.dtype)
        return mean
