"""The advice: golden numbers of the papers, its order, its budgets, its words and its errors."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from math import ceil, log
from typing import Any

import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.simulation import Network, Timeline
from flwr_gossip.server_free.theory.advice import TIE, WIDE_TIE, Recommendation, recommend
from flwr_gossip.server_free.theory.candidates import Candidate
from flwr_gossip.server_free.theory.neighbors import effective_neighbors
from flwr_gossip.server_free.theory.quadratics import best_learning_rate
from flwr_gossip.server_free.theory.tuning import Tuned, rounds_to_reach
from flwr_gossip.server_free.theory.variances import noise_variance
from flwr_gossip.strategies import Gossip, Teleportation

SMALL = ("ring", "one-peer-exponential", "star", "complete", "alone")


@pytest.fixture(scope="module", autouse=True)
def _tuned_once() -> Iterator[None]:
    """Tune each candidate once. That takes most of the time, and many tests rank the same ones."""
    known: dict[tuple[Any, ...], Tuned] = {}

    def cached(target: float, topology: topologies.Topology, **options: Any) -> Tuned:
        key = (target, topology.spec, topology.num_nodes, *options.items())
        if key not in known:
            known[key] = rounds_to_reach(target, topology, **options)
        return known[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flwr_gossip.server_free.theory.candidates.rounds_to_reach", cached)
        for function in (noise_variance, best_learning_rate):
            name = f"flwr_gossip.server_free.theory.candidates.{function.__name__}"
            patch.setattr(name, cache(function))
        yield


def of(found: Recommendation, strategy: str, spec: str) -> list[Candidate]:
    return [c for c in found.candidates if (c.strategy, c.spec) == (strategy, spec)]


def fewest(found: Recommendation, strategy: str, spec: str) -> int:
    return min(c.rounds for c in of(found, strategy, spec) if c.rounds is not None)


@pytest.mark.parametrize(
    ("num_nodes", "ring", "teleported_ring", "one_peer", "teleported_one_peer"),
    [(25, 490, 74, 79, 63), (100, 2458, 78, 85, 62)],
)
@pytest.mark.slow
def test_the_rounds_are_those_of_the_reference_table(
    num_nodes: int, ring: int, teleported_ring: int, one_peer: int, teleported_one_peer: int
) -> None:
    # The table's learning rates were tuned on a grid; ours is continuous, so never slower.
    found = recommend(num_nodes, candidates=["ring", "one-peer-exponential"])
    for strategy, spec, rounds in [
        ("Gossip", "ring", ring),
        ("Teleportation", "ring", teleported_ring),
        ("Gossip", "one-peer-exponential", one_peer),
        ("Teleportation", "one-peer-exponential", teleported_one_peer),
    ]:
        assert rounds * 0.97 - 1 <= fewest(found, strategy, spec) <= rounds


@pytest.mark.slow
def test_effective_neighbors_are_those_of_the_reference_table() -> None:
    specs = ["star", "ring", "one-peer-exponential", "two-cliques", "hypercube", "complete"]
    found = recommend(32, gamma=0.951, candidates=specs, num_active=[])
    assert {c.spec: round(c.effective_neighbors, 3) for c in found.candidates} == {
        "star": 2.313,
        "ring": 8.856,
        "one-peer-exponential": 14.309,
        "two-cliques": 17.907,
        "hypercube": 24.286,
        "complete": 32.0,
    }


def test_data_that_are_alike_follow_the_rate_of_the_quadratics() -> None:
    found = recommend(32, gamma=0.95, heterogeneity=0.0, candidates=SMALL, num_active=[8])
    noise = 1 / (1 - 0.95)
    for spec, neighbors in (("alone", 1), ("complete", 32)):
        (one,) = of(found, "Gossip", spec)
        rate = 1 / (1 + (noise - 1) / neighbors)  # of these graphs both best lr and best rate
        assert one.rounds == ceil(log(1e-2 / 10) / log(1 - rate))
        assert one.learning_rate == pytest.approx(rate, rel=1e-6)
        assert one.learning_rate_multiplier == pytest.approx(rate * noise, rel=1e-6)
    (slots,) = of(found, "Teleportation", "complete")
    assert slots.learning_rate == pytest.approx(1 / (1 + (noise - 1) / 8), rel=1e-6)


def test_a_lower_target_takes_more_rounds() -> None:
    for heterogeneity in (0.0, 1.0):
        few, many = (
            recommend(
                16, target=t, heterogeneity=heterogeneity, candidates=["ring"], num_active=[8]
            )
            for t in (1e-1, 1e-3)
        )
        for spec in ("Gossip", "Teleportation"):
            assert fewest(few, spec, "ring") < fewest(many, spec, "ring")


@pytest.mark.slow
def test_traffic_is_counted_in_models_and_bytes() -> None:
    found = recommend(25, candidates=SMALL, num_active=[4], model_bytes=1000)
    counted = {
        (c.strategy, c.spec): (c.degree, c.models_received, c.models_per_round)
        for c in found.candidates
    }
    assert counted["Gossip", "ring"] == (2, 2, 50)
    assert counted["Gossip", "star"] == (24, 24, 48)  # the sum of degrees, not n times the largest
    assert counted["Gossip", "complete"] == (24, 4 + 4, 48)  # the top owner, in cells of five
    assert counted["Gossip", "alone"] == (0, 0, 0)
    assert counted["Teleportation", "ring"] == (2, 3, 12)  # k(1 + degree)
    assert counted["Teleportation", "one-peer-exponential"] == (1, 2, 8)
    for one in found.candidates:
        assert one.bytes_received == 1000 * one.models_received
        assert one.bytes_per_round == 1000 * one.models_per_round
        assert one.total_models == (one.rounds and one.rounds * one.models_per_round)


def test_degrees_that_change_are_averaged_over_the_period() -> None:
    found = recommend(25, candidates=["base-graph:1"], num_active=[])
    topology = topologies.from_spec("base-graph:1", 25)
    degrees = [topology.degree(node, t) for t in range(1, 10) for node in range(25)]
    assert topology.period == 9
    assert found.best.models_per_round == pytest.approx(sum(degrees) / 9)
    assert 0 < found.best.models_per_round < 25


def assert_in_order(candidates: list[Candidate], tie: float) -> None:
    """Compare with the order by rounds, and among those as fast by traffic; never comes last."""
    rest = [c for c in candidates if c.rounds is not None]
    assert candidates[: len(rest)] == rest
    while rest:
        limit = tie * min(c.rounds for c in rest if c.rounds is not None)
        equal = [c for c in rest if c.rounds is not None and c.rounds <= limit]
        assert rest[: len(equal)] == equal
        traffic = [c.total_models for c in equal]
        assert traffic == sorted(traffic)  # type: ignore[type-var]
        rest = rest[len(equal) :]


@pytest.mark.parametrize(
    ("num_nodes", "heterogeneity"), [(1, 0.0), (2, 1.0), (3, 0.0), (7, 0.0), (16, 0.0), (31, 1.0)]
)
@pytest.mark.slow
def test_within_a_limit_the_order_is_by_rounds_and_among_equals_by_traffic(
    num_nodes: int, heterogeneity: float
) -> None:
    found = recommend(num_nodes, heterogeneity=heterogeneity, max_degree=num_nodes)
    assert_in_order(list(found.candidates), TIE)


@pytest.mark.parametrize(
    ("num_nodes", "heterogeneity"), [(1, 1.0), (2, 0.0), (3, 1.0), (7, 0.0), (31, 1.0), (100, 1.0)]
)
@pytest.mark.slow
def test_without_a_limit_few_rounds_are_not_bought_with_many_neighbours(
    num_nodes: int, heterogeneity: float
) -> None:
    found = recommend(num_nodes, heterogeneity=heterogeneity)
    usual = ceil(log(num_nodes, 2) - 1e-9)
    reached = [c for c in found.candidates if c.rounds is not None]
    few = [c for c in reached if c.degree <= usual]
    assert [*few, *(c for c in reached if c.degree > usual)] == reached
    assert_in_order(few, WIDE_TIE)
    assert_in_order(reached[len(few) :], WIDE_TIE)
    fewest = min(c.rounds for c in few if c.rounds is not None)
    assert found.best.rounds is not None and found.best.rounds <= 1.5 * fewest
    (note,) = (note for note in found.notes if "No limit was given" in note)
    assert (f"more than {usual} neighbours" in note) == (len(few) < len(reached))


@pytest.mark.slow
def test_what_more_neighbours_would_bring_is_said() -> None:
    found = recommend(100)
    assert found.best.degree <= 7
    (note,) = (note for note in found.notes if "No limit was given" in note)
    assert 'Gossip(topology="complete"), needs about 1 round, and a node receives 3 models' in note
    assert "% more than the fastest, and has the least traffic" in recommend(32).why
    assert "(among graphs with up to 7 neighbours)" in found.why
    assert recommend(100, max_degree=99).best.code == 'Gossip(topology="complete")'


def test_named_topologies_may_have_any_number_of_neighbours() -> None:
    specs = ["star", "complete", "directed-ring"]
    found = recommend(32, num_active=[], candidates=specs)
    assert found.best.spec == "complete"
    assert not any("neighbours (log2" in note for note in found.notes)


@pytest.mark.slow
def test_many_neighbours_come_first_where_few_do_not_get_there() -> None:
    found = recommend(8, heterogeneity=1e9)
    assert found.best.spec == "complete"
    assert {c.rounds for c in found.candidates if c.degree < 7} == {None}
    assert not any("come last" in note for note in found.notes)


@pytest.mark.slow
def test_no_candidate_is_there_twice() -> None:
    # On two nodes every graph with an edge is the same W; on 32 several one-peer graphs are.
    two = [c.code for c in recommend(2).candidates if c.strategy == "Gossip"]
    assert two == ['Gossip(topology="ring")', 'Gossip(topology="alone")']
    many = recommend(32, num_active=[]).candidates
    matrices = set()
    for c in many:
        topology = topologies.from_spec(c.spec, 32)
        rounds = range(1, (topology.period or 1) + 1)
        matrices.add(b"".join(topology.matrix(t).round(9).tobytes() for t in rounds))
    assert len(matrices) == len(many)


@pytest.mark.parametrize("num_nodes", [1, 12, 31])
@pytest.mark.slow
def test_every_candidate_is_a_strategy_that_can_be_pasted(num_nodes: int) -> None:
    found = recommend(num_nodes)
    for one in found.candidates:
        strategy = eval(one.code, {"Gossip": Gossip, "Teleportation": Teleportation})
        plan = strategy.plan(num_nodes, 10)
        assert plan.num_slots == one.num_active
        assert plan.topology.max_degree == one.degree
        assert isinstance(plan.schedule, AllActive) == (one.strategy == "Gossip")


@pytest.mark.parametrize("max_degree", [0, 1, 2, 4])
@pytest.mark.slow
def test_a_limit_on_the_degree(max_degree: int) -> None:
    free, found = recommend(16), recommend(16, max_degree=max_degree)
    assert {c.code for c in found.candidates} == {
        c.code for c in free.candidates if c.degree <= max_degree
    }
    over = [one for one in found.excluded if "degree" in one.reason]
    assert len(over) + len(found.candidates) == len(free.candidates)


def test_a_limit_on_bytes_is_of_what_an_active_node_receives() -> None:
    limits = {"model_bytes": 10, "max_bytes": 29}
    found = recommend(16, candidates=["ring", "one-peer-exponential"], num_active=[4], **limits)
    kept = {(c.strategy, c.spec) for c in found.candidates}
    # A ring's slot needs three models in Teleportation, a ring's node two in Gossip.
    assert kept == {
        ("Gossip", "ring"),
        ("Gossip", "one-peer-exponential"),
        ("Teleportation", "one-peer-exponential"),
    }
    (over,) = found.excluded
    assert (over.spec, over.num_active) == ("ring", 4)
    assert over.reason == "a node receives 30 bytes a round, above 29"


@pytest.mark.slow
def test_only_the_given_numbers_of_active_nodes() -> None:
    found = recommend(12, num_active=[5, 3, 5])
    assert {c.num_active for c in found.candidates if c.strategy == "Teleportation"} == {3, 5}
    default = recommend(12, candidates=["ring"])
    assert {c.num_active for c in of(default, "Teleportation", "ring")} == {1, 2, 4, 8, 12}


def test_a_given_topology_that_fits_some_sizes_says_where_it_does_not() -> None:
    found = recommend(32, candidates=["torus:4x8", "ring"], num_active=[16, 32])
    assert {c.num_active for c in found.candidates if c.spec == "torus:4x8"} == {32}
    (refused,) = (one for one in found.excluded if one.spec == "torus:4x8")
    assert refused.num_active == 16
    assert "has 32 nodes" in refused.reason


@pytest.mark.slow
def test_gamma_is_fitted_to_measured_losses() -> None:
    def loss(neighbors: float) -> float:
        return 1 / (1 + log(neighbors))

    complete = {n: loss(n) for n in (1, 2, 4, 8, 16, 32)}
    measured = {
        spec: loss(effective_neighbors(topologies.from_spec(spec, 32), 0.951))
        for spec in ("star", "ring", "torus:4x8")
    }
    found = recommend(32, complete_losses=complete, losses=measured, candidates=SMALL)
    assert found.gamma == pytest.approx(0.951, abs=0.005)
    assert "is fitted" in found.notes[0]
    assert not any("assumed" in note for note in found.notes)


@pytest.mark.slow
def test_doubts_about_the_fit_are_in_the_notes() -> None:
    complete = {1: 1.0, 2: 0.6, 4: 0.65, 8: 0.3}
    with_warnings = recommend(8, complete_losses=complete, losses={"ring": 0.45}, num_active=[])
    assert any("rise and fall" in note for note in with_warnings.notes)


@pytest.mark.slow
def test_the_notes_name_the_assumptions() -> None:
    assert "gamma = 0.95 is assumed" in recommend(4).notes[0]
    assert not any("assumed" in note for note in recommend(4, gamma=0.9).notes)
    assert any("No limit was given" in note for note in recommend(4).notes)
    assert not any("No limit" in note for note in recommend(4, max_degree=1).notes)


@pytest.mark.slow
def test_that_gossip_can_be_faster_by_the_clock_is_said_where_it_matters() -> None:
    alike = recommend(16, heterogeneity=0.0, max_degree=2)
    assert any("Gossip can still take less time" in note for note in alike.notes)
    teleported = recommend(100, max_degree=2)
    assert teleported.best.strategy == "Teleportation"
    assert any("Gossip can still take less time" in note for note in teleported.notes)


def test_the_reason_names_the_best_and_its_rival() -> None:
    found = recommend(100, max_degree=2, candidates=["ring"])
    gossip = fewest(found, "Gossip", "ring")
    assert found.best.strategy == "Teleportation"
    assert found.why.startswith(f"{found.best.code} needs about {found.best.rounds} rounds")
    assert f"the best Gossip, over ring, about {gossip:,}" in found.why
    assert "The data are non-IID" in found.why


@pytest.mark.slow
def test_traffic_is_the_reason_where_the_rival_is_as_fast() -> None:
    found = recommend(16)
    rival = next(c for c in found.candidates if c.strategy != found.best.strategy)
    assert rival.rounds is not None and found.best.rounds is not None
    assert rival.rounds <= found.best.rounds
    totals = (
        f"{found.best.total_models:,.0f} models are received, against {rival.total_models:,.0f}"
    )
    assert totals in found.why


@pytest.mark.slow
def test_the_least_traffic_is_named_where_it_is_another() -> None:
    found = recommend(32, max_degree=2)
    least = min((c for c in found.candidates if c.total_models), key=lambda c: c.total_models or 0)
    (note,) = (note for note in found.notes if note.startswith("Least traffic"))
    assert f"{least.code}, {least.total_models:,.0f} models" in note


@pytest.mark.slow
def test_many_nodes_leave_out_what_takes_long_unless_it_is_named() -> None:
    found = recommend(700, num_active=[8], max_degree=4)
    skipped = {one.spec for one in found.excluded if one.is_skipped}
    assert {"binary-tree", "base-graph:1", "two-cliques"} <= skipped
    assert all(topologies.from_spec(spec, 700).modes_of is None for spec in skipped)
    assert any("Left out" in note and "binary-tree" in note for note in found.notes)
    named = recommend(700, num_active=[], candidates=["binary-tree"])
    assert named.best.spec == "binary-tree"


@pytest.mark.slow
def test_a_topology_too_large_for_the_theory_is_left_out_with_its_reason() -> None:
    found = recommend(4100, num_active=[], candidates=["binary-tree", "exponential"])
    assert [c.spec for c in found.candidates] == ["exponential"]
    (refused,) = found.excluded
    assert refused.spec == "binary-tree"
    assert "4100 nodes" in refused.reason


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ({"num_nodes": 0}, "num_nodes must be .*, got 0"),
        ({"num_nodes": 2.5}, "num_nodes must be .*, got 2.5"),
        ({"gamma": 1.0}, "gamma must be between 0 and 1 - 1e-9, got 1.0"),
        ({"gamma": 1 - 1e-12}, "between 0 and 1 - 1e-9"),
        ({"gamma": float("nan")}, "gamma must be .*, got nan"),
        ({"heterogeneity": -1.0}, "heterogeneity must be .*, got -1.0"),
        ({"heterogeneity": float("inf")}, "heterogeneity must be .*, got inf"),
        ({"target": 10.0}, "target must be above 0 and below .* 10, got 10.0"),
        ({"target": 0.0}, "target must be .*, got 0.0"),
        ({"max_degree": -1}, "max_degree must be .*, got -1"),
        ({"max_bytes": 10}, "max_bytes needs model_bytes"),
        ({"model_bytes": 0}, "model_bytes must be .*, got 0"),
        ({"num_active": [9]}, r"num_active must be .* 1 and 8 \(the number of nodes\), got 9"),
        ({"num_active": [0]}, "num_active must be .*, got 0"),
        ({"complete_losses": {1: 1.0, 8: 0.5}}, "give both complete_losses and losses"),
        ({"candidates": ["rong"]}, "topology 'rong' is unknown"),
        ({"candidates": "ring"}, "candidates must be a list of specs.*, got 'ring'"),
        ({"candidates": ["torus:3x3"]}, "has 9 nodes"),
        ({"candidates": []}, "no candidate is left"),
        ({"max_degree": 1, "candidates": ["star"], "num_active": [8]}, "star: degree 7 is above 1"),
        ({"candidates": ["alone"], "num_active": []}, r"\(alone\) reaches the target"),
        ({"heterogeneity": 1e9, "candidates": ["ring"]}, "reaches the target; allow"),
    ],
)
def test_invalid_arguments_are_named(arguments: dict[str, object], says: str) -> None:
    with pytest.raises(PlanError, match=says):
        recommend(**{"num_nodes": 8, **arguments})  # type: ignore[arg-type]


@pytest.mark.slow
def test_over_slow_links_the_order_is_by_time() -> None:
    slow = {"train_s": 0.1, "latency_s": 0.002, "bytes_per_s": 1e5, "model_bytes": 341_416}
    found = recommend(64, **slow)
    least = min(one.seconds for one in found.candidates if one.seconds is not None)
    assert found.best.seconds is not None and found.best.seconds <= TIE * least
    for one in found.candidates:
        topology = topologies.from_spec(one.spec, one.num_active)
        if one.spec not in ("ring", "one-peer-exponential", "base-graph:1", "exponential"):
            continue
        # Nodes that are equally fast exchange in waves, as the simulated clock shows.
        teleports = one.strategy == "Teleportation"
        schedule = Teleport(64, one.num_active) if teleports else AllActive(64)
        if teleports and one.num_active > 16:
            continue  # a node that is active twice running has its slot's model already
        network = Network(
            compute_s=0.1, latency_s=0.001, upload_bytes_per_s=1e5, download_bytes_per_s=1e5
        )
        timeline = Timeline(network, Plan(topology, schedule, 24), slow["model_bytes"])
        steps = [*map(timeline.play, range(1, 25)), timeline.finish()]
        assert one.round_s == pytest.approx(steps[-1].mixed_s / 24, rel=0.1), one.code


def test_time_and_rounds_give_different_advice() -> None:
    specs = ["one-peer-exponential", "exponential"]
    by_rounds = recommend(16, candidates=specs, num_active=[])
    by_time = recommend(16, candidates=specs, num_active=[], bytes_per_s=1e5, model_bytes=10**6)
    assert (by_rounds.best.spec, by_time.best.spec) == (specs[1], specs[0])
    assert by_time.best.round_s == 10.0 and by_rounds.best.round_s is None
    assert "the shortest time" in by_time.why and "the fewest" in by_rounds.why
    fast = recommend(16, candidates=specs, num_active=[], train_s=1.0)
    assert fast.best.spec == "exponential" and fast.best.seconds == fast.best.rounds


@pytest.mark.parametrize(
    ("strategy", "models"), [("Gossip", 2 * 7 / 8), ("Teleportation", 1 + 7 / 8)]
)
def test_nodes_that_average_exactly_share_the_work(strategy: str, models: float) -> None:
    speed = {"train_s": 1.0, "latency_s": 0.5, "bytes_per_s": 1e6}
    found = recommend(
        8, candidates=["complete"], num_active=[8], model_bytes=4 * 10**6, **speed
    ).candidates
    (one,) = (one for one in found if one.strategy == strategy)
    assert one.bytes_received == models * 4 * 10**6
    assert one.round_s == 1.0 + 2 * 0.5 + models * 4  # the parts, and then the averages
    small = recommend(8, candidates=["complete"], num_active=[8], model_bytes=1000).candidates
    assert {one.models_received for one in small} == {7, 8}


def test_each_level_of_an_average_waits_for_its_busiest_line() -> None:
    # One part, and cells of five: an owner gets four terms on each level, and sends four averages.
    speed = {"train_s": 1.0, "latency_s": 0.5, "bytes_per_s": 1000}
    found = recommend(25, candidates=["complete"], num_active=[4], model_bytes=1000, **speed)
    (one,) = (one for one in found.candidates if one.strategy == "Gossip")
    assert one.round_s == 1.0 + 4 * (0.5 + 4)


@pytest.mark.parametrize(
    ("speed", "message"),
    [
        ({"train_s": -1.0}, "train_s must be a finite number of at least 0, got -1.0"),
        ({"latency_s": float("inf")}, "latency_s must be .*, got inf"),
        (
            {"bytes_per_s": 0.0, "model_bytes": 1},
            "bytes_per_s must be a number of at least 1, got 0.0",
        ),
        ({"bytes_per_s": 1.0}, "bytes_per_s needs model_bytes"),
    ],
)
def test_impossible_speeds_are_refused(speed: dict[str, float], message: str) -> None:
    with pytest.raises(PlanError, match=message):
        recommend(4, **speed)  # type: ignore[arg-type]


@pytest.mark.slow
def test_rounds_without_a_duration_are_ranked_by_their_number() -> None:
    assert recommend(8, train_s=0.0, latency_s=0.0) == recommend(8)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"num_active": 4}, r"num_active must be a list of numbers, got 4: write \[4\]"),
        ({"candidates": [3]}, r"candidates must be a list of specs.*, got \[3\]"),
    ],
)
def test_lists_are_needed(options: dict[str, Any], message: str) -> None:
    with pytest.raises(PlanError, match=message):
        recommend(8, **options)


@pytest.mark.parametrize(
    ("spec", "heterogeneity", "advised"),
    [
        ("hypercube", 1.0, ["momentum", "exact-diffusion"]),
        ("one-peer-exponential", 1.0, ["momentum"]),
        ("complete", 1.0, ["momentum"]),
        ("hypercube", 0.0, []),
    ],
)
def test_the_algorithms_that_help_are_named(
    spec: str, heterogeneity: float, advised: list[str]
) -> None:
    found = recommend(8, candidates=[spec], heterogeneity=heterogeneity, num_active=[])
    notes = " ".join(found.notes)
    assert [name for name in ("momentum", "exact-diffusion") if name in notes] == advised
    assert ("momentum=0.7" in found.code) == bool(advised)
