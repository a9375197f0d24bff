"""If the nodes cannot follow what a project's strategy does, the run ends with an error."""

from contextlib import nullcontext, suppress
from functools import partial
from statistics import fmean
from unittest.mock import Mock

import pytest
from flwr.app import Array, ConfigRecord, MetricRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip import Gossip, serverless
from flwr_gossip.addons.bridge.flower_loop_run import FlowerLoopRun
from flwr_gossip.addons.bridge.planned_rounds import PlannedMeans
from flwr_gossip.server_free.errors import PeerError, PlanError
from support.apps import initial, play, quadratic_app
from support.scripted_nodes import play_with_changed
from support.subclasses import TrainingTwice

OTHER = initial(seed=1)


class Reweighing(FedAvg):
    def aggregate_train(self, server_round, replies):
        replies[0].content["metrics"]["num-examples"] = 99
        return super().aggregate_train(server_round, replies)


class Replacing(FedAvg):
    def aggregate_train(self, server_round, replies):
        return OTHER, None


class SendingAnother(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, OTHER, config, grid)


class AskingTwice(FedAvg):
    def configure_train(self, *arguments):
        return [*super().configure_train(*arguments), *super().configure_train(*arguments)]


class EvaluatingTwice(FedAvg):
    def configure_evaluate(self, *arguments):
        return [*super().configure_evaluate(*arguments), *super().configure_evaluate(*arguments)]


class LoopingTwice(FedAvg):
    def start(self, grid, initial_arrays, num_rounds, timeout):
        return super().start(grid, super().start(grid, initial_arrays, 1).arrays, num_rounds)


@pytest.mark.parametrize(
    ("kind", "deed"),
    [
        (Reweighing, "changes the weights"),
        (Replacing, "replaces the averaged model"),
        (SendingAnother, "replaces the averaged model"),
        (AskingTwice, "asks a node more than once"),
        (TrainingTwice, "train a second time"),
        (LoopingTwice, "begins a second loop"),
    ],
)
def test_a_ring_cannot_follow(kind, deed):
    with pytest.raises(PlanError, match=deed):
        play(serverless(kind(fraction_evaluate=0), topology="ring"), quadratic_app(), 2, 1)


@pytest.mark.parametrize("kind", [AskingTwice, EvaluatingTwice])
def test_a_secure_sum_counts_no_node_twice(kind):
    with pytest.raises(PlanError, match="asks a node more than once"):
        play(serverless(kind(), secure=True), quadratic_app(), 3, 1)


def test_a_ring_cannot_follow_a_change_in_place():
    def change(round, arrays):
        if round:
            arrays["w"] = OTHER["w"]

    strategy = serverless(FedAvg(fraction_evaluate=0), topology="ring")
    with pytest.raises(PlanError, match="changes or replaces"):
        play(strategy, quadratic_app(), 2, 1, evaluate_fn=change)


def test_a_strategy_gets_no_older_model_for_one_that_no_node_delivers():
    strategy = serverless(FedAvg(fraction_evaluate=0), topology="ring")
    with pytest.raises(PeerError, match="no node has delivered it"):
        play_with_changed(
            "report",
            lambda one: one.pop("arrays", None),
            strategy,
            evaluate_fn=lambda round, arrays: arrays["w"] and None,
        )


def test_a_discarded_round_stops_a_run_on_a_ring():
    class Discarding(FedAvg):
        def aggregate_train(self, server_round, replies):
            return None, None

    with pytest.raises(PlanError, match=r"discards the trained models in round 1\. With the topo"):
        play(serverless(Discarding(fraction_evaluate=0), topology="ring"), quadratic_app(), 2, 1)


def test_a_mean_that_a_strategy_keeps_unread_stays_that_of_its_round():
    kept, strategy = {}, serverless(FedAvg(fraction_evaluate=0), topology="ring")
    play(strategy, quadratic_app(), 2, 2, evaluate_fn=kept.__setitem__)
    assert kept[1]["w"].data != kept[2]["w"].data


def test_a_strategy_cannot_swallow_a_refusal():
    class Peeking(FedAvg):
        def aggregate_train(self, server_round, replies):
            with pytest.raises(PlanError):
                replies[0].content["arrays"]["w"].numpy().max()
            return None, None

    with pytest.raises(PlanError, match="reads the arrays of a single node"):
        play(serverless(Peeking(fraction_evaluate=0)), quadratic_app(), 2, 1)


def test_a_start_of_the_project_cannot_be_resumed(tmp_path):
    with pytest.raises(PlanError, match="has a start of its own"):
        play(serverless(LoopingTwice(), resume=tmp_path), quadratic_app(), 2, 1)


@pytest.mark.parametrize("task", ["train", "evaluate"])
def test_a_strategy_cannot_single_out_a_node_by_leaving_it_out_of_a_secure_sum(task):
    def configure(*arguments):
        return list(getattr(FedAvg, name)(*arguments))[1:]

    name = f"configure_{task}"
    strategy = type("Selecting", (FedAvg,), {name: configure})()
    with pytest.raises(PlanError, match=f"selects 3 of 4 nodes to {task}"):
        play(serverless(strategy, secure=True), quadratic_app(), 4, 1)


