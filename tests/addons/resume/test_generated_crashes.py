"""Generated apps with checkpoints of their own crash, resume, and end as with plain Flower.

To try more seeds, set for example ``FLWR_GOSSIP_TEST_SEEDS=500``.
"""

import os

import numpy as np
import pytest

from flwr_gossip.server_free.errors import CheckpointError
from generated.own_checkpoints import draw_crashes, resumed, saved_models, unbroken
from generated.runs import TOLERANCE, difference

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes", "no_charts")

SEEDS = 12


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", SEEDS))))
def test_a_resumed_app_has_the_result_and_the_files_of_flower(seed, tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    crashes = draw_crashes(seed)
    wanted = unbroken(crashes, tmp_path / "flower")
    try:
        found = resumed(crashes, tmp_path / "serverless")
    except CheckpointError as error:
        # If the app's rounds have left its model as it was, its count looks like an edit.
        models = saved_models(tmp_path / "serverless")
        assert "Has it loaded a checkpoint of its own" in str(error)
        assert crashes.by_hand
        assert all(map(np.array_equal, models[0], models[max(models)]))
        return
    assert not difference(found, wanted, TOLERANCE[crashes.recipe.dtype]), crashes


def test_the_seeds_have_every_kind_of_crash():
    drawn = [draw_crashes(seed) for seed in range(SEEDS)]
    for name in ("is_after_saving", "save_every", "asks_for_rest", "by_hand"):
        assert len({getattr(crashes, name) for crashes in drawn}) == 2, name
    assert {len(crashes.rounds) for crashes in drawn} == {1, 2}
