"""Runs the strategy of a recipe in Flower's Message API."""

import random
import time

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import strategy as flower
from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords

from .clients import as_record, initial_model, plain
from .decisions import base_options, fractions


class Direct(flower.Strategy):
    """FedAvg as a project would write it without Flower's class."""

    def __init__(self, fraction_train, fraction_evaluate, **_):
        self.shares = {"train": fraction_train, "evaluate": fraction_evaluate}

    def summary(self):
        pass

    def configure_train(self, server_round, arrays, config, grid):
        return self._messages("train", server_round, arrays, grid)

    def configure_evaluate(self, server_round, arrays, config, grid):
        return self._messages("evaluate", server_round, arrays, grid)

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies if reply.has_content()]
        return aggregate_arrayrecords(contents, "num-examples"), None

    def aggregate_evaluate(self, server_round, replies):
        return MetricRecord({"replies": len(replies)})

    def _messages(self, kind, round, arrays, grid):
        nodes = list(grid.get_node_ids())
        content = RecordDict({"arrays": arrays, "config": ConfigRecord({"server-round": round})})
        sampled = random.sample(nodes, int(len(nodes) * self.shares[kind]))
        return [Message(content, node, kind) for node in sampled]


class Wrapper(flower.Strategy):
    def __init__(self, inner):
        self.inner = inner

    def summary(self):
        self.inner.summary()

    def configure_train(self, server_round, arrays, config, grid):
        return self.inner.configure_train(server_round, arrays, config, grid)

    def configure_evaluate(self, server_round, arrays, config, grid):
        return self.inner.configure_evaluate(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        return self.inner.aggregate_train(server_round, replies)

    def aggregate_evaluate(self, server_round, replies):
        return self.inner.aggregate_evaluate(server_round, replies)


class Generated:
    """Goes before a strategy in the bases of a class, and does all that the recipe says."""

    def __init__(self, decisions, **options):
        super().__init__(**options)
        self.decisions = decisions
        self.recipe = decisions.recipe

    def configure_train(self, server_round, arrays, config, grid):
        everybody = sorted(grid.get_node_ids())
        self.decisions.see("configure_train", server_round, nodes=everybody, config=dict(config))
        self.decisions.stop_if_due("configure", server_round)
        answers = self._ask(server_round, everybody, grid)
        if self.recipe.change == "prune when sending":
            arrays = as_record(self.decisions.changed(arrays.to_numpy_ndarrays()))
        self.sent = arrays
        messages = list(super().configure_train(server_round, arrays, config, grid))
        sampled = [message.metadata.dst_node_id for message in messages]
        nodes = self.decisions.trainers(server_round, sampled, everybody)
        return [self._message(messages[0], server_round, node, answers) for node in nodes]

    def configure_evaluate(self, server_round, arrays, config, grid):
        shapes = {name: (tuple(array.shape), array.dtype) for name, array in arrays.items()}
        self.decisions.see("configure_evaluate", server_round, config=dict(config), shapes=shapes)
        self.evaluated = arrays
        messages = list(super().configure_evaluate(server_round, arrays, config, grid))
        sampled = [message.metadata.dst_node_id for message in messages]
        nodes = self.decisions.evaluators(server_round, sampled, sorted(grid.get_node_ids()))
        return [self._message(messages[0], server_round, node, {}) for node in nodes]

    def aggregate_train(self, server_round, replies):
        decisions = self.decisions
        good, num_failures = self._sorted("aggregate_train", server_round, replies)
        weights = decisions.weights(server_round, _reports(good), num_failures)
        if not weights:
            return None, None
        for index, weight in weights:
            good[index].content["metrics"]["num-examples"] = weight
        arrays, metrics = self._mean(server_round, [good[index] for index, _ in weights])
        if decisions.discards("after the mean", server_round):
            return None, metrics
        if self.recipe.change in ("shrink", "prune"):
            arrays = as_record(decisions.changed(arrays.to_numpy_ndarrays()))
        if decisions.rolls_back(server_round):
            arrays = decisions.best
        if self.recipe.keeps == "unread means":
            decisions.kept[server_round] = arrays
        if self.recipe.keeps == "read means":
            decisions.see("save", server_round, model=plain(arrays))
        return arrays, metrics

    def aggregate_evaluate(self, server_round, replies):
        replies = list(replies)
        good, _ = self._sorted("aggregate_evaluate", server_round, replies)
        self.decisions.evaluated(server_round, self.evaluated, _reports(good))
        return super().aggregate_evaluate(server_round, replies)

    def _mean(self, round, replies):
        if self.recipe.mean == "super":
            return super().aggregate_train(round, replies)
        contents = [reply.content for reply in replies]
        if self.recipe.mean == "helper":
            return aggregate_arrayrecords(contents, "num-examples"), None
        models = [content["arrays"].to_numpy_ndarrays() for content in contents]
        weights = [content["metrics"]["num-examples"] for content in contents]
        sent = self.sent.to_numpy_ndarrays() if self.recipe.mean == "updates" else None
        return as_record(self.decisions.mean_by_hand(models, weights, sent)), None

    def _message(self, template, round, node, answers):
        recipe = self.recipe
        config = dict(template.content["config"]) | self.decisions.config(round, node, answers)
        content = RecordDict({"arrays": template.content["arrays"], "config": ConfigRecord(config)})
        if recipe.extra_records:
            content["limits"] = MetricRecord({"sizes": [round, node]})
            content["mask"] = ArrayRecord([np.arange(3) * node])
        kind = template.metadata.message_type
        if recipe.actions and recipe.happens("action", round, node, chance=0.5):
            kind += ".finely"
        group = f"{round} of {node % 2}" if recipe.group_ids else None
        return Message(content, node, kind, group_id=group)

    def _ask(self, round, nodes, grid):
        """Return the answers of these nodes to a query, if the strategy has one."""
        if self.recipe.queries == "none":
            return {}
        content = RecordDict({"question": ConfigRecord({"round": round})})
        messages = [Message(content, node, "query.pull") for node in nodes]
        if self.recipe.queries == "send":
            replies = grid.send_and_receive(messages)
        else:
            waiting = set(grid.push_messages(messages))
            replies = []
            while waiting:
                time.sleep(0.001)
                replies += grid.pull_messages(list(waiting))
                waiting -= {reply.metadata.reply_to_message_id for reply in replies}
        good, _ = self._sorted("answers", round, replies)
        return {reply.metadata.src_node_id: reply.content["answer"]["pull"] for reply in good}

    def _sorted(self, name, round, replies):
        """Record the replies. Return those with content, by node, and the number of the others."""
        replies = sorted(replies, key=_order)
        self.decisions.see(name, round, replies=[self._describe(reply) for reply in replies])
        good = [reply for reply in replies if reply.has_content()]
        return good, len(replies) - len(good)

    def _describe(self, reply):
        metadata = reply.metadata
        found = {"from": (metadata.src_node_id, metadata.message_type, metadata.group_id)}
        if reply.has_error():
            return found | {"error": (reply.error.code, "the disk is gone" in reply.error.reason)}
        for name, record in reply.content.items():
            if isinstance(record, ArrayRecord):
                found[name] = [(key, tuple(one.shape), one.dtype) for key, one in record.items()]
            else:
                found[name] = dict(record)
        if self.recipe.counts_bytes:
            found["bytes"] = {name: one.count_bytes() for name, one in reply.content.items()}
        return found


class OwnStart:
    """Overrides ``start``, to evaluate before each training or to return the best model."""

    def start(self, grid, initial_arrays, num_rounds, **options):
        if self.decisions.recipe.evaluates_first:
            result = self._evaluate_first(grid, initial_arrays, num_rounds)
        else:
            result = super().start(grid, initial_arrays, num_rounds, **options)
        if self.decisions.recipe.keeps == "best" and self.decisions.best is not None:
            result.arrays = self.decisions.best
        return result

    def _evaluate_first(self, grid, arrays, num_rounds):
        result = flower.Result()
        for round in range(1, num_rounds + 1):
            messages = self.configure_evaluate(round, arrays, ConfigRecord(), grid)
            metrics = self.aggregate_evaluate(round, grid.send_and_receive(messages))
            if metrics is not None:
                result.evaluate_metrics_clientapp[round] = metrics
            messages = self.configure_train(round, arrays, ConfigRecord(), grid)
            mean, _ = self.aggregate_train(round, grid.send_and_receive(messages))
            arrays = arrays if mean is None else mean
        result.arrays = arrays
        return result


def _order(reply):
    metrics = reply.content.get("metrics", {}) if reply.has_content() else {}
    return reply.metadata.src_node_id, metrics.get("count", 0)


def _reports(replies):
    metrics = [(reply.metadata.src_node_id, reply.content["metrics"]) for reply in replies]
    return [(node, one["num-examples"], one["loss"]) for node, one in metrics]


def _strategy(decisions):
    recipe = decisions.recipe
    train, evaluate = fractions(recipe)
    options = base_options(recipe) | {"fraction_train": train, "fraction_evaluate": evaluate}
    options |= {"min_train_nodes": 1, "min_evaluate_nodes": 1}
    base = Direct if recipe.shape == "direct" else getattr(flower, recipe.base)
    if recipe.shape == "flower":
        return base(**options)
    own_start = (OwnStart,) if recipe.evaluates_first or recipe.keeps == "best" else ()
    if recipe.shape != "wrapper":
        return type("Own", (*own_start, Generated, base), {})(decisions, **options)
    inner = type("Inner", (Generated, base), {})(decisions, **options)
    return type("Outer", (*own_start, Wrapper), {"decisions": decisions})(inner)


def model_of(arrays):
    return plain(arrays)


def run(decisions, grid, adapt):
    """Run ``adapt(strategy)``, and return the model and the metrics of its result."""

    def evaluate_fn(round, arrays):
        return MetricRecord({"loss": decisions.central_loss(round, arrays.to_numpy_ndarrays())})

    recipe = decisions.recipe
    initial = as_record(initial_model(recipe))
    result = adapt(_strategy(decisions)).start(
        grid=grid,
        initial_arrays=initial,
        num_rounds=recipe.rounds,
        train_config=ConfigRecord({"epochs": 1}),
        evaluate_fn=evaluate_fn if recipe.evaluate_fn else None,
    )
    # If no round has counted, Flower's loop returns no arrays, and serverless the initial ones.
    found = {"model": plain(result.arrays or initial)}
    for name in ("train_metrics_client", "evaluate_metrics_client", "evaluate_metrics_server"):
        found[name] = {round: dict(one) for round, one in getattr(result, f"{name}app").items()}
    return found
