"""Recomputes a run of the app in dense numpy, without the models that its result calls missing."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.plans import VACANT, Plan
from support.reference import Vector, weights

from .app.stateful_sites import EXAMPLES, Local, digest, initial, step
from .ledger import SITES, Result, Training


@dataclass(frozen=True, slots=True)
class Mixing:
    """Who has averaged whose models.

    Attributes
    ----------
    matrices : (rounds, sites, sites) float64
        The weight that each reader has given to each holder.
    missing : (rounds, sites, sites) bool
        The models that a reader has done without.
    served : sequence of int
        The sites in the final mean.
    skipped : collection of int
        The rounds that have no mean, since their masked sum was lost. The model stays as it was.
    """

    matrices: Vector
    missing: NDArray[np.bool_]
    served: Sequence[int] = SITES
    skipped: Collection[int] = ()

    def counted(self) -> NDArray[np.bool_]:
        """Return which trainings have gone into the final model, (rounds, sites)."""
        counted = np.zeros(self.matrices.shape[:2], bool)
        readers = np.isin(SITES, self.served)
        for place in reversed(range(len(counted))):
            if place + 1 not in self.skipped:
                counted[place] = self.matrices[place, readers].any(axis=0)
                readers = counted[place]
        return counted

    def left_out(self) -> NDArray[np.bool_]:
        """Return which trainings the means lack, wholly or in part, (rounds, sites)."""
        counted = self.counted()
        readers = np.vstack([counted[1:], np.isin(SITES, self.served)])
        left_out = ~counted | (self.missing & readers[:, :, None]).any(axis=1)
        left_out[[round - 1 for round in self.skipped]] = False
        return left_out


@dataclass(frozen=True, slots=True)
class Reference:
    """A recomputed run.

    Attributes
    ----------
    weights : (d,) float64
        The final model.
    digests : (rounds + 1, sites, 8) float64
        Those of the model that each site has after each round; round 0 is the initial one.
    """

    weights: Vector
    digests: Vector


def fedavg(arrived: Sequence[Collection[int]]) -> Mixing:
    """Return the means of FedAvg over the sites whose models have arrived in each round."""
    has_arrived = np.array([[site in sites for site in SITES] for sites in arrived])
    examples = has_arrived * np.array(EXAMPLES)
    shares = examples / examples.sum(axis=1, keepdims=True).clip(min=1)
    matrices = np.repeat(shares[:, None, :], len(SITES), axis=1)
    return Mixing(matrices, matrices == 0)


def _fedavg_as_read(counted: Sequence[Collection[int]], missing: NDArray[np.bool_]) -> Mixing:
    """Return :func:`fedavg` without the ``missing`` models.

    A link that fails within a round can leave one site with a model that another one lacks. Each
    site that trains on then starts from the mean of those that it has got.
    """
    lost = [set(np.flatnonzero(pairs.any(axis=0))) for pairs in missing]
    mixing = fedavg([set(sites) - lacking for sites, lacking in zip(counted, lost, strict=True)])
    for place, (sites, following) in enumerate(pairwise(counted)):
        for reader in set(sites) & set(following):
            own = fedavg([set(sites) - set(np.flatnonzero(missing[place, reader]))])
            mixing.matrices[place, reader] = own.matrices[0, reader]
            mixing.missing[place, reader] = own.missing[0, reader]
    return mixing


def as_reported(strategy: str, num_rounds: int, result: Result) -> Mixing:
    """Return the means of a run, without the models that its result names."""
    rounds = range(1, num_rounds + 1)
    missing = np.zeros((num_rounds, len(SITES), len(SITES)), bool)
    for reader, round, holder in result.missing:
        missing[round - 1, reader, holder] = True
    if strategy == "serverless":
        mixing = _fedavg_as_read([result.counted.get(round, ()) for round in rounds], missing)
        skipped = [round for round in result.lost if round not in result.counted]
        mixing.missing[[round - 1 for round in skipped]] = False
        return replace(mixing, skipped=skipped)
    plan = Plan.from_json(result.plan)
    matrices = np.array([weights(plan, round, result.missing) for round in rounds])
    # A site that returns together with its whole row starts from its first other neighbour.
    topology = plan.topology
    neighbours = sum(topology.matrix(round) for round in range(1, topology.period + 1)) > 0
    for round, matrix in zip(rounds, matrices, strict=True):
        has_trained = (np.array(plan.active(round)) != VACANT) & ~missing[round - 1].any(axis=0)
        for site in np.flatnonzero(~matrix.any(axis=1)):
            matrix[site, np.flatnonzero(neighbours[site] & has_trained)[:1]] = 1.0
    return Mixing(matrices, missing, result.served_slots)


def recompute(mixing: Mixing, trainings: Sequence[Training] = ()) -> Reference:
    """Return the run of the app with these means.

    A site's state must have each training that counts, once. Its other trainings may be in it or
    not, as with a reply that FedAvg has lost. Only that is taken from the ledger, and which models
    the site had for these other trainings.
    """
    state_of = {(one.site, one.round): one.state_of for one in trainings}
    began_with = {(one.site, one.round): one.digest for one in trainings}
    z = h = np.tile(initial()["weights"], (len(SITES), 1))
    # For each site: round -> the state after it, from its last training that counts.
    states = [{0: Local.new(initial()["norm"])} for _ in SITES]
    digests = [[digest(model) for model in z]]
    for round, (matrix, counts) in enumerate(
        zip(mixing.matrices, mixing.counted(), strict=True), 1
    ):
        previous, h = h, z.copy()
        for site, own in enumerate(states):
            if counts[site] or (site, round) in state_of:
                before = own.get(state_of.get((site, round), -1), own[min(own)])
                starts = [z[site], *(() if counts[site] else (previous[site] + previous) / 2)]
                given = np.array(began_with.get((site, round), 0.0))
                start = min(starts, key=lambda model: np.abs(given - digest(model)).max())
                h[site], after = step(start, before, site, round)
                if counts[site]:
                    own.clear()
                own[round] = after
        z = np.where(matrix.any(axis=1, keepdims=True), matrix @ h, z)
        digests.append([digest(model) for model in z])
    return Reference(z[list(mixing.served)].mean(axis=0), np.array(digests))
