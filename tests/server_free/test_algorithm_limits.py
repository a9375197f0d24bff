"""The limits of algorithms: their parameters, their results, and their topologies."""

from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.server_free.algorithms.dsgd import DSGD
from flwr_gossip.server_free.algorithms.momentum import Momentum
from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.algorithms.registry import check_algorithm, get_algorithm
from flwr_gossip.server_free.algorithms.weights_only import for_clients
from flwr_gossip.server_free.arrays.roles import (
    Roles,
)
from flwr_gossip.server_free.errors import (
    PlanError,
)
from flwr_gossip.server_free.topologies import from_spec


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("exact-diffusion", {"keep": 1.5}),
        ("gradient-tracking", {"keep": 1.5}),
        ("for-devices", {"beta": 1.0}),
        ("momentum", {"beta": 1.0}),
        ("momentum", {"unknown": 0.5}),
    ],
)
def test_an_invalid_parameter_is_refused(name, options):
    with pytest.raises(PlanError, match=r"(keep|momentum|beta) must be|other options"):
        get_algorithm(name, options)


def test_before_training_must_return_two_values():
    class Three(DSGD):
        def before_training(self, state):
            return state.model, None, None

    with pytest.raises(PlanError, match="two values"):
        check_algorithm(Three(), np.ones(2))


def test_a_model_of_two_numbers_is_not_taken_for_two_values():
    class One(DSGD):
        def before_training(self, state):
            return state.model

    with pytest.raises(PlanError, match=r"^algorithm One: before_training must return"):
        check_algorithm(One(), np.ones(2))


def test_a_variance_that_an_algorithm_would_make_negative_is_kept_and_reported():
    class Negating(Momentum):
        def model(self, state):
            return -1.0 * state.model

    algorithm = for_clients(Negating(), Roles(positive=frozenset("w")))
    found, findings = algorithm.model(algorithm.init({"w": np.ones(2)}))
    assert (found["w"].tolist(), findings) == ([1, 1], {("kept positive", "w")})


def test_overlap_warns_of_a_topology_on_which_it_is_unstable(monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.algorithms.overlap.log", log := Mock())
    Overlap().warn_if_unstable(from_spec("complete", 4), 3)
    assert not log.called
    Overlap(0.99).warn_if_unstable(from_spec("exponential", 16), 3)
    assert log.called
