"""A strategy may take steps of its own from the mean, in place and with momentum."""

import numpy as np
import pytest
from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server.strategy import FedAvg
from flwr.server.strategy.aggregate import aggregate

from flwr_gossip.strategies import serverless
from support.flower_projects import INITIAL, Project, assert_close


def by_hand(pairs):
    total = sum(count for _, count in pairs)
    return [sum(model[i] * count for model, count in pairs) / total for i in range(len(INITIAL))]


def of_the_largest_site(pairs):
    return aggregate([max(pairs, key=lambda pair: pair[1])])


class Stepping(FedAvg):
    def __init__(self, mean):
        super().__init__(initial_parameters=ndarrays_to_parameters(INITIAL))
        self.mean = mean
        self.model = [array.copy() for array in INITIAL]
        self.momentum = [np.zeros_like(array) for array in INITIAL]

    def aggregate_fit(self, server_round, results, failures):
        mean = self.mean(
            [(parameters_to_ndarrays(r.parameters), r.num_examples) for _, r in results]
        )
        steps = [new - old for new, old in zip(mean, self.model, strict=True)]
        self.momentum = [0.5 * v + step for v, step in zip(self.momentum, steps, strict=True)]
        for array, step in zip(self.model, self.momentum, strict=True):
            array += 0.9 * step
        return ndarrays_to_parameters(self.model), {}


@pytest.mark.parametrize("mean", [aggregate, by_hand, of_the_largest_site])
@pytest.mark.slow
def test_steps_in_place_give_flowers_model(mean):
    found, _ = Project(rounds=3).serve(serverless(Stepping(mean)))
    wanted, _ = Project(rounds=3).serve(Stepping(mean))
    assert_close(found, wanted)


def by_shares(pairs):
    total = sum(count for _, count in pairs)
    return [sum(count / total * model[i] for model, count in pairs) for i in range(len(INITIAL))]


class Lagging(Stepping):
    """Goes on from the mean of the round before, which no code has read when it is saved."""

    def aggregate_fit(self, server_round, results, failures):
        pairs = [(parameters_to_ndarrays(r.parameters), r.num_examples) for _, r in results]
        before, self.model = self.model, self.mean(pairs)
        return ndarrays_to_parameters(before), {}


@pytest.mark.parametrize("kind", [Lagging, Stepping])
@pytest.mark.slow
def test_what_is_kept_of_a_mean_survives_a_resume(kind, tmp_path, caplog):
    Project(rounds=2).serve(serverless(kind(by_shares), checkpoint=tmp_path))
    found, _ = Project(rounds=4).serve(serverless(kind(by_shares), resume=tmp_path))
    wanted, _ = Project(rounds=4).serve(kind(by_shares))
    assert "Not in the checkpoint" not in caplog.text
    assert_close(found, wanted)
