"""A run that cannot give the result that was asked for ends with an error, or says so."""

import math
from contextlib import suppress
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import Error, Message, MetricRecord
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Network, Round, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.errors import GossipError, NoNodesLeft, PeerUnreachable, PlanError
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import RECORD, MissingModel, missing_to_table
from flwr_gossip.server_free.runs.reader import REMOVED
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import TeleportationSearch
from flwr_gossip.strategies.loop.minimum import Minimum
from flwr_gossip.strategies.loop.training_run import Checkpointer
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.runtimes.shared_peer import SharedPeer
from support.apps import Calls, initial, play, quadratic_app, to_vector
from support.message_fields import fields_of, set_fields
from support.scripted_nodes import play_with_changed


@pytest.mark.parametrize("rounds", [1, 2], ids=["to its end", "stopped"])
def test_a_run_in_which_no_model_arrives_has_no_result(rounds):
    missing = missing_to_table([MissingModel(1, 0, 0, 1, 1, "unreachable", "refused", "own model")])
    change = partial(set_fields, bytes_fetched=0, missing_models=missing)
    with pytest.raises(PeerUnreachable, match="No model was exchanged"):
        play_with_changed("report", change, Gossip("ring"), rounds, should_stop=lambda *_: True)


def test_an_older_model_is_not_evaluated_as_the_one_that_no_node_delivers(caplog):
    seen = []
    play_with_changed(
        "report",
        lambda one: one.pop("arrays", None),
        Gossip("ring"),
        evaluate_fn=lambda round, _: seen.append(round),
    )
    assert seen == [0]
    assert "no model could be fetched after round 1" in caplog.text


def test_a_run_fails_if_all_nodes_leave_during_its_evaluation():
    class Leaving(InProcessGrid):
        def call(self, message):
            if fields_of(message.content)["kind"] == "evaluation":
                return Message(Error(ErrorCode.NODE_UNAVAILABLE, "no power"), reply_to=message)
            return super().call(message)

    with pytest.raises(NoNodesLeft):
        play(Gossip("ring"), quadratic_app(), 2, 1, grid_type=Leaving)


def test_a_site_that_is_removed_in_the_last_round_does_not_supply_the_model(tmp_path):
    def remove(*_):
        (tmp_path / "run" / REMOVED).write_text("partition-id 0\n")
        return True

    strategy = Gossip("ring", folder=tmp_path / "run", fraction_evaluate=0.0)
    app, averagers = quadratic_app(), []
    app.on_message = lambda message: note(fields_of(message.content))

    def note(request):
        if request.get("average"):
            averagers.append(request["node"])

    play(strategy, app, 2, 2, should_stop=remove, evaluate_fn=lambda *_: None)
    assert averagers == [0, 1]


def test_a_mistake_in_configure_round_leaves_the_model_of_the_round_before():
    class Mistaken(Gossip):
        def configure_round(self, server_round, planned, nodes):
            return planned if server_round == 1 else None

    seen, strategy = [], Mistaken("ring", evaluate_every=3, fraction_evaluate=0.0)
    with pytest.raises(PlanError, match="in round 2"):
        play(strategy, quadratic_app(), 2, 3, evaluate_fn=lambda round, _: seen.append(round))
    assert seen == [0, 1]


def test_sites_that_demand_secure_sums_do_not_train_without():
    with pytest.raises(GossipError, match="secure"):
        play_with_changed("join reply", lambda one: one[RECORD].update(min_group=3), Gossip("ring"))


def test_a_resume_refuses_a_wait_for_that_the_earlier_run_did_not_have():
    with pytest.raises(PlanError, match="checkpoint is of a run without"):
        Gossip(wait_for=0.5)._follow(Gossip().plan(4, 1))


def test_a_search_needs_a_number_to_compare():
    search, metrics = TeleportationSearch(fraction_evaluate=0.0), MetricRecord({"loss": [1.0]})
    with pytest.raises(PlanError, match="metric must be one of the numbers"):
        play(search, quadratic_app(), 2, 1, evaluate_fn=lambda *_: metrics)


def test_a_search_needs_nodes_that_evaluate():
    with pytest.raises(PlanError, match="evaluate"):
        play_with_changed(
            "join reply", lambda one: one[RECORD].update(evaluates=False), TeleportationSearch()
        )


def test_a_travelling_record_that_no_node_returns_is_named(caplog):
    play(Gossip("ring", travelling=["extra"], fraction_evaluate=0.0), quadratic_app(), 2, 1)
    assert "travelling has 'extra'" in caplog.text


