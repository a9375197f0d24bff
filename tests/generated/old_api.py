"""Runs the strategy of a recipe in Flower's old API."""

import random

from flwr.app import Context, RecordDict
from flwr.common import (
    EvaluateIns,
    FitIns,
    GetPropertiesIns,
    ndarrays_to_parameters,
    parameters_to_ndarrays,
)
from flwr.server import Server, ServerAppComponents, ServerConfig, SimpleClientManager
from flwr.server import strategy as flower
from flwr.server.strategy.aggregate import aggregate
from flwr.serverapp import ServerApp

from .clients import initial_model
from .decisions import base_options, fractions
from .recipes import OPTIMIZERS


class Direct(flower.Strategy):
    """FedAvg as a project would write it without Flower's class."""

    def __init__(self, **options):
        self.options = options

    def initialize_parameters(self, client_manager):
        return self.options["initial_parameters"]

    def configure_fit(self, server_round, parameters, client_manager):
        clients = self._sample(client_manager, self.options["fraction_fit"])
        return [(client, FitIns(parameters, {})) for client in clients]

    def configure_evaluate(self, server_round, parameters, client_manager):
        clients = self._sample(client_manager, self.options["fraction_evaluate"])
        return [(client, EvaluateIns(parameters, {})) for client in clients]

    def aggregate_fit(self, server_round, results, failures):
        return _with_helper(results), {}

    def aggregate_evaluate(self, server_round, results, failures):
        return max((result.loss for _, result in results), default=None), {}

    def evaluate(self, server_round, parameters):
        function = self.options["evaluate_fn"]
        return function and function(server_round, parameters_to_ndarrays(parameters), {})

    def _sample(self, manager, fraction):
        clients = list(manager.all().values())
        return random.sample(clients, int(len(clients) * fraction))


class Wrapper(flower.Strategy):
    def __init__(self, inner):
        self.inner = inner

    def initialize_parameters(self, client_manager):
        return self.inner.initialize_parameters(client_manager)

    def configure_fit(self, server_round, parameters, client_manager):
        return self.inner.configure_fit(server_round, parameters, client_manager)

    def configure_evaluate(self, server_round, parameters, client_manager):
        return self.inner.configure_evaluate(server_round, parameters, client_manager)

    def aggregate_fit(self, server_round, results, failures):
        return self.inner.aggregate_fit(server_round, results, failures)

    def aggregate_evaluate(self, server_round, results, failures):
        return self.inner.aggregate_evaluate(server_round, results, failures)

    def evaluate(self, server_round, parameters):
        return self.inner.evaluate(server_round, parameters)


