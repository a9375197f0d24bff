"""``serverless`` gives the model and the history of a strategy of Flower's old API."""

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import Server, SimpleClientManager
from flwr.server.strategy import FaultTolerantFedAvg, FedAvg, FedProx, Krum

from flower_projects import INITIAL, SIZES, Project, assert_close
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies import serverless
from flwr_gossip.strategies.adapted import traits

EVERYWHERE = pytest.mark.parametrize("over_peers", [False, True], ids=["simulated", "peers"])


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


@EVERYWHERE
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
def test_model_history_and_configs_are_those_of_the_strategy(make, over_peers):
    failures = frozenset({(1, 2), (0, 5)})
    theirs, ours = Project(failures=failures), Project(failures=failures, over_peers=over_peers)
    assert_same(ours.serve(serverless(make())), theirs.serve(make()))
    assert sorted(ours.calls, key=lambda call: call[:3]) == sorted(
        theirs.calls, key=lambda call: call[:3]
    )


def test_a_schedule_needs_few_messages_and_is_asked_once_for_each_round():
    asked = []

    def config(round):
        asked.append(round)
        return schedule(round)

    options = CALLBACKS | {"on_fit_config_fn": config}
    project = Project(rounds=30, over_peers=True)
    ours = project.serve(serverless(FedAvg(**options)))
    assert project.messages <= 8 * project.num_nodes
    assert asked == list(range(1, 31))
    assert_same(ours, Project(rounds=30).serve(FedAvg(**options)))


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

    assert_same(Project(over_peers=True).serve(serverless(make())), Project().serve(make()))


@EVERYWHERE
@pytest.mark.parametrize("fraction_evaluate", [0.0, 0.5])
def test_a_fraction_is_fedavg_over_the_sampled_nodes(fraction_evaluate, over_peers):
    project = Project(num_nodes=6, over_peers=over_peers)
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


def test_a_round_that_flower_would_discard_counts_after_a_warning(caplog):
    project = Project(failures=frozenset({(1, 2), (1, 4)}))
    ours, _ = project.serve(serverless(FedAvg(accept_failures=False, **CALLBACKS)))
    assert_close(ours, project.serve(FedAvg(**CALLBACKS))[0])
    assert sum("would discard round 2" in line for line in caplog.messages) == 1


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda results: [*results, parameters_to_ndarrays(results[0][1].parameters)], "reads"),
        (lambda results: results[:2], "averages only 2 of 4 replies"),
    ],
)
def test_another_aggregation_stops_the_run(change, text, monkeypatch):
    class Hidden(FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            return super().aggregate_fit(server_round, change(results), failures)

    monkeypatch.setattr(traits, "check_live", lambda kind: None)
    with pytest.raises(PlanError, match=text):
        Project().serve(serverless(Hidden()))


def test_other_strategies_and_other_servers_are_refused():
    with pytest.raises(PlanError, match="robust=1"):
        serverless(Krum())
    server = Server(client_manager=SimpleClientManager(), strategy=serverless(FedAvg()))
    with pytest.raises(PlanError, match="flwr-gossip convert"):
        server.fit(1, None)
