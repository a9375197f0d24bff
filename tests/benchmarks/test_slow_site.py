"""The reference's rule for late updates, and a small version of ``benchmarks/slow_site.py``."""

from __future__ import annotations

from math import inf

import numpy as np
import pytest

import slow_site
from flwr_gossip.server_free.runs import read_run
from support.reference import late_mean
from support.simulated_apps import run_app_in_process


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
def test_the_app_learns_the_class_of_the_slow_site(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    data, network = tmp_path / "data.npz", tmp_path / "network.csv"
    slow_site.write_data(data, seed=0, is_large=False)
    slow_site.write_network(network, slow_site.SLOWDOWN)
    config = f"data='{data}' rounds=20 wait-for=0.8"
    run_app_in_process(
        slow_site.APP, slow_site.SITES, config, "--network", str(network), "--train-seconds", "2"
    )
    (folder,) = tmp_path.glob("runs/*")
    assert read_run(folder).server_evaluations[-1].metrics["recall"] > 0.8