def test_models_must_fit_into_memory(monkeypatch):
    monkeypatch.setattr("flwr_gossip.strategies.runtimes.selection.machine_bytes", lambda: 100)
    with pytest.raises(PlanError, match="simulate fewer nodes"):
        play(Gossip("ring"), quadratic_app(), 2, 1)


def test_a_candidate_that_was_not_evaluated_does_not_win_a_search():
    def evaluate(round, arrays):
        return next(metrics, MetricRecord({"loss": 1.0})) if round else None

    metrics = iter([None])
    result = play(
        TeleportationSearch(fraction_evaluate=0.0), quadratic_app(), 3, 1, evaluate_fn=evaluate
    )
    assert math.isnan(result.trials[0].value)
    assert result.evaluate_metrics_serverapp[1]["loss"] == 1.0


@pytest.mark.parametrize(
    "option",
    [{"max_epsilon": math.nan}, {"unreturned": "mix"}, {"resume": 7}],
    ids=str,
)
def test_an_invalid_option_is_not_ignored(option):
    with pytest.raises(PlanError, match=f"{next(iter(option))} must be "):
        Gossip(**option)


@pytest.mark.parametrize("rate", [True, "0.1"])
def test_a_learning_rate_must_be_a_number(rate):
    with pytest.raises(PlanError, match="learning_rates must be finite numbers"):
        TeleportationSearch(learning_rates=[rate])


def test_the_timeout_must_be_a_number():
    with pytest.raises(PlanError, match=r"timeout must be .*, got '60'"):
        play(Gossip(), quadratic_app(), 2, 1, timeout="60")


def failing(kind, reason, count=math.inf):
    """Return a type of grid whose first nodes answer the orders of one kind with an error."""

    class Failing(InProcessGrid):
        def call(self, message):
            fields = fields_of(message.content)
            if fields["kind"] == kind and fields["node"] < count:
                return Message(Error(ErrorCode.NODE_UNAVAILABLE, reason), reply_to=message)
            return super().call(message)

    return Failing


@pytest.mark.parametrize("has_addon", [True, False])
def test_a_privacy_budget_is_counted_whatever_addons_are_found(monkeypatch, has_addon):
    monkeypatch.setattr("flwr_gossip.strategies.assembly.has_addon", lambda name: has_addon)
    # A real accountant takes a second to import.
    monkeypatch.setattr("flwr_gossip.addons.privacy.client.budget.total_epsilon", lambda *_: 1.0)
    app = quadratic_app(train_mods=[LocalDpMod(1.0, 2.0, 1.0, 1e-5)])
    strategy = Gossip("ring", max_epsilon=None if has_addon else 9.0, fraction_evaluate=0.0)
    assert list(play(strategy, app, 2, 1).privacy) == [0, 1]


def test_no_single_node_supplies_the_model_of_a_robust_run():
    class Wrong(InProcessGrid):
        def call(self, message):
            is_first = fields_of(message.content).get("node") == 0
            reply = super().call(message)
            if is_first and "arrays" in reply.content:
                reply.content["arrays"] = initial(seed=1)
            return reply

    strategy = Gossip("complete", robust=1, fraction_evaluate=0.0)
    app = quadratic_app(update=lambda z, *_: np.ones_like(z))
    np.testing.assert_allclose(to_vector(play(strategy, app, 4, 1, grid_type=Wrong).arrays), 1)


def test_only_a_node_that_was_mostly_clipped_is_an_outlier():
    result = GossipResult(clipped={0: 2, 1: 3})
    assert result.outliers(Gossip("ring").plan(4, 3), 3) == {1: (3, 4)}


def test_the_model_of_the_few_survivors_of_a_simulation_is_not_evaluated():
    calls, dying = Calls(), failing("segment", "ActorDiedError", count=3)
    with pytest.raises(NoNodesLeft, match="lack of memory"):
        play(Gossip("complete"), quadratic_app(calls), 5, 1, grid_type=dying)
    assert not calls.evaluated


def test_a_deployment_that_loses_all_nodes_says_how_to_resume(monkeypatch):
    def lose(*_):
        monkeypatch.setattr(SharedPeer, "deployed", True)
        raise NoNodesLeft("no power")

    monkeypatch.setattr(Checkpointer, "way_to_resume", lambda _: "Resume it.")
    with pytest.raises(NoNodesLeft, match="no power\nResume it"):
        play(Gossip("ring", fraction_evaluate=0.0), quadratic_app(), 2, 2, should_stop=lose)


def test_a_strategy_does_not_go_on_after_an_evaluation_that_no_node_has_survived():
    seen, dying = {}, failing("evaluation", "ActorDiedError")
    strategy = serverless(FedAvg(), topology="ring")
    with pytest.raises(NoNodesLeft):
        play(strategy, quadratic_app(), 2, 1, grid_type=dying, evaluate_fn=seen.__setitem__)
    assert list(seen) == [0]


