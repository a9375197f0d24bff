"""Rules of a user for the tests, and a loop in numpy that follows the documented contract."""

from dataclasses import dataclass, replace

import numpy as np

from flwr_gossip import Mixer, Round, Teleportation


def bent(models, weights, losses, nodes, own_node, power=0.5):
    """Return a function of all that a mixer is told; the own model comes first."""
    scores = np.array(weights) + power * np.array(losses) + 0.1 * np.array(nodes) + own_node + 1
    scores[0] += 1
    return 0.5 * np.median(models, axis=0) + 0.5 * np.average(models, axis=0, weights=scores)


@dataclass(frozen=True)
class Bent(Mixer):
    power: float
    shares = ("loss",)

    def mix(self, own, others, context):
        got = [one for one in [own, *others] if one]
        facts = [[one.weight for one in got], [one.metrics["loss"] for one in got]]
        facts += [[one.node for one in got], context.node_config["partition-id"], self.power]
        mixed = {name: bent([one.arrays[name] for one in got], *facts) for name in got[0].arrays}
        return mixed, {"models": len(got)}


def at_random(base, seed, changes=0.7):
    """Return a subclass that changes the nodes and the weights of most rounds."""

    class AtRandom(base):
        _of_run = (*base._of_run, "returned", "asked")

        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            self.returned, self.asked = {}, []

        def configure_round(self, server_round, planned, nodes):
            rng = np.random.default_rng([seed, server_round])
            active, weights, size = list(planned.active), planned.weights, len(planned.active)
            if rng.random() < changes and issubclass(base, Teleportation):
                active = rng.permutation(list(nodes))[:size]
            if rng.random() < changes / 2:
                active[rng.integers(size)] = -1
                # Written weights stay as they are, in each release. Planned ones would be fitted.
                weights = {s: {r: weights[s].get(r, 0.0) for r in weights} for s in weights}
            if rng.random() < changes / 2:
                matrix = rng.random((size, size)) * (rng.random((size, size)) < 3 / size)
                matrix += np.roll(np.eye(size), 1, axis=1)
                matrix /= matrix.sum(axis=1, keepdims=True)
                weights = {slot: dict(enumerate(row)) for slot, row in enumerate(matrix)}
            self.asked.append(server_round)
            self.returned[server_round] = Round(active, weights)
            return self.returned[server_round]

    return AtRandom


def recomputed(rounds, x0, train, mix):
    """Return (node, round) -> the model that it trains, and the mean of the final models."""
    given, h, before = {}, None, None

    def mixed(slot, reader, round):
        held = np.array(before.active) >= 0
        row = np.array([before.weights[slot].get(other, 0.0) for other in range(len(held))])
        if held[slot]:
            row[slot] += row[~held].sum()
        row = row * held / (row @ held)
        if mix is None:
            return row @ h
        read = [slot] * bool(held[slot]) + [one for one in np.flatnonzero(row) if one != slot]
        nodes = [before.active[one] for one in read]
        return mix(h[read], row[read], [node + round for node in nodes], nodes, reader)

    for round, this in rounds.items():
        trained = np.zeros((len(this.active), len(x0)))
        for slot, node in enumerate(this.active):
            if node >= 0:
                given[node, round] = mixed(slot, node, round - 1) if before else x0
                trained[slot] = train(given[node, round], node, round)
        h, before = trained, this
    last = [mixed(slot, node, round) for slot, node in enumerate(before.active) if node >= 0]
    return given, np.mean(last, axis=0)


@dataclass(frozen=True)
class RandomSchedule:
    """Random nodes, of which one rests in every third round."""

    num_nodes: int
    num_slots: int
    seed: int = 0

    def active(self, round, live=None):
        nodes = np.random.default_rng([self.seed, round]).permutation(self.num_nodes)
        return [-1 if round % 3 == slot == 0 else nodes[slot] for slot in range(self.num_slots)]


def with_schedule(schedule, topology="ring", **options):
    class Scheduled(Teleportation):
        def plan(self, num_nodes, num_rounds):
            return replace(super().plan(num_nodes, num_rounds), schedule=schedule)

    return Scheduled(schedule.num_slots, topology, **options)
