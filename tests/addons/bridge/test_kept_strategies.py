"""Gossip and Teleportation in the place of a project's strategy, in both of Flower's APIs."""

import logging
import math
import random
from copy import deepcopy
from functools import partial

import numpy as np
import pytest
from flwr import common
from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.server import LegacyContext, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.server.criterion import Criterion
from flwr.server.workflow import DefaultWorkflow
from flwr.serverapp import strategy as new
from flwr.serverapp.strategy.strategy_utils import sample_nodes

from flwr_gossip import Gossip, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import SearchResult, TeleportationSearch
from support import flower_projects
from support.apps import initial, quadratic_app
from support.flower_projects import INITIAL, SIZES, assert_close, with_initial
from support.logs import warnings_in
from support.reference import dense

Project = partial(flower_projects.Project, rounds=3)
TELEPORTATION = partial(Teleportation, 3, seed=5)
X0 = np.concatenate([array.ravel() for array in INITIAL])
BOTH = pytest.mark.parametrize("make", [Gossip, TELEPORTATION], ids=["gossip", "teleportation"])


def rate_of(round):
    return 0.4 / round


def config_of(round):
    return {"round": round, "rate": rate_of(round)}


def step(rate):
    return lambda z, node, round: z + rate(round) * (np.sin(z + node) + node - z)


def as_arrays(vector):
    return [vector[:6].reshape(2, 3), vector[6:]]


def reference(planner, project, rate=lambda round: 0.3, rounds=None):
    """Return FedAvg's model for the planner's nodes; runs this short average in every round."""
    model, plan = X0, planner.plan(project.num_nodes, project.rounds)
    for round in range(1, (rounds or project.rounds) + 1):
        nodes = plan.active(round)
        trained = [step(rate)(model, node, round) for node in nodes]
        model = np.average(trained, axis=0, weights=[SIZES[node % len(SIZES)] for node in nodes])
    return as_arrays(model)


def active_in(planner, project):
    plan = planner.plan(project.num_nodes, project.rounds)
    return {round: sorted(plan.active(round)) for round in range(1, project.rounds + 1)}


class Saving(old.FedAvg):
    def __init__(self, **arguments):
        super().__init__(on_fit_config_fn=config_of, **arguments)
        self.saved = {}

    def aggregate_fit(self, server_round, results, failures):
        assert not failures
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        self.saved[server_round] = common.parameters_to_ndarrays(parameters)
        return parameters, metrics


# --- the numbers ------------------------------------------------------------------------------


@pytest.mark.slow
@BOTH
def test_the_class_by_itself_runs_under_the_old_server(make):
    project, strategy = Project(6), make()
    arrays, history = project.serve(strategy)
    assert_close(arrays, reference(make(), project))
    assert_close(strategy.gossip_result.arrays, arrays)
    assert [round for round, _ in history.losses_distributed] == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "over_peers"),
    [(Gossip, False), (TELEPORTATION, True)],
    ids=["gossip", "teleportation on peers"],
)
def test_an_old_project_keeps_its_code(make, over_peers):
    project, seen = Project(6, over_peers=over_peers, initial=None), {}

    def evaluate(round, arrays, config):
        seen[round] = arrays
        return 1.0, {}

    theirs = Saving(
        initial_parameters=common.ndarrays_to_parameters(INITIAL),
        evaluate_fn=evaluate,
        on_evaluate_config_fn=config_of,
        fit_metrics_aggregation_fn=lambda pairs: {"sites": len(pairs)},
        evaluate_metrics_aggregation_fn=lambda pairs: {"sites": len(pairs)},
    )
    strategy = make(strategy=theirs)
    arrays, history = project.serve(strategy)
    assert_close(arrays, reference(make(), project, rate_of))
    active = active_in(make(), project)
    assert project.asked("train") == active
    assert project.asked("evaluate") == {round: list(range(6)) for round in active}
    for round in active:
        assert_close(strategy.saved[round], reference(make(), project, rate_of, round))
        assert_close(seen[round], theirs.saved[round])
    assert history.metrics_distributed_fit["sites"] == [(t, len(active[t])) for t in active]
    assert history.metrics_distributed["sites"] == [(t, 6) for t in active]


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize("kind", [new.FedAvg, type("Subclass", (new.FedAvg,), {})])
def test_a_strategy_with_start_gives_the_model_of_the_class_by_itself(make, kind):
    project = Project(6)
    result = project.start(make(strategy=kind()), train_config=ConfigRecord({"rate": 0.2}))
    assert_close(result.arrays, reference(make(), project, lambda round: 0.2))
    assert project.asked("train") == active_in(make(), project)
    assert list(result.evaluate_metrics_clientapp) == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize(("make", "has_strategy"), [(Gossip, False), (TELEPORTATION, True)])
