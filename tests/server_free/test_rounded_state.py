"""An algorithm does not take the rounding error of a codec for progress."""

import numpy as np
import pytest

from flwr_gossip.server_free.algorithms import ExactDiffusion, GradientTracking, Momentum, State


@pytest.mark.parametrize("algorithm", [Momentum(), GradientTracking(), ExactDiffusion()], ids=repr)
def test_a_rounding_error_shifts_the_model_of_a_single_node_only_once(algorithm):
    def final_model(error):
        state = algorithm.init(np.array([1.0, -2.0]))
        for round in range(4):
            start, kept = algorithm.before_training(state)
            state = algorithm.after_training(start + 0.3, kept)
            if round == 1:
                errors = State(error, dict.fromkeys(state.mixed, 3 * error))
                mixed = {name: one + errors.mixed[name] for name, one in state.mixed.items()}
                state = State(
                    state.model + error, mixed, algorithm.after_rounding(state.own, errors)
                )
        return state.model

    error = np.array([0.01, -0.02])
    np.testing.assert_allclose(final_model(error) - final_model(0 * error), error)