@pytest.mark.parametrize("is_mean", [False, True])
def test_only_the_mean_of_a_pooled_metric_can_be_reported(is_mean):
    def aggregate(name, records, key):
        values, counts = ([one["metrics"][wanted] for one in records] for wanted in (name, key))
        return MetricRecord({name: fmean(values, counts) if is_mean else sum(values)})

    strategy = FedAvg(
        train_metrics_aggr_fn=partial(aggregate, "loss"),
        evaluate_metrics_aggr_fn=partial(aggregate, "first"),
    )
    with nullcontext() if is_mean else pytest.raises(PlanError, match="of the metric 'loss'"):
        play(serverless(strategy, secure=True), quadratic_app(), 3, 1)


def test_a_start_with_other_arguments_than_flowers_is_refused():
    class Own(FedAvg):
        def start(self):
            pass

    with pytest.raises(PlanError, match="has no argument 'grid'"):
        serverless(Own()).start()


def test_a_mean_after_the_optimizers_step_does_not_pass_for_a_plain_one(tmp_path):
    class Plain(FedAdam):
        def aggregate_train(self, server_round, replies):
            return FedAvg.aggregate_train(self, server_round, replies)

    with pytest.raises(PlanError, match="without its optimizer"):
        play(serverless(Plain(), checkpoint=tmp_path), quadratic_app(), 2, 1)


def test_a_round_that_on_round_sees_has_one_training():
    with pytest.raises(PlanError, match="With on_round, send all"):
        play(serverless(TrainingTwice()), quadratic_app(), 2, 1, on_round=lambda *_: None)


def test_a_ring_does_not_train_beyond_its_rounds():
    class Longer(FedAvg):
        def start(self, grid, initial_arrays, num_rounds, timeout):
            arrays = initial_arrays
            for round in (1, 2):
                messages = self.configure_train(round, arrays, ConfigRecord(), grid)
                arrays, _ = self.aggregate_train(round, grid.send_and_receive(messages))

    with pytest.raises(PlanError, match="pass the real number of rounds"):
        play(serverless(Longer(), topology="ring"), quadratic_app(), 2, 1)


def test_a_ring_evaluates_no_model_of_the_strategy():
    class Own(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            grid.send_and_receive(self.configure_evaluate(server_round, OTHER, config, grid))
            return super().configure_train(server_round, arrays, config, grid)

    with pytest.raises(PlanError, match="replaces the averaged model"):
        play(serverless(Own(), topology="ring"), quadratic_app(), 2, 1)


def test_a_ring_cannot_follow_another_shape_of_the_same_numbers():
    def change(round, arrays):
        arrays["w"] = Array(arrays["w"].numpy()[None])

    with pytest.raises(PlanError, match="changes or replaces"):
        play(serverless(FedAvg(), topology="ring"), quadratic_app(), 2, 1, evaluate_fn=change)


def test_a_start_of_the_project_cannot_swallow_a_refusal():
    class Careless(FedAvg):
        def start(self, grid, initial_arrays, num_rounds, timeout):
            messages = self.configure_train(1, initial_arrays, ConfigRecord(), grid)
            reply, _ = grid.send_and_receive(messages)
            with suppress(PlanError):
                reply.content["arrays"]["w"].numpy().max()

    with pytest.raises(PlanError, match="reads the arrays of a single node"):
        play(serverless(Careless(), topology="ring"), quadratic_app(), 2, 1)


def test_the_nodes_that_a_seed_has_drawn_cannot_be_replaced(monkeypatch):
    def idle(self, round, *_, **__):
        members, active = self.run.roster.members, self.run.state.plan.active(round)
        return [one.node_id for node, one in enumerate(members) if node not in active]

    monkeypatch.setattr(FlowerLoopRun, "drawn", idle)
    with pytest.raises(PlanError, match="has sampled by others"):
        play(serverless(FedAvg(0.5), weighting="equal", seed=1), quadratic_app(), 4, 1)


def test_a_plan_gives_no_mean_that_the_strategy_rules_out():
    strategy = Mock(check_mean=Mock(side_effect=PlanError("without its optimizer")))
    with pytest.raises(PlanError, match="without its optimizer"):
        PlannedMeans(Mock(), strategy, Mock(), None).mean_of({0: 1}, {0: 1})


def test_another_model_of_the_loop_is_not_replaced_by_the_mean_in_silence(monkeypatch):
    monkeypatch.setattr(
        FlowerLoopRun, "end_round", lambda self, _: self.rounds.for_project(dict(OTHER))
    )
    with pytest.raises(PlanError, match="changes or replaces"):
        play(serverless(FedAvg(fraction_evaluate=0), topology="ring"), quadratic_app(), 2, 1)


def test_a_sample_that_outgrows_the_plan_is_cut_after_a_warning(caplog):
    def grow(*_):
        strategy.fraction_train = 1.0

    strategy = FedAvg(fraction_train=0.5, fraction_evaluate=0)
    play(serverless(strategy, weighting="equal"), quadratic_app(), 3, 1, evaluate_fn=grow)
    assert "only the first 2 can train" in caplog.text


def test_own_rounds_cannot_evade_a_privacy_budget_around_a_strategy():
    class Own(Gossip):
        def configure_round(self, server_round, planned, nodes):
            return planned

    with pytest.raises(PlanError, match="budgets are counted"):
        Own(strategy=FedAvg(), max_epsilon=1.0)