def test_a_workflow_runs_it(make, has_strategy):
    project = Project(6)
    strategy = make(strategy=old.FedAvg()) if has_strategy else make()
    context = Context(1, 1, {}, RecordDict(), {})
    context = LegacyContext(
        context, config=ServerConfig(num_rounds=project.rounds), strategy=strategy
    )
    with InProcessGrid(ClientApp(project._client, mods=[gossip_mod]), 6) as grid:
        DefaultWorkflow()(grid, context)
    assert_close(strategy.gossip_result.arrays, reference(make(), project))


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(("options", "count"), [({}, 1), ({"weighting": "equal"}, 0)])
def test_a_graph_that_cannot_carry_the_weights_is_named(make, options, count, caplog):
    strategy = make(topology="one-peer-exponential", strategy=old.FedAvg(), **options)
    Project(4, rounds=2).serve(strategy)
    assert sum("have equal weight" in line for line in warnings_in(caplog)) == count


@pytest.mark.slow
def test_a_mean_by_hand_with_equal_weights_is_what_the_nodes_compute():
    class Equal(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            models = [common.parameters_to_ndarrays(one.parameters) for _, one in results]
            mean = [sum(layers) / len(models) for layers in zip(*models, strict=True)]
            return common.ndarrays_to_parameters(mean), {}

    project = Project()
    assert_close(project.serve(Gossip(strategy=Equal()))[0], Project().serve(Equal())[0])


@pytest.mark.slow
@pytest.mark.parametrize("make", [Gossip, lambda **more: Teleportation(3, **more)])
def test_secure_sums_give_the_model_of_the_class_by_itself(make):
    project = Project(6)
    with pytest.raises(PlanError, match="has no initial_parameters"):
        project.serve(make(secure=True))
    arrays, _ = project.serve(make(strategy=with_initial(Saving()), secure=True))
    wanted = reference(make(secure=True), project, rate_of)
    for ours, theirs in zip(arrays, wanted, strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-6)


@pytest.mark.slow
@BOTH
def test_a_failed_training_is_a_failure_for_the_strategy(make):
    failed = []

    class Counting(new.FedAvg):
        def aggregate_train(self, server_round, replies):
            failed.append(sum(reply.has_error() for reply in replies))
            return super().aggregate_train(server_round, replies)

    project = Project(6, failures=frozenset({(make().plan(6, 3).active(2)[0], 2)}))
    assert_close(project.start(make(strategy=Counting())).arrays, project.start(make()).arrays)
    assert failed == [0, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [Gossip, Teleportation, lambda strategy, **more: Teleportation(3, **more)],
    ids=["gossip", "sampled", "by itself"],
)
def test_a_resumed_run_has_the_model_of_a_whole_one(make, tmp_path):
    whole, _ = Project(6).serve(make(strategy=Saving(fraction_fit=0.5)))
    Project(6, rounds=1).serve(make(strategy=Saving(fraction_fit=0.5), checkpoint=tmp_path))
    project = Project(6)
    arrays, history = project.serve(make(strategy=Saving(fraction_fit=0.5), resume=tmp_path))
    assert_close(arrays, whole)
    assert sum(call[0] == "train" for call in project.calls) in (2 * 3, 2 * 6)
    assert [round for round, _ in history.losses_distributed] == [1, 2, 3]


@pytest.mark.slow
def test_the_run_folder_has_the_name_of_the_class(tmp_path):
    Project().serve(Teleportation(2, strategy=Saving(), folder=tmp_path / "run"))
    about = read_run(tmp_path / "run").config.strategy
    assert about["name"] == "Teleportation"
    assert about["description"].startswith("2 active nodes per round")


# --- who is active ----------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("num_nodes", [1, 3, 7, 8, 9])
def test_the_default_fits_the_number_of_nodes(num_nodes):
    project = Project(num_nodes, rounds=2)
    result = project.start(Teleportation(min_available_nodes=num_nodes))
    assert_close(result.arrays, reference(Teleportation(min(8, num_nodes)), project))


@pytest.mark.parametrize("given", [{"num_active": 8}, {"topology": topologies.ring(8)}])
def test_a_number_that_the_user_has_given_is_not_lowered(given):
    with pytest.raises(PlanError, match=r"num_active must be .*between 1 and 4 .*, got 8"):
        Project(4).start(Teleportation(**given))


@pytest.mark.slow
def test_teleportation_activates_as_many_nodes_as_the_project_samples(caplog):
    first, second = Project(12, rounds=2), Project(12, rounds=2)
    arrays, _ = first.serve(Teleportation(strategy=Saving(fraction_fit=0.25)))
    assert_close(arrays, reference(Teleportation(3), first, rate_of))
    result = second.start(Teleportation(strategy=new.FedAvg(fraction_train=0.75)))
    assert_close(result.arrays, reference(Teleportation(9), second))
    assert not any("samples" in line for line in warnings_in(caplog))


@pytest.mark.slow
@pytest.mark.parametrize(("make", "active"), [(Gossip, 6), (lambda **o: Teleportation(2, **o), 2)])
def test_another_sample_of_the_project_is_named(make, active, caplog):
    caplog.set_level(logging.INFO, "flwr")
    first, second = Project(6, rounds=2), Project(6, rounds=2)
    first.serve(make(strategy=Saving(fraction_fit=0.5)))
    second.start(make(strategy=new.FedAvg(fraction_train=0.5)))
    assert first.asked("train") == second.asked("train") == active_in(make(), first)
    said = [line for line in caplog.messages if "samples 3 nodes" in line]
    assert [line.endswith(f"activates {active}.") for line in said] == [True, True]


@pytest.mark.slow
def test_a_sample_that_shrinks_later_is_named(caplog):
    caplog.set_level(logging.INFO, "flwr")
    sizes = iter([6, 2, 2])
    Project(6).serve(Gossip(strategy=choosing(lambda manager: manager.sample(next(sizes)))))
    assert sum("samples 2 nodes" in line for line in caplog.messages) == 1


def choosing(choose):
    """Return an old strategy that gives each client that it chooses a config of its own."""

    class Choosing(old.FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            config = config_of(server_round)
            clients = choose(client_manager)
            return [(one, common.FitIns(parameters, config | {"for": one.cid})) for one in clients]

        def aggregate_fit(self, server_round, results, failures):
            assert not failures
            return super().aggregate_fit(server_round, results, failures)

    return Choosing()


def writing(choose):
    """Return the same for the Message API."""

    class Writing(new.FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            config = ConfigRecord({"server-round": server_round, "rate": rate_of(server_round)})
            content = RecordDict({"arrays": arrays, "config": config})
            return [Message(content, node_id, "train") for node_id in choose(grid)]

        def aggregate_train(self, server_round, replies):
            assert not any(reply.has_error() for reply in replies)
            return super().aggregate_train(server_round, replies)

    return Writing()


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "choose", [lambda manager: manager.sample(2, 2), lambda manager: manager.all().values()]
)
def test_an_own_configure_fit_writes_to_the_active_nodes(make, choose):
    project = Project(5, rounds=2)
    arrays, _ = project.serve(make(strategy=choosing(choose)))
    assert_close(arrays, reference(make(), project, rate_of))
    addressees = {(call[2], call[3]["for"]) for call in project.calls if call[0] == "train"}
    assert len(addressees) == len(dict(addressees)) == len({cid for _, cid in addressees})


@pytest.mark.slow
@BOTH
@pytest.mark.parametrize(
    "choose", [lambda grid: sample_nodes(grid, 2, 2)[0], lambda grid: grid.get_node_ids()]
)
def test_an_own_configure_train_writes_to_the_active_nodes(make, choose):
    project = Project(5, rounds=2)
    result = project.start(make(strategy=writing(choose)))
    assert_close(result.arrays, reference(make(), project, rate_of))


@pytest.mark.slow
@BOTH
def test_a_site_that_a_criterion_holds_out_never_trains(make):
    class AllButFirst(Criterion):
        first = None

        def select(self, client):
            self.first = self.first or client.cid
            return client.cid != self.first

    project, criterion = Project(6), AllButFirst()
    project.serve(make(strategy=choosing(lambda manager: manager.sample(5, 5, criterion))))
    asked = project.asked("train")
    for round, drawn in active_in(make(), project).items():
        assert set(drawn) - {0} <= set(asked[round]) <= {1, 2, 3, 4, 5}
        assert len(asked[round]) == min(5, len(drawn))


def test_an_own_choice_of_idle_nodes_stops_teleportation():
    class Manager(SimpleClientManager):
        def sample(self, num_clients, min_num_clients=None, criterion=None):
            return list(self.all().values())[:num_clients]

    message = "chooses idle nodes in round 1. Teleportation .* configure_round .* use serverless"
    project = Project(12)
    with pytest.raises(PlanError, match=message):
        project.serve(Teleportation(strategy=Saving(fraction_fit=0.5)), manager=Manager)
    with pytest.raises(PlanError, match=message):
        chosen = writing(lambda grid: random.Random(0).sample(grid.get_node_ids(), 5))
        project.start(Teleportation(6, strategy=chosen))
    assert not project.calls


# --- the search -------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    "make", [lambda **more: Teleportation("auto", **more), TeleportationSearch]
)
def test_an_old_project_searches_and_then_trains_with_the_best_number(make):
    class Scheduled(TeleportationSearch):
        def configure_train(self, server_round, arrays, config, grid):
            config["rate"] = rate_of(server_round)
            return super().configure_train(server_round, arrays, config, grid)

    project, seen = Project(4), []
    strategy = make(strategy=Saving(evaluate_fn=lambda round, *_: seen.append(round)))
    arrays, history = project.serve(strategy)
    found, wanted = strategy.gossip_result, Project(4).start(Scheduled())
    assert isinstance(found, SearchResult)
    assert found.num_active == wanted.num_active
    # The old client of this project reports twice the loss.
    assert [t.value / 2 for t in found.trials] == pytest.approx([t.value for t in wanted.trials])
    assert_close(arrays, reference(Teleportation(found.num_active), project, rate_of))
    assert seen == [0, *strategy.saved] == [0, 1, 2, 3]
    assert len(history.losses_distributed) == 3


@pytest.mark.slow
def test_the_search_runs_by_itself_under_the_old_server():
    project, strategy = Project(4), Teleportation("auto")
    arrays, _ = project.serve(strategy)
    best = Project(4).start(Teleportation("auto")).num_active
    assert_close(arrays, reference(Teleportation(best), project))


def test_a_search_names_what_it_does_to_the_run_after_it(caplog):
    theirs = choosing(lambda manager: manager.all().values())
    theirs.fraction_evaluate, theirs.evaluate_fn = 0.0, lambda *_: (1.0, {})
    Project(2, rounds=1).serve(Teleportation("auto", strategy=theirs))
    (line,) = [line for line in warnings_in(caplog) if "The search runs first" in line]
    assert all(part in line for part in ("carries over", "uses all nodes", "evaluate_fn gets"))


def test_no_epsilon_leaves_out_the_trainings_of_the_search():
    def epsilon(strategy):
        app = quadratic_app(train_mods=[LocalDpMod(1.0, 2.0, 0.5, 1e-5)])
        with InProcessGrid(app, 2) as grid:
            return max(strategy.start(grid, initial(), 2).epsilon["LocalDpMod"].values())

    assert epsilon(Teleportation(2, strategy=new.FedAvg())) < math.inf
    assert (
        epsilon(TeleportationSearch(metric="first", maximize=False, strategy=new.FedAvg()))
        == math.inf
    )


@pytest.mark.slow
def test_the_search_of_a_strategy_with_start_can_go_by_evaluate_fn(caplog):
    def evaluate(round, arrays):
        return MetricRecord({"loss": float(arrays.to_numpy_ndarrays()[1].sum() ** 2)})

    caplog.set_level("INFO", "flwr")
    project, theirs = Project(4), new.FedProx(fraction_evaluate=0.0, proximal_mu=0.1)
    found = project.start(Teleportation("auto", strategy=theirs), evaluate_fn=evaluate)
    rows = caplog.text.partition("Best number")[2]
    assert all(f" {round}/3 " in rows for round in (1, 2, 3))
    wanted = Project(4).start(
        Teleportation("auto", fraction_evaluate=0.0),
        train_config=ConfigRecord({"rate": 0.4}),
        evaluate_fn=evaluate,
    )
    assert [one.value for one in found.trials] == pytest.approx([t.value for t in wanted.trials])
    plan = Teleportation(wanted.num_active, "one-peer-exponential").plan(4, 3)
    assert_close(found.arrays, as_arrays(dense(plan, X0, step(lambda t: 0.4), 3).mean(axis=0)))
    assert found.traffic.bytes_between_clients > wanted.traffic.bytes_between_clients
    assert list(found.evaluate_metrics_serverapp) == [0, 1, 2, 3]


# --- what cannot be kept ----------------------------------------------------------------------


class Hooked(Gossip):
    def aggregate_evaluate(self, server_round, replies):
        return None


class Passing(Gossip):
    def __init__(self):
        super().__init__(strategy=old.FedAvg())


def noisy(strategy):
    return old.DifferentialPrivacyServerSideFixedClipping(strategy, 1.0, 1.0, 4)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Gossip(strategy=new.FedAdam()), "FedAdam has a server optimizer.*Gossip cannot"),
        (lambda: Teleportation(strategy=new.FedAvgM(server_momentum=0.9)), "server optimizer"),
        (lambda: Gossip(strategy=old.FedMedian()), "FedMedian"),
        (
            lambda: Gossip(strategy=noisy(old.FedAvg())),
            "cannot keep the central noise of Differential",
        ),
        (lambda: noisy(Gossip()), "around Gossip. Write it the other way round"),
        (lambda: Gossip(strategy=old.FedAvg), r"Gossip\(strategy=FedAvg\(...\)\)"),
        (lambda: Gossip(old.FedAvg()), "A strategy goes into strategy="),
        (lambda: Teleportation(old.FedAvg()), "a strategy goes into strategy="),
        (lambda: Gossip(strategy=serverless(old.FedAvg())), r"without Gossip\(...\)"),
        (lambda: serverless(Gossip(strategy=old.FedAvg())), r"without serverless\(...\)"),
        (lambda: Gossip(strategy=old.FedAvg(), fraction_evaluate=0.5), "set it in FedAvg"),
        (lambda: Gossip(wait_for=0.5), r"use serverless\(strategy, wait_for=..., secure=False\)"),
        (lambda: Gossip(train_metrics_aggr_fn=print), "is for Flower's Message API"),
        (lambda: TeleportationSearch(learning_rates=[0.1]), "learning_rates is given"),
        (Hooked, "Hooked overrides aggregate_evaluate"),
        (Passing, r"write Passing\(strategy=...\)"),
        (
            lambda: Gossip("one-peer-exponential", strategy=old.FedAvg(), weighting="examples"),
            "only symmetric graphs keep a weighted mean",
        ),
    ],
)
def test_it_is_refused_before_the_first_round(make, message):
    project = Project(8)
    with pytest.raises(PlanError, match=message):
        project.serve(make())
    assert not project.calls


