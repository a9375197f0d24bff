"""``serverless`` gives the model and the history of a strategy of Flower's old API."""

import pickle
from copy import deepcopy
from threading import get_ident

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import History, Server, SimpleClientManager
from flwr.server.strategy import FaultTolerantFedAvg, FedAvg, FedProx, Krum
from flwr.server.strategy.aggregate import aggregate

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import is_serving
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import serverless
from support.flower_projects import EVERYWHERE, INITIAL, SIZES, Project, assert_close
from support.flower_state import changes, snapshot


def schedule(round):
    return {"round": round, "rate": 0.5 / round, "note": b"\x00"}


def sites(metrics):
    return {"sites": ",".join(sorted(one["site"] for _, one in metrics))}


def mean_loss(metrics):
    good = sum(one["is_good"] is True for _, one in metrics)
    return {"loss": sum(n * one["loss"] for n, one in metrics), "good": good}


def total(round, arrays, config):
    return float(arrays[0].sum()), {"rows": len(arrays[0]), "name": "total"}


CALLBACKS = {
    "on_fit_config_fn": schedule,
    "on_evaluate_config_fn": lambda round: {"round": round},
    "fit_metrics_aggregation_fn": sites,
    "evaluate_metrics_aggregation_fn": mean_loss,
}


class Saving(FedAvg):
    def aggregate_fit(self, rnd, results, failures):
        parameters, metrics = super().aggregate_fit(rnd, results, failures)
        self.saved = {**getattr(self, "saved", {}), rnd: parameters_to_ndarrays(parameters)}
        return ndarrays_to_parameters(self.saved[rnd]), {**metrics, "failed": len(failures)}


def assert_same(ours, theirs):
    assert_close(ours[0], theirs[0])
    for name, wanted in vars(theirs[1]).items():
        found = getattr(ours[1], name)
        if isinstance(wanted, list):
            found, wanted = {"": found}, {"": wanted}
        assert {k: dict(v) for k, v in found.items()} == {
            k: pytest.approx(dict(v)) for k, v in wanted.items()
        }


@pytest.mark.parametrize(
    "make",
    [
        lambda: FedAvg(**CALLBACKS),
        lambda: FedProx(proximal_mu=0.1, evaluate_fn=total, **CALLBACKS),
        lambda: FaultTolerantFedAvg(**CALLBACKS),
        lambda: Saving(initial_parameters=ndarrays_to_parameters(INITIAL), **CALLBACKS),
    ],
    ids=["avg", "prox", "tolerant", "saving"],
)
@pytest.mark.slow
def test_model_history_and_configs_are_those_of_the_strategy(make):
    failures = frozenset({(1, 2), (0, 5)})
    theirs, ours = Project(3, failures=failures), Project(3, failures=failures)
    assert_same(ours.serve(serverless(make())), theirs.serve(make()))
    assert sorted(ours.calls, key=lambda call: call[:3]) == sorted(
        theirs.calls, key=lambda call: call[:3]
    )


@pytest.mark.slow
def test_a_schedule_needs_few_messages_and_is_asked_once_for_each_round():
    asked = []

    def config(round):
        asked.append(round)
        return schedule(round)

    options = CALLBACKS | {"on_fit_config_fn": config}
    project = Project(2, rounds=15, over_peers=True)
    ours = project.serve(serverless(FedAvg(**options)))
    assert project.messages <= 8 * project.num_nodes
    assert asked == list(range(1, 16))
    assert_same(ours, Project(2, rounds=15).serve(FedAvg(**options)))


@pytest.mark.slow
def test_a_config_may_depend_on_the_metrics():
    def make():
        seen = [1.0]

        def remember(metrics):
            seen.append(max(one["before"] for _, one in metrics))
            return {}

        return FedAvg(
            on_fit_config_fn=lambda round: {"rate": 1 / (2 + abs(seen[-1]))},
            fit_metrics_aggregation_fn=remember,
        )

    assert_same(Project(2, over_peers=True).serve(serverless(make())), Project(2).serve(make()))


@pytest.mark.slow
def test_a_metric_function_may_change_the_strategy():
    def make():
        def halve(metrics):
            strategy.proximal_mu /= 2
            return {}

        strategy = FedProx(proximal_mu=0.4, fit_metrics_aggregation_fn=halve)
        return strategy

    assert_same(Project(2, over_peers=True).serve(serverless(make())), Project(2).serve(make()))


