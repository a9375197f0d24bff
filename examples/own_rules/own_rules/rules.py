"""Five custom rules: two mixers, two overrides of ``configure_round``, and a topology."""

from dataclasses import dataclass

import numpy as np

from flwr_gossip import Gossip, Mixer, Round, Teleportation
from flwr_gossip.server_free.topologies import Topology
from own_rules import task


@dataclass(frozen=True)
class TrimmedMean(Mixer):
    """Leaves out the lowest and the highest values of each number (Yin et al., ICML 2018)."""

    trim: int = 1

    def mix(self, own, others, context):
        """Return the trimmed mean, which is the median if few models have arrived."""
        models = [received.arrays for received in [own, *others] if received]
        trim = min(self.trim, (len(models) - 1) // 2)
        mixed = {}
        for name in models[0]:
            ranked = np.sort([model[name] for model in models], axis=0)
            mixed[name] = ranked[trim : len(models) - trim].mean(axis=0)
        return mixed, {}


@dataclass(frozen=True)
class LossWeighted(Mixer):
    """Gives a model more weight the better it fits this node's data."""

    temperature: float = 0.3

    def mix(self, own, others, context):
        """Return the weighted mean, and the weight that the node has given its own model."""
        images, labels, _, _ = task.data_of(context)
        models = [received.arrays for received in [own, *others] if received]
        losses = np.array([task.loss(model, images, labels) for model in models])
        weights = np.exp((losses.min() - losses) / self.temperature)
        weights /= weights.sum()
        mixed = {
            name: np.average([model[name] for model in models], axis=0, weights=weights)
            for name in models[0]
        }
        return mixed, {"own-weight": weights[0] if own else 0.0}


class HighestLoss(Teleportation):
    """Activates the nodes with the highest loss, as in Power-of-Choice (Cho et al., 2020)."""

    def configure_round(self, server_round, planned, nodes):
        """Rank the nodes by their last loss; one that is ten rounds old counts as unknown."""

        def loss(node):
            status = nodes[node]
            if status.last_failure and status.last_failure >= server_round - 10:
                return -np.inf
            if status.last_round is None or status.last_round < server_round - 10:
                return np.inf
            return status.metrics["loss"]

        ranked = sorted(nodes, key=loss, reverse=True)
        return Round(ranked[: len(planned.active)], planned.weights)


class Similar(Gossip):
    """Lets each node mix with the two others whose models were most like its own."""

    def configure_round(self, server_round, planned, nodes):
        """Compare the sketches that the nodes have reported; one without any stays alone."""
        sketches = {
            node: status.metrics["sketch"] for node, status in nodes.items() if status.metrics
        }
        weights = {node: {node: 1.0} for node in nodes}
        for node, sketch in sketches.items():
            distances = {
                other: np.linalg.norm(np.subtract(sketch, sketches[other])) for other in sketches
            }
            nearest = sorted(distances, key=distances.get)[:3]
            weights[node] = dict.fromkeys(nearest, 1 / len(nearest))
        return Round(planned.active, weights)


def moving_devices(count, seed, reach=0.35):
    """Return the graph of devices that cross a square and mix with neighbours within ``reach``."""
    rng = np.random.default_rng(seed)
    starts, speeds = rng.random((count, 2)), rng.normal(scale=0.1, size=(count, 2))

    def row(node, phase):
        positions = abs((starts + phase * speeds + 1) % 2 - 1)  # they bounce off the sides
        is_near = np.linalg.norm(positions[:, None] - positions, axis=2) < reach
        degrees = is_near.sum(axis=1)
        weights = {
            other: 1 / max(degrees[node], degrees[other])
            for other in np.flatnonzero(is_near[node])
            if other != node
        }
        return weights | {node: 1 - sum(weights.values())}

    return Topology("moving devices", count, None, row, None, count - 1, symmetric=True)
