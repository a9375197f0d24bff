"""Changes and gradients are rounded directly, and models as differences."""

import numpy as np
import pytest

from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.server_free.arrays.roles import BY_NAME
from flwr_gossip.server_free.compression.small_replies import rounded_directly

RNG = np.random.default_rng(0)
BASE = {
    "weight": RNG.normal(size=50_000).astype(np.float32),
    "bias": np.float32([0.01, -0.01]),
    "fresh": np.zeros(300, np.float32),
}


def test_changes_are_rounded_directly_unless_their_base_is_zero():
    changes = {name: np.full_like(array, 1e-4) for name, array in BASE.items()}
    assert rounded_directly(changes, BASE) == {"weight", "bias"}


def test_a_sparse_change_is_found_although_the_sample_misses_it():
    change = np.zeros_like(BASE["weight"])
    change[1] = 1e-4
    assert rounded_directly({"weight": change}, BASE) == {"weight"}


@pytest.mark.parametrize("kept", [1.0, 0.1])
def test_a_model_stays_a_difference_although_it_is_pruned_or_its_bias_passes_zero(kept):
    weight = (BASE["weight"] + 1e-3) * (
        np.abs(BASE["weight"]) >= np.quantile(BASE["weight"], 1 - kept)
    )
    model = BASE | {"weight": np.float32(weight), "bias": np.float32([1e-5, -1e-5])}
    assert rounded_directly(model, BASE) == set()
    start = StartModel(BASE)
    scale = start.scale(start.survey(model, 1.0, 8, BY_NAME), 3, 8, BY_NAME)
    assert not any(getattr(coding, "from_zero", False) for coding in scale.codings.values())
    mean = start.mean(start.body(model, 1.0, scale, (0, 1, 0)), 1.0, scale)
    assert not mean["weight"][model["weight"] == 0].any()


def test_a_variance_that_shrinks_leaves_a_model_a_difference():
    base = BASE | {"variance": np.ones(512, np.float32)}
    model = base | {"variance": base["variance"] / 10, "bias": np.float32([1e-5, -1e-5])}
    assert rounded_directly(model, base) == set()


@pytest.mark.parametrize("update_bits", [0, 8])
def test_a_secure_sum_keeps_tiny_changes_and_zeros(update_bits):
    base = BASE | {"frozen": np.full(20_000, 50, np.float32)}
    changes = {name: np.float32(1e-9 * RNG.normal(size=array.size)) for name, array in base.items()}
    changes["frozen"][:] = 0
    start = StartModel(base)
    scale = start.scale(start.survey(changes, 2.0, update_bits, BY_NAME), 1, update_bits, BY_NAME)
    mean = start.mean(start.body(changes, 2.0, scale, (0, 1, 0)), 2.0, scale)
    for name, change in changes.items():
        np.testing.assert_allclose(mean[name], change, rtol=0, atol=np.abs(change).max() / 100)