@pytest.mark.parametrize(
    ("reason", "error"),
    [("ActorDiedError", NoNodesLeft), ("No evaluate function registered", PlanError)],
)
def test_a_search_ends_at_the_first_candidate_that_nobody_can_evaluate(caplog, reason, error):
    def evaluate(message, context, call_next):
        if message.metadata.message_type.startswith("evaluate"):
            raise ValueError(reason)
        return call_next(message, context)

    grid = failing("evaluation", reason) if error is NoNodesLeft else InProcessGrid
    with pytest.raises(error):
        play(
            TeleportationSearch(), quadratic_app(mods=[gossip_mod, evaluate]), 1, 1, grid_type=grid
        )
    assert "was not evaluated" not in caplog.text


@pytest.mark.parametrize("fraction", [0.0, 1.0])
def test_a_candidate_whose_model_does_not_arrive_is_not_evaluated(caplog, fraction):
    with suppress(GossipError):
        play_with_changed(
            "report",
            lambda one: one.pop("arrays", None),
            TeleportationSearch(fraction_evaluate=fraction),
            evaluate_fn=lambda *_: MetricRecord({"loss": 1.0}),
        )
    assert "was not evaluated after round 1" in caplog.text


def test_a_search_fetches_the_model_of_a_winner_whose_slots_were_evaluated():
    result = play(
        TeleportationSearch(metric="first", maximize=False, final_average=False),
        quadratic_app(),
        2,
        1,
    )
    assert result.served_round == 1


def test_a_secure_run_that_is_stopped_before_any_sum_has_no_result():
    app = quadratic_app(before_train=lambda node, round: 1 / node)
    strategy = Gossip("complete", secure=True, fraction_evaluate=0.0)
    with pytest.raises(NoNodesLeft, match="no secure sum has opened in 1 round"):
        play(strategy, app, 3, 2, should_stop=lambda *_: True)


@pytest.mark.parametrize("fraction", [0.0, 1.0])
def test_a_stop_during_the_wait_for_the_minimum_ends_the_run(monkeypatch, fraction):
    monkeypatch.setattr(Minimum, "await_nodes", lambda self, *_: not self.run.state.last)
    monkeypatch.setattr(Minimum, "check_segment", checked := Mock())
    strategy = serverless(FedAvg(fraction_evaluate=fraction), topology="ring", rounds_per_message=1)
    play(strategy, quadratic_app(calls := Calls()), 2, 2, grid={"max_workers": 2})
    assert sorted(calls.trained) == [(0, 1), (1, 1)]
    checked.assert_called_once()


@pytest.mark.parametrize("mistake", ["action", "twice"])
def test_a_message_that_cannot_be_sent_as_written_stops_the_run(mistake):
    class Own(Gossip):
        def configure_train(self, *arguments):
            messages = list(super().configure_train(*arguments))
            if mistake == "twice":
                return messages * 2
            return [Message(one.content, one.metadata.dst_node_id, "train.own") for one in messages]

    with pytest.raises(PlanError, match="cannot be sent as written"):
        play(Own("ring", fraction_evaluate=0.0), quadratic_app(), 2, 1)


def test_a_run_on_a_simulated_network_cannot_be_resumed(tmp_path):
    with pytest.raises(PlanError, match="starts at time 0"):
        play(Gossip(resume=tmp_path), quadratic_app(), 2, 1, grid={"network": Network()})


def test_the_rounds_of_another_run_are_no_plan():
    class Steering(Gossip):
        def configure_round(self, server_round, planned, nodes):
            return Round(planned.active, {0: {0: 0.75, 1: 0.25}, 1: {0: 0.25, 1: 0.75}})

    class Repeating(Gossip):
        def plan(self, num_nodes, num_rounds):
            return earlier.plan

    earlier = play(Steering("ring", fraction_evaluate=0.0), quadratic_app(), 2, 1)
    with pytest.raises(PlanError, match="rules of another run"):
        play(Repeating(), quadratic_app(), 2, 1)


def test_averages_do_not_join_the_islands_of_an_own_plan():
    class Apart(Gossip):
        def plan(self, num_nodes, num_rounds):
            return Gossip("alone").plan(num_nodes, num_rounds)

    with pytest.raises(PlanError, match="keeps apart"):
        play(Apart(average_every=2), quadratic_app(), 2, 2)


def test_devices_cannot_search_for_their_number():
    with pytest.raises(PlanError, match=r"num_active must be .*, got 'auto'"):
        Teleportation.for_devices("auto")
