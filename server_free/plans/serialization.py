"""Converts a plan to and from the form that requests, checkpoints and run folders contain.

Each schedule has fields of its own: ``Chosen`` lists its active sets as *turns*, (first round,
nodes), while ``Teleport`` and ``Batches`` recompute theirs from a seed. A *decision* overrides one
round's holders or weights.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection
from operator import attrgetter, itemgetter
from typing import Annotated, Any, TypeVar

import msgspec

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.algorithms import Algorithm, get_algorithm, name_of, options_of
from flwr_gossip.server_free.decisions import Decision
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.migrations.formats import PLAN
from flwr_gossip.server_free.rules import MixerSpec
from flwr_gossip.server_free.schedules import (
    AllActive,
    Batches,
    Chosen,
    Listed,
    Schedule,
    Teleport,
    Turns,
)
from flwr_gossip.server_free.support.validation import check_int
from flwr_gossip.server_free.topologies.contacts import CONTACTS

from .rounds import BasePlan

_WITH_NEWCOMERS = 2
"""The first format that has ``joined``."""

_WITH_TURNS = 3
"""The first format that has ``turns`` and ``batch_size``."""

_WITH_RULES = 4
"""The first format that has a user's own rules, and ``speeds``."""

_WITH_AVERAGES = 5
"""The first format that has ``average_every``, ``rested`` and ``in_phase_from``."""

_Offset = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
_Speed = Annotated[float, msgspec.Meta(gt=0)]

P = TypeVar("P", bound=BasePlan)


class PlanContent(msgspec.Struct):
    """A plan in the form in which it is sent and stored.

    A topology given by a formula is written as its spec, any other as its ``rows``. ``lost`` lists
    the nodes that are not live from a round on, which are usually few. Only a ``Chosen`` schedule
    has ``turns``. Only ``Batches`` has a ``batch_size``; its ``num_active`` is the number of slots,
    as for the other schedules. A custom schedule is tabulated in ``listed``. ``Plan.decided`` is
    stored in ``rested`` if the plan is known ahead, and otherwise in ``decided``.
    """

    topology: str
    rows: str
    num_nodes: int
    num_active: int | None
    seed: int
    num_rounds: int
    lost: list[tuple[int, list[int]]]
    algorithm: str
    options: dict[str, Any] = {}
    robust: int = 0
    joined: tuple[int, ...] = ()
    turns: Turns | msgspec.UnsetType = msgspec.UNSET
    batch_size: int | msgspec.UnsetType = msgspec.UNSET
    listed: Turns | msgspec.UnsetType = msgspec.UNSET
    mixer: MixerSpec | msgspec.UnsetType = msgspec.UNSET
    decided: tuple[Decision, ...] | msgspec.UnsetType = msgspec.UNSET
    speeds: dict[int, tuple[tuple[int, _Speed], ...]] | msgspec.UnsetType = msgspec.UNSET
    average_every: int | msgspec.UnsetType = msgspec.UNSET
    also_averaged: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    rested: tuple[Decision, ...] | msgspec.UnsetType = msgspec.UNSET
    in_phase_from: int | msgspec.UnsetType = msgspec.UNSET
    offset: _Offset | msgspec.UnsetType = msgspec.UNSET

    @staticmethod
    def of(plan: BasePlan, rounds: range | None = None) -> PlanContent:
        """Return the content of ``plan``, with a custom schedule and speeds only for ``rounds``."""
        schedule = plan.schedule
        is_custom = plan._has_own_schedule
        drawn = schedule if isinstance(schedule, Teleport | Batches) else None
        rounds = range(1, plan.num_rounds + 1) if rounds is None else rounds
        return PlanContent(
            topology=plan.topology.spec,
            rows=plan.topology.payload.decode(),
            num_nodes=plan.num_nodes,
            num_active=None if type(schedule) is AllActive else schedule.num_slots,
            seed=drawn.seed if drawn else 0,
            num_rounds=plan.num_rounds,
            lost=[(first, _complement(nodes, plan.num_nodes)) for first, nodes in plan.live],
            algorithm=name_of(plan.algorithm),
            options=options_of(plan.algorithm),
            robust=plan.robust,
            joined=plan.joined,
            turns=schedule.turns if isinstance(schedule, Chosen) else msgspec.UNSET,
            batch_size=schedule.num_active if isinstance(schedule, Batches) else msgspec.UNSET,
            listed=_tabulate_schedule(plan, rounds) if is_custom else msgspec.UNSET,
            mixer=plan.mixer or msgspec.UNSET,
            decided=msgspec.UNSET if plan.is_known_ahead else plan.decided,
            speeds=_speeds_for(plan, rounds) if plan.speeds else msgspec.UNSET,
            average_every=plan.average_every or msgspec.UNSET,
            also_averaged=plan.also_averaged or msgspec.UNSET,
            rested=plan.decided if plan.decided and plan.is_known_ahead else msgspec.UNSET,
            in_phase_from=plan.in_phase_from or msgspec.UNSET,
            offset=drawn.offset if drawn and drawn.offset else msgspec.UNSET,
        )

    def to_plan(self, kind: type[P], algorithm: Algorithm | None = None) -> P:
        """Return a plan of class ``kind``, with ``algorithm`` if given; raises ``PlanError``."""
        schedule: Schedule = AllActive(self.num_nodes)
        offset = 0 if self.offset is msgspec.UNSET else self.offset
        if self.listed is not msgspec.UNSET:
            schedule = Listed(self._chosen(self.listed))
        elif self.turns is not msgspec.UNSET:
            schedule = self._chosen(self.turns)
        elif self.batch_size is not msgspec.UNSET:
            schedule = Batches(self.num_nodes, self.batch_size, self.seed, self.joined, offset)
        elif self.num_active is not None:
            schedule = Teleport(self.num_nodes, self.num_active, self.seed, offset)
        if self.rows:
            topology = topologies.from_bytes(self.rows.encode())
        elif "edges:" in self.topology or CONTACTS in self.topology:
            # These specs name files, so the plan must bring its rows. Otherwise another machine
            # could make this process read any file.
            raise PlanError(f"the plan has the topology {self.topology!r} but not its rows.")
        else:
            topology = topologies.from_spec(self.topology, schedule.num_slots)
        algorithm = algorithm or get_algorithm(self.algorithm, self.options)
        live = [(first, tuple(_complement(nodes, self.num_nodes))) for first, nodes in self.lost]
        decisions = self.rested if self.decided is msgspec.UNSET else self.decided
        decided = () if decisions is msgspec.UNSET else decisions
        for decision in decided:
            decision.check(self.num_nodes, schedule.num_slots)
        return kind(
            topology,
            schedule,
            self.num_rounds,
            tuple(live),
            algorithm,
            self.robust,
            self.joined,
            mixer=None if self.mixer is msgspec.UNSET else self.mixer,
            is_known_ahead=self.decided is msgspec.UNSET,
            decided=tuple(sorted(decided, key=attrgetter("round"))),
            speeds={} if self.speeds is msgspec.UNSET else self.speeds,
            average_every=None if self.average_every is msgspec.UNSET else self.average_every,
            also_averaged=() if self.also_averaged is msgspec.UNSET else self.also_averaged,
            in_phase_from=None if self.in_phase_from is msgspec.UNSET else self.in_phase_from,
        )

    def _chosen(self, turns: Turns) -> Chosen:
        schedule = Chosen(self.num_nodes, check_int("num_active", self.num_active), turns)
        schedule.check()
        return schedule