@pytest.mark.slow
@pytest.mark.parametrize("fraction_evaluate", [0.0, 0.5])
def test_a_fraction_is_fedavg_over_the_sampled_nodes(fraction_evaluate):
    project = Project(num_nodes=6)
    strategy = serverless(
        FedAvg(fraction_fit=0.5, fraction_evaluate=fraction_evaluate, **CALLBACKS)
    )
    found, history = project.serve(strategy)
    arrays = INITIAL
    for round, nodes in project.asked("train").items():
        assert nodes == sorted(strategy.gossip_result.plan.active(round))
        assert len(nodes) == 3
        trained = [Project().train(arrays, node, round, schedule(round)) for node in nodes]
        weights = [SIZES[node] for node in nodes]
        arrays = [np.average(layer, 0, weights) for layer in zip(*trained, strict=True)]
    assert_close(found, arrays)
    assert len(history.losses_distributed) == (5 if fraction_evaluate else 0)


@pytest.mark.slow
def test_an_own_server_and_client_manager_keep_working():
    class Keeping(Server):
        def fit_round(self, server_round, timeout):
            found = super().fit_round(server_round, timeout)
            kept.append(found[0])
            return found

    class First(SimpleClientManager):
        def sample(self, num_clients, min_num_clients=None, criterion=None):
            return [self.clients[cid] for cid in sorted(self.clients)[:num_clients]]

    kept = []
    theirs = Project().serve(FedAvg(fraction_fit=0.5), Keeping, First)
    assert_same(Project().serve(serverless(FedAvg(fraction_fit=0.5)), Keeping, First), theirs)
    for found, wanted in zip(kept[5:], kept[:5], strict=True):
        assert_close(parameters_to_ndarrays(found), parameters_to_ndarrays(wanted))


def test_a_server_that_edits_the_instructions_is_sent_to_configure_fit():
    class Editing(Server):
        def fit_round(self, server_round, timeout):
            asked = self.strategy.configure_fit(1, self.parameters, self.client_manager())
            asked[0][1].config["lr"] = 0.1

    with pytest.raises(PlanError, match="Move that code to your strategy's configure_fit"):
        Project().serve(serverless(FedAvg()), Editing)


def test_a_server_of_the_project_sees_the_class_of_its_strategy():
    class Asking(Server):
        def fit_round(self, server_round, timeout):
            kind = type(self.strategy)
            seen.add((isinstance(self.strategy, FedAvg), kind.__name__, str(kind)))
            return super().fit_round(server_round, timeout)

    seen, strategy = set(), serverless(FedAvg(min_fit_clients=3))
    assert_same(Project().serve(strategy, Asking), Project().serve(FedAvg(), Asking))
    assert seen == {(True, "FedAvg", str(FedAvg))}
    for copy in (deepcopy(strategy), pickle.loads(pickle.dumps(strategy))):  # noqa: S301
        assert repr(copy) == repr(strategy) and copy.min_fit_clients == 3
        assert copy.gossip_result.digest == strategy.gossip_result.digest


@pytest.mark.slow
def test_a_server_of_the_project_may_have_its_own_loop():
    class Short(Server):
        def fit(self, num_rounds, timeout):
            self.parameters = ndarrays_to_parameters(INITIAL)
            for round in range(1, self.last + 1):
                self.parameters = self.fit_round(round, timeout)[0]
            return History(), 0.0

    Short.last, plain = 2, FedAvg()
    strategy = serverless(plain)
    assert_same(Project().serve(strategy, Short), Project().serve(FedAvg(), Short))
    assert strategy.gossip_result.plan.num_rounds == 2
    assert type(plain) is FedAvg
    longer = Project(rounds=1).serve(serverless(FedAvg()), Short)
    assert_same(longer, Project().serve(FedAvg(), Short))
    with pytest.raises(PlanError, match="trains in round 2, but num_rounds is 1"):
        Project(rounds=1).serve(serverless(FedAvg(), topology="ring"), Short)


@pytest.mark.slow
@EVERYWHERE
def test_an_error_of_an_own_server_ends_the_run_when_the_grid_is_closed(over_peers, tmp_path):
    class Failing(Server):
        def fit_round(self, server_round, timeout):
            if server_round == 3:
                assert is_serving(get_ident())  # closing the grid now would leave the run alone
                kept.append(self.parameters)
                raise KeyError("no such column")
            return super().fit_round(server_round, timeout)

    kept = []
    two_rounds, _ = Project(2, rounds=2).serve(FedAvg())
    Project(2, rounds=1).serve(serverless(FedAvg()))  # fills Flower's caches
    before = snapshot()
    strategy = serverless(FedAvg(), folder=tmp_path)
    with pytest.raises(KeyError, match="no such column"):
        Project(2, over_peers=over_peers).serve(strategy, Failing)
    assert changes(before) == []
    assert read_run(tmp_path).config.status == "failed"
    assert_close(parameters_to_ndarrays(kept[0]), two_rounds)


