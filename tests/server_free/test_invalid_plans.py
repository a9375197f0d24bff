"""Invalid turns, weights and mixers are refused, from a user's code or from another machine."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from flwr_gossip.server_free import options, reachability, schedules
from flwr_gossip.server_free.algorithms.for_devices import ForDevices
from flwr_gossip.server_free.decisions import checked_row
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan, with_turn, with_turns
from flwr_gossip.server_free.plans import custom as own_plans
from flwr_gossip.server_free.plans import rounds as plan_rounds
from flwr_gossip.server_free.rules import Mixer, MixerSpec
from flwr_gossip.server_free.schedules import AllActive, Batches, Chosen, Teleport, checked_active
from flwr_gossip.server_free.topologies import ring
from flwr_gossip.server_free.topologies.explicit import from_rows

PLAN = Plan(ring(2), Teleport(4, 2), 5)


def received(**changes: Any) -> Plan:
    return Plan.from_json(json.dumps(json.loads(PLAN.to_json()) | changes))


@pytest.mark.parametrize(
    "row", [[1.0], {2: 1.0}, {0: 2.0, 1: -1.0}, {0: math.nan}, {0: "1"}, {0: 0.99}]
)
def test_weights_must_make_a_mean_of_slots(row: Any) -> None:
    with pytest.raises(PlanError, match="here: slot 0 has"):
        checked_row(row, 0, range(2), "here")


@pytest.mark.parametrize("active", [{0, 1}, {0: 2}, [0.5], [4], [-2], [1, 1], [0, 1, 2]])
def test_active_nodes_must_fit_the_slots(active: Any) -> None:
    with pytest.raises(PlanError, match="here: active"):
        checked_active(active, 4, 2, "here")


@pytest.mark.parametrize(
    ("active", "rows"),
    [([0], []), ([0, 1], [{0: 1}]), ([0, 1], [{0: 1}, {}]), ([0, -1], [{0: 1}, {1: 1}])],
)
def test_a_received_round_must_be_complete(active: Any, rows: Any) -> None:
    with pytest.raises(PlanError, match="round 1 of the plan"):
        received(decided=[[1, active, rows]])


@pytest.mark.parametrize("turns", [((2, (0,)), (1, (1,))), ((1, (0, 1, 2)),), ((1, (4,)),)])
def test_turns_must_be_in_order_and_name_known_nodes(turns: Any) -> None:
    with pytest.raises(PlanError, match="from round 1 on"):
        received(turns=turns)
    with pytest.raises(PlanError, match="from round 1 on"):
        with_turns(replace(PLAN, schedule=Chosen(4, 2)), turns)
    with pytest.raises(PlanError, match="from round 1 on"):
        own_plans.as_data(replace(PLAN, schedule=Chosen(4, 2, turns)), chooses_nodes=False)


def test_the_rows_of_a_users_topology_are_checked_under_any_name() -> None:
    topology = replace(ring(2), row_of=lambda node, phase: {node: 2.0})
    with pytest.raises(PlanError, match="sum to 2"):
        own_plans.as_data(replace(PLAN, topology=topology), chooses_nodes=False)
    with pytest.raises(PlanError, match="above the limit"):
        own_plans.as_data(
            replace(PLAN, topology=replace(topology, period=10**9)), chooses_nodes=False
        )


def test_corrections_need_a_graph_whose_nodes_have_equal_weight() -> None:
    plan = replace(PLAN, topology=replace(ring(2), row_of=lambda node, phase: {0: 0.75, 1: 0.25}))
    own_plans.check_graph(plan, {"algorithm": "d-sgd"})
    with pytest.raises(PlanError, match="equal weight"):
        own_plans.check_graph(plan, {"algorithm": "gradient-tracking"})


class OneName(Mixer):
    shares = "loss"

    def mix(self, own: Any, others: Any, context: Any) -> Any:
        return own.arrays, {}


MISTAKES = {
    "average_every must be .*, got 0": lambda: replace(PLAN, average_every=0),
    "rounds in which nodes joined": lambda: received(joined=[3, 2], lost=[[1, [2, 3]]]),
    "node must be .*, got 4": lambda: PLAN.slot(4, 1),
    "round is 0": lambda: Chosen(4, 2).active(0),
    "round is -1": lambda: Batches(6, 3).active(-1),
    "nobody can choose": lambda: with_turn(PLAN, 1, [0]),
    "with a mix method": lambda: MixerSpec.of(Mixer()),
    "must be a tuple of names": lambda: MixerSpec.of(OneName()),
    "is not a subclass": lambda: MixerSpec("builtins:dict").make(),
}


@pytest.mark.parametrize("text", MISTAKES)
def test_other_mistakes_are_named(text: str) -> None:
    with pytest.raises(PlanError, match=text):
        MISTAKES[text]()


def test_nobody_joins_a_graph_that_has_no_place_for_it() -> None:
    plan = Plan(from_rows("pair", [[{0: 0.5, 1: 0.5}] * 2]), AllActive(2), 5)
    with pytest.raises(PlanError, match="does not exist for 3 nodes"):
        plan.with_newcomers([2])


def test_a_long_run_does_not_keep_the_weights_of_all_rounds(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(plan_rounds, "_MAX_BY_SPEED", 2)
    plan = Plan(ring(4), Teleport(8, 4), 5, algorithm=ForDevices())
    for round in range(1, 6):
        plan._by_speed(plan.topology, round)
    assert len(plan._cache.by_speed) <= 2


def test_nodes_without_a_batch_do_not_wait_in_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "log", log := Mock())
    for nodes in ([], [6]):
        schedules.warn_of_waiting(Batches(6, 3), 2, nodes)
        assert log.call_count == len(nodes)


def test_averages_are_not_given_up_in_silence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(options, "log", log := Mock())
    plan = Mock(topology=PLAN.topology, is_complete=False, algorithm=PLAN.algorithm)
    options.warn_without_averages(plan, {"average_every": "auto", "max_staleness": 1})
    assert "max_staleness" in log.call_args.args


def test_with_averages_a_node_probes_more_than_its_neighbours() -> None:
    assert reachability.targets(Plan(ring(5), AllActive(5), 5, average_every=2), 0) == (1, 2, 3, 4)