def plan_to_json(plan: BasePlan) -> str:
    """Return the plan as JSON, in the oldest format that can express it."""
    content = PlanContent.of(plan)
    text = to_json(content).decode()
    # The plans below get a format number, since earlier releases would recompute them wrongly.
    # Those releases can read all other plans.
    if content.offset is not msgspec.UNSET:
        format_number = PLAN.number
    elif plan.average_every or plan.in_phase_from or (plan.decided and plan.is_known_ahead):
        format_number = _WITH_AVERAGES
    elif plan.mixer or plan.speeds or plan._has_own_schedule or not plan.is_known_ahead:
        format_number = _WITH_RULES
    elif isinstance(plan.schedule, Chosen | Batches):
        format_number = _WITH_TURNS
    elif plan.joined:
        format_number = _WITH_NEWCOMERS
    else:
        return text
    return f'{{"format":{format_number},{text[1:]}'


def _complement(nodes: Collection[int], num_nodes: int) -> list[int]:
    """Return all nodes except ``nodes``."""
    if nodes and not 0 <= min(nodes) <= max(nodes) < num_nodes:
        raise PlanError(
            f"nodes that are not live must be between 0 and {num_nodes - 1}, got {nodes}."
        )
    excluded = set(nodes)
    return [node for node in range(num_nodes) if node not in excluded]


def _tabulate_schedule(plan: BasePlan, rounds: range) -> Turns:
    """Return the active sets of a user's schedule in these rounds."""
    turns: list[tuple[int, tuple[int, ...]]] = []
    for round in rounds:
        nodes = plan._scheduled(round)
        if not turns or nodes != turns[-1][1]:
            turns.append((round, nodes))
    return tuple(turns)


def _speeds_for(plan: BasePlan, rounds: range) -> dict[int, tuple[tuple[int, float], ...]]:
    """Return the speeds that these rounds need.

    Inactive nodes are filtered out only if more nodes have speeds than the rounds have slots in
    total.
    """
    nodes: Collection[int] = plan.speeds
    if len(nodes) > len(rounds) * plan.num_slots:
        nodes = {node for round in rounds for node in plan.active(round)} & plan.speeds.keys()
    speeds = {}
    for node in sorted(nodes):
        num_ended = bisect_right(plan.speeds[node], rounds.start, key=itemgetter(0)) - 1
        speeds[node] = plan.speeds[node][max(0, num_ended) :]
    return speeds
