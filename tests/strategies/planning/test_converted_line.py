"""Periodic averages with evaluations between them, and beside other options."""

import logging
from collections import Counter
from dataclasses import dataclass, replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Mixer, Teleportation
from flwr_gossip.addons.bridge.strategy_info import Setting, StrategyInfo
from flwr_gossip.clients.exchange.mean import MeanExchange
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.server_free.peers.client.fetch import TrafficMeter
from flwr_gossip.strategies import TeleportationSearch

from .test_average_every import (
    AVERAGE,
    IN_PARTS,
    ISLANDS,
    SEEDS,
    Case,
    Deciding,
    dense,
    deployed,
    draw,
    pytestmark,  # noqa: F401
    run,
    shrunk,
)

GIVES_WAY = "rules out periodic averages"


def assert_true_means(case, result, calls):
    for round in range(1, case.rounds + 1):
        _, mean = dense(case, result.plan, round)
        for node in [*range(case.nodes), *["server"] * case.at_server]:
            np.testing.assert_allclose(calls.evaluated[node, round], mean, atol=1e-12)


def assert_only_evaluates(case, carry_out, baseline=None):
    """Return the run that evaluates each round, which must train like the one that does not."""
    result, calls = carry_out(case, case.strategy(evaluate_every=1))
    without, its_calls = (baseline or carry_out)(case, case.strategy(evaluate_every=case.period))
    np.testing.assert_equal(calls.given, its_calls.given)
    assert result.digest == without.digest
    return result, calls


@pytest.mark.parametrize(
    "case", [Case(rounds=4), Case(every=2, active=4, rounds=4, project=Deciding, at_server=False)]
)
def test_each_round_evaluates_the_true_mean_and_trains_as_before(case, caplog):
    caplog.set_level(logging.INFO, "flwr")
    assert_true_means(case, *assert_only_evaluates(case, run))
    assert caplog.text.count("about three more models") == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[: len(SEEDS) // 2])
def test_also_on_real_peers(seed):
    case = draw(seed)
    case = shrunk(replace(case, every=2, project=case.project or FedAvg))
    baseline = run if case.has_bits_of_simulation else deployed
    assert_true_means(case, *assert_only_evaluates(case, deployed, baseline))


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_also_with_a_codec(topology):
    options = ("codec", "block-int8:lossy"), ("topology", topology)
    assert_only_evaluates(
        Case(every=2, nodes=4, rounds=3, size=IN_PARTS, options=options), deployed
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "at_server", "weighting", "models"),
    [
        (FedAvg, True, "equal", 2 * AVERAGE + 2 * (2 * 5 + AVERAGE)),
        (Deciding, False, "equal", 2 * AVERAGE + 2 * (2 * 5 + AVERAGE)),
        (FedAvg, False, "examples", 4 * AVERAGE),
        (Deciding, True, "examples", 4 * AVERAGE),
    ],
)
def test_all_sites_send_alike_and_no_mean_twice(monkeypatch, project, at_server, weighting, models):
    sent, add_model = Counter(), TrafficMeter.add_model

    def counted(meter, id, nbytes, *more):
        sent[id.node] += nbytes / (8 * case.size)
        add_model(meter, id, nbytes, *more)

    monkeypatch.setattr(TrafficMeter, "add_model", counted)
    options = ("evaluate_every", 1), ("weighting", weighting)
    case = Case(
        every=2, rounds=4, size=30_000, project=project, at_server=at_server, options=options
    )
    deployed(case)
    assert list(sent.values()) == pytest.approx([models / 5] * 5, rel=0.02)
    simulated = run(case)[0].traffic.bytes_between_clients / (8 * case.size)
    assert simulated == pytest.approx(models, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("carry_out", "active", "size", "momentum"),
    [
        (run, 4, 1000, 0.0),
        (run, 0, 1000, 0.7),
        (run, 4, IN_PARTS, 0.7),
        (deployed, 0, 1000, 0.0),
        (deployed, 4, 1000, 0.7),
        (deployed, 0, IN_PARTS, 0.7),
    ],
)
def test_the_mean_of_a_complete_graph_is_not_added_up_again(
    monkeypatch, carry_out, active, size, momentum
):
    compute, sizes = MeanExchange.compute, set()

    def noted(means, team, *more):
        sizes.add(len(team.slots))
        return compute(means, team, *more)

    monkeypatch.setattr(MeanExchange, "compute", noted)
    options = ("topology", "complete"), ("momentum", momentum)
    case = Case(every=2, active=active, size=size, rounds=4, options=options, has_counter=True)
    assert_true_means(case, *assert_only_evaluates(case, carry_out))
    assert sizes <= {1}


@pytest.mark.slow
@pytest.mark.parametrize("is_lost", [False, True])
def test_the_holder_steps_in_for_a_lost_or_false_part(monkeypatch, is_lost):
    assemble, rounds = MeanExchange.assemble, set()

    def spoiled(means, parts, round):
        rounds.add(round)
        (node, number), second, *rest = parts
        return assemble(means, [(node, number + 1) if is_lost else second, second, *rest], round)

    monkeypatch.setattr(MeanExchange, "assemble", spoiled)
    case = Case(nodes=4, size=IN_PARTS, rounds=3, options=(("evaluate_every", 1),))
    assert_true_means(case, *deployed(case))
    assert rounds == {1, 2}


