"""The tuning of ``benchmarks/race.py`` must describe the runs that it times."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest

import race
from common import race_tuning
from common.race_app.race_app import cnn
from common.race_app.race_app.task import Setting
from common.race_cases import Case, simulate

pytestmark = pytest.mark.slow
CASE = Case(sites=4)


@pytest.mark.parametrize(
    ("setting", "models"),
    [
        (Setting(0.1, 2, 0.5, 2, 1.4, 0.7), race_tuning.server_models),
        (Setting(0.1, 2, 0.7), race_tuning.gossip_models),
    ],
)
def test_the_tuning_has_the_accuracy_and_the_simulated_time_of_the_app(setting, models):
    task = CASE.task(0)
    *_, model = islice(models(task, setting), 19)
    outcome = simulate(CASE, setting, 0, 19)
    assert outcome.accuracy == task.accuracy(model) > 0.5
    assert len(outcome.curve[1:]) == 10
    estimate = sum(race_tuning.time_parts(CASE, setting, 19).values())
    assert outcome.seconds == pytest.approx(estimate, rel=0.02)


def test_a_step_follows_the_gradient():
    task = CASE.task(0)

    def loss(models):
        (scores,), _ = cnn.forward(models, task.test_x)
        return np.mean(np.log(np.exp(scores).sum(axis=1)) - task.test_y.choose(scores.T))

    before, direction = np.random.default_rng(0).normal(0, 0.2, (2, 1, cnn.SIZE))
    after = before.copy()
    cnn.step(after, task.test_x, task.test_y[None], 1.0)
    slope = (loss(before + 1e-8 * direction) - loss(before)) / 1e-8
    assert np.vdot(before - after, direction) == pytest.approx(slope, rel=1e-4)


def test_no_stored_setting_is_at_an_edge_of_the_grid():
    assert race_tuning.edges(Setting(1.6, 1, 0.0)) == ["rate"]
    for name in race.CASES:
        assert [race_tuning.edges(setting) for setting in race.SETTINGS[name]] == [[], []]
