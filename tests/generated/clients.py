"""The ClientApps of a recipe, which record each call with the model that it brings."""

from collections import defaultdict

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp

from flwr_gossip.server_free.simulation.in_process import FIRST_NODE_ID

__all__ = ["FIRST_NODE_ID", "Clients", "as_record", "initial_model", "plain"]

EXAMPLES = [10, 300, 25, 70, 5]
NAMES = ("weight", "bias")


def initial_model(recipe):
    return [np.linspace(-1, 1, 6, dtype=recipe.dtype).reshape(2, 3), np.zeros(2, recipe.dtype)]


def as_record(model):
    return ArrayRecord({name: Array(array) for name, array in zip(NAMES, model, strict=True)})


def plain(record):
    """Return a copy of one of Flower's records, as a dict."""
    if isinstance(record, ArrayRecord):
        return {name: array.numpy() for name, array in record.items()}
    return dict(record)


class Clients:
    """``calls`` has the calls of each node, in their order."""

    def __init__(self, recipe):
        self.recipe = recipe
        self.calls = defaultdict(list)

    def app(self, mods):
        mods = [*mods, self._own_mod]
        if self.recipe.api == "old":
            return ClientApp(lambda context: _OldClient(self, context).to_client(), mods=mods)
        app = ClientApp(mods=mods)
        app.train()(lambda message, context: self._train(message, context, 0.0))
        app.train("finely")(lambda message, context: self._train(message, context, 0.25))
        app.evaluate()(self._evaluate)
        app.evaluate("finely")(self._evaluate)
        app.query("pull")(self._query)
        return app

    def see(self, context, name, **details):
        self.calls[context.node_config["partition-id"]].append({"call": name, **details})

    def train(self, context, model, config, shift=0.0):
        """Return the trained model, the number of examples and the metrics."""
        node = context.node_config["partition-id"]
        self._fail_if_due("train", node, config)
        count = self._count(context)
        target = 0.7 * node + shift + config.get("pull", 0.0) + 0.1 * count
        rate = config.get("rate", 0.3) + config.get("proximal_mu", config.get("proximal-mu", 0.0))
        for _ in range(config.get("steps", 1)):
            model = [array + rate * (np.sin(array + node) + target - array) for array in model]
        model = self._in_form(model, node, config)
        return model, EXAMPLES[node], {"loss": _loss(model, node), "count": count}

    def evaluate(self, context, model, config):
        node = context.node_config["partition-id"]
        self._fail_if_due("evaluate", node, config)
        return _loss(model, node), 3 + node

    def answer(self, context):
        return 0.05 * context.node_config["partition-id"] + 0.01 * self._count(context)

    def _in_form(self, model, node, config):
        """Return a trained model with the shapes and dtypes that the node has in this round."""
        recipe, (weight, bias) = self.recipe, model
        if recipe.form == "fixed" or _round_of(config) < recipe.form_round:
            return model
        if recipe.form == "grows":  # by a dimension, since server optimizers need to broadcast
            return model if bias.ndim == 2 else [weight, np.stack([bias, bias + node, -bias])]
        is_wide = recipe.form == "widens" or node % 2
        return [array.astype(np.float64) for array in model] if is_wide else model

    def _count(self, context):
        """Return the number of this call, which a stateful client keeps in its context."""
        if not self.recipe.stateful_clients:
            return 0
        record = context.state.setdefault("calls", MetricRecord({"count": 0}))
        record["count"] += 1
        return record["count"]

    def _fail_if_due(self, kind, node, config):
        recipe = self.recipe
        round = _round_of(config)
        fails_alone = recipe.failures == kind and recipe.happens("failure", node, round)
        if (kind, round) == ("train", 1):  # if all fail at once, serverless ends the run
            fails_alone &= recipe.selection == "all" and node > 0
        fails_with_all = (recipe.failures, kind, round) == ("whole round", "train", 2)
        if fails_alone or fails_with_all:
            raise RuntimeError("the disk is gone")

    def _own_mod(self, message, context, call_next):
        metadata = message.metadata
        self.see(context, "mod", type=metadata.message_type, group=metadata.group_id)
        return call_next(message, context)

    def _read(self, message, context, name):
        self.see(context, name, records={k: plain(v) for k, v in message.content.items()})
        return message.content["arrays"].to_numpy_ndarrays(), message.content["config"]

    def _train(self, message, context, shift):
        model, config = self._read(message, context, "train")
        model, examples, metrics = self.train(context, model, config, shift)
        content = RecordDict({"arrays": as_record(model)})
        content["metrics"] = MetricRecord(metrics | {"num-examples": examples})
        if self.recipe.extra_records:
            content["about"] = ConfigRecord({"site": f"site {context.node_id}", "tags": ["a", "b"]})
        return Message(content, reply_to=message)

    def _evaluate(self, message, context):
        loss, examples = self.evaluate(context, *self._read(message, context, "evaluate"))
        metrics = MetricRecord({"loss": loss, "num-examples": examples})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def _query(self, message, context):
        self.see(context, "query", records={k: plain(v) for k, v in message.content.items()})
        answer = MetricRecord({"pull": self.answer(context)})
        return Message(RecordDict({"answer": answer}), reply_to=message)


class _OldClient(NumPyClient):
    def __init__(self, clients, context):
        self._clients = clients
        self._context = context

    def get_parameters(self, config):
        self._clients.see(self._context, "get_parameters", config=dict(config))
        return [array + self._context.node_id % 7 for array in initial_model(self._clients.recipe)]

    def get_properties(self, config):
        self._clients.see(self._context, "get_properties", config=dict(config))
        return {"pull": self._clients.answer(self._context)}

    def fit(self, parameters, config):
        self._clients.see(self._context, "fit", model=parameters, config=dict(config))
        return self._clients.train(self._context, parameters, config)

    def evaluate(self, parameters, config):
        self._clients.see(self._context, "evaluate", model=parameters, config=dict(config))
        loss, examples = self._clients.evaluate(self._context, parameters, config)
        return loss, examples, {"is_good": loss < 1e9}


def _round_of(config):
    return config.get("server-round") or config["round"]


def _loss(model, node):
    return float(sum(np.square(array - 0.5 * node).mean() for array in model))