def test_a_resume_between_two_averages_may_add_the_evaluations(tmp_path):
    case = Case(nodes=4)
    first = case.strategy(checkpoint=tmp_path, evaluate_every=2)
    run(case, first, should_stop=lambda round, _: round == 4)
    result, calls = run(case, case.strategy(resume=tmp_path, evaluate_every=1))
    assert {round for node, round in calls.evaluated if node == 0 and round > 4} == {5, 6, 7}
    assert result.digest == run(case)[0].digest


class Recording(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        return super().aggregate_evaluate(server_round, replies)


@pytest.mark.parametrize(
    ("case", "start", "rounds"),
    [
        (Case(), {}, [1, 2, 3]),
        (Case(project=Recording, at_server=False), {}, [1, 2, 3]),
        (Case(at_server=False), {"should_stop": lambda *_: False}, [1, 2, 3]),
        (Case(project=Deciding, at_server=False), {}, [3]),
        (Case(options=(("evaluate_every", 3),)), {}, [3]),
    ],
)
def test_server_code_for_evaluations_runs_in_every_round(case, start, rounds):
    strategy = case.strategy(evaluate_every=dict(case.options).get("evaluate_every"))
    result, _ = run(replace(case, rounds=3), strategy, **start)
    assert list(result.evaluate_metrics_clientapp) == rounds


def test_a_project_without_evaluations_hears_nothing_of_them(caplog):
    caplog.set_level(logging.INFO, "flwr")
    case = Case(rounds=2, at_server=False, project=lambda: FedAvg(fraction_evaluate=0))
    run(case, case.strategy(evaluate_every=1))
    assert "no effect" not in caplog.text
    assert "more models" not in caplog.text


@pytest.mark.parametrize("share", [0, 1])
@pytest.mark.parametrize(
    "name", ["evaluate_fn", "on_evaluate_config_fn", "evaluate_metrics_aggregation_fn"]
)
def test_the_callbacks_of_the_older_api_count_if_they_would_run(name, share):
    strategy = old.FedAvg(fraction_evaluate=share, **{name: lambda *_: None})
    would_run = bool(share) or name == "evaluate_fn"
    assert StrategyInfo.of(strategy, Setting()).has_evaluation_code == would_run


class OwnRounds(Gossip):
    def configure_round(self, server_round, planned, nodes):
        return planned


@dataclass(frozen=True)
class Stubborn(Mixer):
    def mix(self, own, others, context):
        return own.arrays, {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("project", "make", "options", "named"),
    [
        (FedAvg, Gossip, {"secure": True}, ""),
        (FedAvg, Gossip, {"codec": "update:int8"}, ""),
        (FedAvg, Gossip, {"codec": "choco:bf16"}, "codec"),
        (FedAvg, Gossip, {"overlap": True}, "overlap"),
        (FedAvg, Gossip, {"robust": 1}, "robust"),
        (FedAvg, Gossip, {"mixer": Stubborn()}, "mixer"),
        (FedAvg, Gossip, {"final_average": False, "topology": "ring"}, "final_average"),
        (FedAvg, Gossip, {"topology": ISLANDS}, "topology"),
        (FedAvg, Gossip, {"algorithm": "gradient-tracking"}, "algorithm"),
        (FedAvg, OwnRounds, {}, "configure_round"),
        (FedAvg, Teleportation.for_devices, {"num_active": 3}, "for_devices"),
        (None, Gossip, {"codec": "update:int8"}, ""),
        (None, Gossip, {"robust": 1}, "robust"),
        (None, OwnRounds, {}, "configure_round"),
    ],
)
def test_auto_gives_way_and_keeps_its_evaluations(project, make, options, named, caplog):
    def run_with(**more):
        strategy = make(strategy=project and project(), folder="", **options, **more)
        return run(Case(nodes=4, rounds=11), strategy)

    result, calls = run_with(average_every="auto")
    assert caplog.text.count(f"{named} {GIVES_WAY}") == bool(named)
    without, its_calls = run_with()
    np.testing.assert_equal(calls.evaluated, its_calls.evaluated)
    assert result.digest == without.digest
    with pytest.raises(PlanError, match="average_every is 2"):
        run_with(average_every=2)


def test_auto_gives_way_in_the_plan():
    assert Gossip(average_every="auto").plan(4, 20).average_every == 2
    assert Gossip(average_every="auto", overlap=True).plan(4, 20).average_every is None


def test_auto_gives_way_to_a_search(caplog):
    search = {"metric": "first", "maximize": False, "average_every": "auto", "folder": ""}
    result, _ = run(Case(nodes=4, rounds=2), TeleportationSearch(**search))
    assert result.plan.average_every is None
    assert caplog.text.count("without periodic averages") == 1


def test_a_resume_does_not_drop_the_averages_of_its_checkpoint(tmp_path):
    case = Case(every="auto")
    run(replace(case, rounds=2), case.strategy(checkpoint=tmp_path))
    with pytest.raises(CheckpointError, match="average_every"):
        run(case, case.strategy(resume=tmp_path, final_average=False))