class Generated:
    """Goes before a strategy in the bases of a class, and does all that the recipe says."""

    def __init__(self, decisions, **options):
        super().__init__(**options)
        self.decisions = decisions
        self.recipe = decisions.recipe

    def configure_fit(self, server_round, parameters, client_manager):
        clients = {int(cid): client for cid, client in client_manager.all().items()}
        self.decisions.see("configure_fit", server_round, nodes=list(clients))
        self.decisions.stop_if_due("configure", server_round)
        answers = self._ask(server_round, clients)
        if self.recipe.change == "prune when sending":
            parameters = self._changed(parameters)
        self.sent = parameters
        pairs = super().configure_fit(server_round, parameters, client_manager)
        sampled = [client.node_id for client, _ in pairs]
        nodes = self.decisions.trainers(server_round, sampled, sorted(clients))
        return [(clients[node], self._ins(pairs, server_round, node, answers)) for node in nodes]

    def configure_evaluate(self, server_round, parameters, client_manager):
        clients = {int(cid): client for cid, client in client_manager.all().items()}
        self.decisions.see("configure_evaluate", server_round, arrays=len(parameters.tensors))
        self.evaluated = parameters
        pairs = super().configure_evaluate(server_round, parameters, client_manager)
        sampled = [client.node_id for client, _ in pairs]
        nodes = self.decisions.evaluators(server_round, sampled, sorted(clients))
        return [(clients[node], self._ins(pairs, server_round, node, {})) for node in nodes]

    def aggregate_fit(self, server_round, results, failures):
        decisions = self.decisions
        results = self._sorted("aggregate_fit", server_round, results, failures)
        reports = [(one.node_id, res.num_examples, res.metrics["loss"]) for one, res in results]
        weights = decisions.weights(server_round, reports, len(failures))
        if not weights:
            return None, {}
        for index, weight in weights:
            results[index][1].num_examples = weight
        chosen = [results[index] for index, _ in weights]
        parameters, metrics = self._mean(server_round, chosen, failures)
        if decisions.discards("after the mean", server_round):
            return None, metrics
        if self.recipe.change in ("shrink", "prune"):
            parameters = self._changed(parameters)
        if decisions.rolls_back(server_round):
            parameters = decisions.best
        if self.recipe.keeps == "unread means":
            decisions.kept[server_round] = parameters
        if self.recipe.keeps == "read means":
            decisions.see("save", server_round, model=parameters_to_ndarrays(parameters))
        return parameters, metrics

    def aggregate_evaluate(self, server_round, results, failures):
        results = self._sorted("aggregate_evaluate", server_round, results, failures)
        reports = [(client.node_id, res.num_examples, res.loss) for client, res in results]
        self.decisions.evaluated(server_round, self.evaluated, reports)
        return super().aggregate_evaluate(server_round, results, failures)

    def _mean(self, round, results, failures):
        if self.recipe.mean == "super":
            return super().aggregate_fit(round, results, failures)
        if self.recipe.mean == "helper":
            return _with_helper(results), {}
        models = [parameters_to_ndarrays(result.parameters) for _, result in results]
        weights = [result.num_examples for _, result in results]
        sent = parameters_to_ndarrays(self.sent) if self.recipe.mean == "updates" else None
        return ndarrays_to_parameters(self.decisions.mean_by_hand(models, weights, sent)), {}

    def _changed(self, parameters):
        return ndarrays_to_parameters(self.decisions.changed(parameters_to_ndarrays(parameters)))

    def _ins(self, pairs, round, node, answers):
        ins = pairs[0][1]
        return type(ins)(ins.parameters, ins.config | self.decisions.config(round, node, answers))

    def _ask(self, round, clients):
        """Return the answers of these clients to a query, if the strategy has one."""
        if self.recipe.queries == "none":
            return {}
        ins = GetPropertiesIns({"round": round})
        answers = {
            node: client.get_properties(ins, None, round).properties["pull"]
            for node, client in clients.items()
        }
        self.decisions.see("answers", round, answers=answers)
        return answers

    def _sorted(self, name, round, results, failures):
        """Record the results and the failures, and return the results by node."""
        results = sorted(results, key=lambda one: (one[0].node_id, one[1].metrics.get("count", 0)))
        described = [self._describe(client, result) for client, result in results]
        errors = [(type(one).__name__, "the disk is gone" in str(one)) for one in failures]
        self.decisions.see(name, round, results=described, failures=errors)
        return results

    def _describe(self, client, result):
        found = {"cid": client.cid, "class": type(client).__name__, "status": result.status}
        found |= {"examples": result.num_examples, "metrics": dict(result.metrics)}
        if hasattr(result, "loss"):
            found["loss"] = result.loss
        elif self.recipe.counts_bytes:
            found["bytes"] = [len(tensor) for tensor in result.parameters.tensors]
        return found


class OwnServer(Server):
    """Keeps the history, which a ServerApp drops, and may evaluate before each training."""

    evaluates_first = False

    def fit(self, num_rounds, timeout):
        self.history, seconds = super().fit(num_rounds, timeout)
        return self.history, seconds

    def fit_round(self, server_round, timeout):
        if self.evaluates_first:
            self.evaluate_round(server_round, timeout)
        return super().fit_round(server_round, timeout)


def _with_helper(results):
    pairs = [(parameters_to_ndarrays(res.parameters), res.num_examples) for _, res in results]
    return ndarrays_to_parameters(aggregate(pairs))


def _strategy(decisions):
    def evaluate_fn(round, model, config):
        return decisions.central_loss(round, model), {"arrays": len(model)}

    def worst_loss(metrics):
        decisions.see("fit_metrics", None, examples=sorted(number for number, _ in metrics))
        return {"loss": max(one["loss"] for _, one in metrics)}

    recipe = decisions.recipe
    train, evaluate = fractions(recipe)
    initial = ndarrays_to_parameters(initial_model(recipe))
    asks_client = recipe.initial_from_client and recipe.base not in OPTIMIZERS
    options = base_options(recipe) | {
        "fraction_fit": train,
        "fraction_evaluate": evaluate,
        "min_fit_clients": 1,
        "min_evaluate_clients": 1,
        "accept_failures": recipe.accept_failures,
        "initial_parameters": None if asks_client else initial,
        "evaluate_fn": evaluate_fn if recipe.evaluate_fn else None,
        "on_fit_config_fn": lambda round: {"round": round},
        "on_evaluate_config_fn": lambda round: {"round": round},
        "fit_metrics_aggregation_fn": worst_loss,
    }
    base = Direct if recipe.shape == "direct" else getattr(flower, recipe.base)
    if recipe.shape == "flower":
        return base(**options)
    strategy = type("Own", (Generated, base), {})(decisions, **options)
    return Wrapper(strategy) if recipe.shape == "wrapper" else strategy


def model_of(parameters):
    return parameters_to_ndarrays(parameters)


def run(decisions, grid, adapt):
    """Run ``adapt(strategy)``, and return the server's model and its history."""
    recipe = decisions.recipe
    server = OwnServer(client_manager=SimpleClientManager(), strategy=adapt(_strategy(decisions)))
    server.evaluates_first = recipe.evaluates_first
    parts = ServerAppComponents(server=server, config=ServerConfig(num_rounds=recipe.rounds))
    ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
    return {"model": model_of(server.parameters), "history": vars(server.history)}
