"""The decisions of a generated strategy that are the same in both APIs, and its record of calls."""

import random

import numpy as np

from .clients import FIRST_NODE_ID

MARGIN = 1e-3  # so that rounding never decides between two equal losses


class EarlyStop(Exception):
    """The strategy ends the run."""


class Decisions:
    """The memory of one strategy. Nodes are Flower's node ids, and models are lists of arrays."""

    def __init__(self, recipe):
        self.recipe = recipe
        self.calls = []
        self.kept = {}  # round -> a mean, as the API's object
        self.best = None
        self._best_loss = np.inf
        self._losses = {}  # node -> the loss of its last training
        self._rate = 0.4

    def see(self, name, round, **details):
        self.calls.append({"call": name, "round": round, **details})

    def stop_if_due(self, place, round):
        if self.recipe.stops_in == place and round == max(2, self.recipe.rounds - 1):
            raise EarlyStop(f"in {place} of round {round}")

    def trainers(self, round, sampled, everybody):
        """Return the nodes that train, given those that the base class has sampled."""
        recipe = self.recipe
        if recipe.empty_rounds and recipe.happens("empty", round):
            return []
        match recipe.selection:
            case "filter" if self._losses:
                best = min(self._losses, key=self._losses.get)
                return [node for node in sampled if node != best]
            case "held out":
                return [node for node in sampled if node != max(everybody)]
            case "all at first" if round == 1:
                return everybody
            case "replacement":
                return random.choices(everybody, k=len(everybody))
        return sampled

    def evaluators(self, round, sampled, everybody):
        match self.recipe.evaluation:
            case "held out" if sampled:
                return [max(everybody)]
            case "even rounds" if round % 2:
                return []
        return sampled

    def config(self, round, node, answers):
        """Return a node's own entries in the config. ``answers`` are those to the last query."""
        config = {"round": round}
        if self.recipe.schedule:
            config["rate"] = self._rate
        if self.recipe.own_configs:
            index = node - FIRST_NODE_ID
            config |= {"steps": 1 + (index + round) % 3, "name": f"site {index}", "key": b"\x00"}
        if node in answers:
            config["pull"] = answers[node]
        return config

    def weights(self, round, reports, num_failures):
        """Return the index and the weight of each reply that counts; none if the round does not.

        ``reports`` has the node, the number of examples and the loss of each reply.
        """
        recipe = self.recipe
        self.stop_if_due("aggregate", round)
        self._losses |= {node: loss for node, _, loss in reports}
        if reports:
            self._rate = 0.2 + 0.5 / (1 + max(loss for _, _, loss in reports))
        if num_failures and not recipe.accept_failures:
            return []
        if not reports or self.discards("before the mean", round):
            return []
        weights = [(index, examples) for index, (_, examples, _) in enumerate(reports)]
        worst = max(loss for _, _, loss in reports)
        is_worst = [loss > worst - MARGIN for _, _, loss in reports]
        match recipe.replies:
            case "drop":
                kept = [pair for pair in weights if not is_worst[pair[0]]]
                # Arithmetic on the only reply that is left would read a single node's model.
                return (
                    weights if len(kept) == 1 and recipe.mean not in ("super", "helper") else kept
                )
            case "repeat":
                return weights + [pair for pair in weights if is_worst[pair[0]]]
            case "reweight":
                return [(index, 1 / (1 + reports[index][2])) for index, _ in weights]
        return weights

    def discards(self, when, round):
        return self.recipe.discards == when and self.recipe.happens("discard", round)

    def mean_by_hand(self, models, weights, sent):
        """Return a weighted mean in one of the ways in which projects write it."""
        total = sum(weights)
        layers = list(zip(*models, strict=True))
        if self.recipe.mean == "average":
            weights = np.array(weights, self.recipe.dtype)
            return [np.average(layer, axis=0, weights=weights) for layer in layers]
        if self.recipe.mean == "stack":
            weights = np.array(weights, self.recipe.dtype)
            return [np.tensordot(weights, np.stack(layer), axes=1) / total for layer in layers]
        if self.recipe.mean == "in place":
            mean = [np.zeros_like(array, dtype=np.float64) for array in models[0]]
            for model, weight in zip(models, weights, strict=True):
                for own, array in zip(mean, model, strict=True):
                    own += weight * array.astype(np.float64, copy=False)
            for own in mean:
                own /= total
            return [own.astype(self.recipe.dtype) for own in mean]
        if self.recipe.mean == "updates":
            mean = [array.copy() for array in sent]
            for model, weight in zip(models, weights, strict=True):
                for index, array in enumerate(model):
                    mean[index] += 0.8 * weight / total * (array - sent[index])
            return mean
        return [sum(w * a for w, a in zip(weights, one, strict=True)) / total for one in layers]

    def changed(self, model):
        if self.recipe.change == "shrink":
            return [0.9 * array for array in model]
        return [np.where(np.abs(array) < 0.37, 0, array) for array in model]

    def rolls_back(self, round):
        is_due = self.recipe.change == "roll back" and self.recipe.happens("back", round)
        return is_due and self.best is not None

    def evaluated(self, round, model, reports):
        """Keep the API's object ``model`` if it is the best so far, and return its loss."""
        self.stop_if_due("evaluation", round)
        if not reports:
            return None
        loss = sum(loss for _, _, loss in reports) / len(reports)
        needs_best = self.recipe.keeps == "best" or self.recipe.change == "roll back"
        if needs_best and loss < self._best_loss - MARGIN:
            self._best_loss = loss
            self.best = model
        return loss

    def central_loss(self, round, model):
        self.see("evaluate_fn", round, model=model)
        return float(sum(np.square(array).sum() for array in model))


def fractions(recipe):
    """Return the fractions of the nodes that the base class samples to train and to evaluate."""
    train = 0.6 if recipe.selection in ("fraction", "all at first") else 1.0
    return train, {"none": 0.0, "fraction": 0.5}.get(recipe.evaluation, 1.0)


def base_options(recipe):
    """Return the arguments of Flower's class that have the same names in both APIs."""
    adaptive = {"eta": 0.2, "tau": 0.01}
    return {
        "FedAvg": {},
        "FedProx": {"proximal_mu": 0.1},
        "FedAvgM": {"server_learning_rate": 0.9, "server_momentum": 0.5},
    }.get(recipe.base, adaptive)
