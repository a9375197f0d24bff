"""The tuning of ``benchmarks/race.py`` must describe the runs that it times."""

from __future__ import annotations

from itertools import islice

import numpy as np
import pytest

import race
from common import race_computed, race_tuning
from common.race_app.race_app import cnn
from common.race_app.race_app.task import Setting
from common.race_cases import RARE, Case, simulate, task_of

pytestmark = pytest.mark.slow
CASE = Case(sites=4)


@pytest.mark.parametrize(
    ("case", "setting", "results"),
    [
        (Case(4, is_unequal=True), Setting(0.1, 2, 0.5, 2, 1.4, 0.7), race_computed.server_results),
        (CASE, Setting(0.1, 2, 0.7), race_computed.gossip_results),
    ],
)
def test_the_tuning_has_the_accuracy_and_the_simulated_time_of_the_app(case, setting, results):
    *_, (seconds, model) = islice(results(case, setting, 0), 19)
    outcome = simulate(case, setting, 0, 19)
    assert outcome.accuracy == task_of(case, 0).accuracy(model) > 0.5
    assert len(outcome.curve[1:]) == 10
    assert outcome.seconds == pytest.approx(seconds, rel=0.02)


@pytest.mark.parametrize("weighting", ["equal", "examples"])
def test_the_computed_straggler_counts_as_much_as_in_the_app(weighting):
    case = Case(4, slowdown=10, has_deadline=True, has_rare_classes=True)
    setting, task = Setting(0.2, 10, 0.5), task_of(case, 0)
    assert np.isin(task.y, RARE).mean(axis=1).tolist() == [0, 1, 0, 0]
    *_, model = islice(race_computed.gossip_means(case, setting, 0, 4, weighting), 4)
    outcome = simulate(case, setting, 0, 4, average_every=4, weighting=weighting)
    assert outcome.accuracy == task.accuracy(model)


def test_fedbuff_keeps_the_link_of_the_server_full():
    results = race_computed.server_results(CASE, Setting(0.1, 2, 0.0, 4, buffer=1), 0)
    assert [round(seconds) for seconds, _ in islice(results, 4)] == [18, 26, 34, 42]


def test_a_step_follows_the_gradient():
    task = task_of(CASE, 0)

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
        assert not any(map(race_tuning.edges, race.SETTINGS[name]))
