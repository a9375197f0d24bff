"""The rule for late updates in the reference, and a small version of its benchmark."""

from __future__ import annotations

from math import inf

import numpy as np
import pytest

import late_updates
from common.learning_data import load
from common.site_perceptrons import IS_STATISTIC, Sites, initial_model
from late_updates import DROP, NO_SLOW_SITE, REUSE, SETUPS, WAIT, Slow
from support.reference import late_mean


def test_the_rule_is_fedavg_if_all_are_on_time():
    z, *trained = np.random.default_rng(0).normal(size=(4, 5))
    sizes = [1, 2, 7]
    is_statistic = np.arange(5) > 2
    found = late_mean(z, np.array(trained), np.tile(z, (3, 1)), [0, 0, 0], sizes, is_statistic)
    np.testing.assert_allclose(found, np.average(trained, axis=0, weights=sizes))


@pytest.mark.parametrize(
    ("age", "weight"), [(0, 17.0), (1, 15.5), (20, 12.65), (21, 11.0), (inf, 11.0)]
)
def test_a_late_update_counts_for_twenty_rounds_but_not_for_statistics(age, weight):
    z = np.full(2, 10.0)
    began_from = np.array([z, [4.0, 4.0]])
    trained = began_from + np.array([[1.0], [9.0]])
    found = late_mean(z, trained, began_from, [0, age], [1, 3], is_statistic=[False, True])
    assert found.tolist() == pytest.approx([weight, 11.0])


@pytest.mark.slow
def test_only_reuse_learns_the_class_of_a_slow_site_in_time():
    found = late_updates.compare(SETUPS["SGD"], Slow(1, 5, own_class=True), rounds=40, seeds=1)
    assert (found[NO_SLOW_SITE].time, found[WAIT].time, found[DROP].time) == (1, 5, None)
    assert found[DROP].recall == 0
    assert found[REUSE].recall > 80
    assert found[REUSE].accuracy > found[WAIT].accuracy


@pytest.mark.slow
def test_the_command_prints_a_table_for_each_setup(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["late_updates.py", "--rounds", "2", "--seeds", "1"])
    late_updates.main()
    assert capsys.readouterr().out.count("1 x 20, own class") == len(SETUPS)


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["SGD", "BatchNorm", "local Adam"])
def test_a_site_trains_as_torch_does(setup):
    torch = pytest.importorskip("torch")
    data = load("digits")
    x, y = (torch.from_numpy(one) for one in data.train)
    training = SETUPS[setup].training
    part, start = np.arange(100), initial_model(0)
    sites = Sites(data, [part], training, seed=0)
    weights = torch.tensor(start[~IS_STATISTIC], requires_grad=True)
    statistics = torch.tensor(start[IS_STATISTIC])
    optimizer = (torch.optim.Adam if training.adam else torch.optim.SGD)([weights], training.rate)
    for batch in np.random.default_rng([0, 0]).choice(part, (20, 16)):
        first, scale, shift, second, bias = weights.split([64 * 32, 32, 32, 32 * 10, 10])
        hidden = x[batch] @ first.view(64, 32)
        if training.batch_norm:
            hidden = torch.nn.functional.batch_norm(
                hidden, *statistics.split(32), scale, training=True
            )
        scores = (hidden + shift).relu() @ second.view(32, 10) + bias
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(scores, y[batch]).backward()
        optimizer.step()
    [found] = sites.train(np.array([0]), sites.train(np.array([0]), start[None]))
    np.testing.assert_allclose(found, torch.cat([weights.detach(), statistics]), atol=1e-4)