@pytest.mark.parametrize("skipped", [{1}, {3, 4, 5}])
@pytest.mark.slow
def test_rounds_without_clients_leave_the_model_as_it_is(skipped):
    class Skipping(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            if server_round in skipped:
                return []
            return super().configure_fit(server_round, parameters, client_manager)

    assert_same(Project().serve(serverless(Skipping())), Project().serve(Skipping()))


@pytest.mark.slow
def test_a_subclass_may_turn_the_evaluation_on():
    class Rarely(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            self.fraction_evaluate = float(server_round in (3, 5))
            return super().aggregate_fit(server_round, results, failures)

    ours = Project().serve(serverless(Rarely(fraction_evaluate=0.0)))
    assert_same(ours, Project().serve(Rarely(fraction_evaluate=0.0)))


@pytest.mark.slow
def test_a_subclass_may_sample_without_super():
    class Explicit(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            return FedAvg.configure_fit(self, server_round, parameters, client_manager)

    project = Project()
    project.serve(serverless(Explicit(fraction_fit=0.5, **CALLBACKS)))
    assert [len(nodes) for nodes in project.asked("train").values()] == [2] * 5


def test_a_run_without_rounds_evaluates_the_initial_parameters():
    ours = Project(rounds=0).serve(serverless(FedAvg(evaluate_fn=total)))
    assert_same(ours, Project(rounds=0).serve(FedAvg(evaluate_fn=total)))


def test_the_server_gets_the_final_model_of_a_complete_checkpoint(tmp_path):
    trained, _ = Project().serve(serverless(FedAvg(), checkpoint=tmp_path))
    assert_close(Project().serve(serverless(FedAvg(), resume=tmp_path))[0], trained)


@pytest.mark.slow
def test_an_evaluation_may_replace_the_parameters():
    class Halving(FedAvg):
        def evaluate(self, server_round, parameters):
            halves = [one / 2 for one in parameters_to_ndarrays(parameters)]
            parameters.tensors = ndarrays_to_parameters(halves).tensors

    assert_same(Project().serve(serverless(Halving())), Project().serve(Halving()))


@pytest.mark.parametrize("failing", [(2, 4), (1, 2, 5)])
@pytest.mark.slow
def test_flower_discards_a_round_with_failures(failing):
    failures = frozenset((1, round) for round in failing)
    project = Project(failures=failures)
    ours = project.serve(serverless(FedAvg(accept_failures=False, **CALLBACKS)))
    assert_same(ours, Project(failures=failures).serve(FedAvg(accept_failures=False, **CALLBACKS)))


@pytest.mark.slow
def test_reading_a_single_model_stops_the_run():
    class Comparing(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            self.largest = parameters_to_ndarrays(results[0][1].parameters)[0].max()

    with pytest.raises(PlanError, match=r"reads the arrays .*test_serverless_old_api.py"):
        Project().serve(serverless(Comparing()))


@pytest.mark.slow
def test_a_wrapper_need_not_be_a_strategy():
    class Wrapper:
        def __init__(self):
            self.inner = FedAvg(**CALLBACKS)

        def __getattr__(self, name):
            return getattr(self.inner, name)

        def configure_fit(self, **arguments):
            pairs = sorted(self.inner.configure_fit(**arguments), key=lambda pair: pair[0].cid)
            return pairs[1:]

    assert_same(Project().serve(serverless(Wrapper())), Project().serve(Wrapper()))


@pytest.mark.slow
def test_further_arrays_may_be_sent_and_averaged_with_the_model():
    class WithVariates(FedAvg):
        variates = (np.ones(3),)

        def configure_fit(self, server_round, parameters, client_manager):
            both = ndarrays_to_parameters([*parameters_to_ndarrays(parameters), *self.variates])
            return super().configure_fit(server_round, both, client_manager)

        def aggregate_fit(self, server_round, results, failures):
            replies = [(parameters_to_ndarrays(r.parameters), r.num_examples) for _, r in results]
            self.variates = aggregate([(arrays[2:], 1) for arrays, _ in replies])
            model = aggregate([(arrays[:2], count) for arrays, count in replies])
            return ndarrays_to_parameters(model), {}

    ours, theirs = WithVariates(), WithVariates()
    assert_same(Project().serve(serverless(ours)), Project().serve(theirs))
    assert_close(ours.variates, theirs.variates)


def test_other_strategies_and_other_servers_are_refused():
    with pytest.raises(PlanError, match="robust=1"):
        serverless(Krum())
    server = Server(client_manager=SimpleClientManager(), strategy=serverless(FedAvg()))
    with pytest.raises(PlanError, match="flwr-gossip convert"):
        server.fit(1, None)


@pytest.mark.slow
def test_results_come_in_the_order_of_the_nodes_whatever_the_draw():
    orders = []

    def note_order(metrics):
        orders.append([one["site"] for _, one in metrics])
        return {}

    Project().serve(serverless(FedAvg(fit_metrics_aggregation_fn=note_order)))
    assert orders == [[f"site {node}" for node in range(4)]] * 5