def test_an_argument_of_fedavg_gets_advice():
    with pytest.raises(TypeError, match=r"Gossip\(strategy=FedAvg\(...\)\)"):
        Gossip(on_fit_config_fn=config_of)


def test_a_strategy_that_drops_replies_is_stopped():
    class Dropping(old.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            return super().aggregate_fit(server_round, results[1:], failures)

    with pytest.raises(PlanError, match=r"averages only 3 of 4 replies in round 1. With Gossip"):
        Project().serve(Gossip(strategy=Dropping()))


def test_a_subclass_keeps_an_argument_of_that_name():
    class Named(Gossip):
        def __init__(self, strategy):
            super().__init__(strategy)

    class Popping(Gossip):
        def __init__(self, **options):
            super().__init__(options.pop("strategy"), **options)

    assert Named(strategy="ring").topology == Popping(strategy="ring").topology == "ring"


def test_the_default_is_a_plain_integer():
    assert type(Teleportation().num_active) is int


@pytest.mark.slow
def test_a_copy_has_the_same_plan():
    project = Project(6)
    arrays, _ = project.serve(
        deepcopy(Teleportation(strategy=old.FedAvg(fraction_fit=0.5), seed=2))
    )
    assert_close(arrays, reference(Teleportation(3, seed=2), project))


def test_the_last_line_has_the_mean_that_the_strategy_reports(caplog):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    @app.evaluate()
    def reply(message, context):
        node = context.node_config["partition-id"]
        metrics = MetricRecord({"loss": [10.0, 2.0][node], "num-examples": [1, 7][node]})
        arrays = (
            {"arrays": message.content["arrays"]}
            if message.metadata.message_type == "train"
            else {}
        )
        return Message(RecordDict({"metrics": metrics, **arrays}), reply_to=message)

    with InProcessGrid(app, 2) as grid:
        result = Gossip(strategy=new.FedAvg()).start(grid, initial(), 2)
    assert result.evaluate_metrics_clientapp[2]["loss"] == 3.0
    assert "with loss 3.00." in caplog.text
