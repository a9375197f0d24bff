"""Generated strategies see, send and compute the same with ``serverless`` as with plain Flower.

A failure names the smallest recipe that shows it. To try more seeds, set for example
``FLWR_GOSSIP_TEST_SEEDS=500``.
"""

import logging
import os
from dataclasses import fields

import numpy as np
import pytest

from generated.recipes import Recipe, draw
from generated.runs import TOLERANCE, compare, difference, observe, smallest

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

SEEDS = {"simulation": 40, "peers": 4, "messages": 2, "masks": 6}
"""Carrier -> the number of seeds."""


def cases():
    for carrier, total in SEEDS.items():
        for seed in range(int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", total))):
            yield carrier, seed
    yield from (("simulation", seed) for seed in (44, 63))  # they reach code that no other does
    yield from [("peers", 55), ("masks", 58)]  # wider floats within an order of several rounds


@pytest.mark.slow
@pytest.mark.parametrize(("carrier", "seed"), list(cases()))
def test_a_generated_strategy_runs_as_with_flower(carrier, seed, caplog):
    caplog.set_level(logging.INFO, "flwr")
    recipe = draw(seed)
    found = compare(recipe, carrier)
    assert not found, f"{recipe} differs, and so does {smallest(recipe, carrier)}"
    if carrier in ("simulation", "masks"):
        assert "the updates are not masked" not in caplog.text


def test_the_seeds_have_every_feature():
    recipes = [draw(seed) for seed in range(SEEDS["simulation"])]
    for feature in fields(Recipe)[1:]:
        drawn = {getattr(recipe, feature.name) for recipe in recipes}
        assert drawn == {feature.default, *feature.metadata["others"]}, feature.name


@pytest.mark.slow
@pytest.mark.parametrize("api", ["message", "old"])
def test_another_weight_of_a_reply_is_noticed(api):
    plain = observe(Recipe(api=api), "flower")
    other = observe(Recipe(api=api, replies="reweight"), "flower")
    assert difference(plain, plain, TOLERANCE["float64"]) == ""
    for part in ("clients", "strategy", "result"):
        assert difference(other[part], plain[part], TOLERANCE["float32"])


@pytest.mark.slow
@pytest.mark.parametrize("api", ["message", "old"])
def test_the_nodes_keep_their_dtype_if_a_strategy_widens_the_mean(api):
    """Flower's FedAdam sends float64 from round 2 on, since numpy computes its step size."""
    recipe = Recipe(api=api, base="FedAdam", dtype="float32")
    ours, theirs = (observe(recipe, one)["clients"][0][-1] for one in ("simulation", "flower"))
    found, wanted = (
        one["model"][0] if api == "old" else one["records"]["arrays"]["weight"]
        for one in (ours, theirs)
    )
    assert found.dtype == np.float32
    np.testing.assert_allclose(found, wanted, atol=1e-6)
