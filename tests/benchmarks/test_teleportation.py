"""Small versions of the experiments in ``benchmarks/reproduce_teleportation.py``."""

from __future__ import annotations

from copy import deepcopy
from math import inf

import numpy as np
import pytest
import torch
from rich.console import Console

from common import clocks, learning_data, networks, quadratics
from common import teleportation_figures as figures
from common import teleportation_tables as tables
from flwr_gossip.server_free.schedules import Teleport

pytestmark = pytest.mark.slow


def test_simulated_quadratics_agree_with_the_exact_expectation():
    for row in quadratics.rows((8,), quadratics.Setting(1.0, 1.0)):
        errors = [quadratics.measure(row, seed).error for seed in range(20)]
        middle, half = quadratics.interval(errors)
        assert row.reached
        assert abs(middle - quadratics.TARGET) < 2 * half, row


def test_an_equal_split_is_skewed_and_gives_no_sample_twice():
    labels = np.arange(205) % 10
    parts = np.array(learning_data.equal_dirichlet(labels, 20, 0.1, seed=0))
    assert parts.shape == (20, 10)
    assert len(np.unique(parts)) == 200
    assert np.median([len(set(labels[part])) for part in parts]) <= 4


def test_the_fedavg_row_is_fedavg_weighted_by_examples_and_counts_idle_nodes():
    """The nodes have fewer samples than a batch, so that each step uses all of them."""
    data = learning_data.load("digits")
    x, y, _ = data.without_validation(networks.VALIDATION, networks.TUNING_SEED)
    parts = learning_data.equal_dirichlet(y, 80, 0.1, seed=0)
    server, schedule = networks.mlp(data.num_features, 0), Teleport(80, 16, seed=0)
    inputs, targets = map(torch.from_numpy, data.test)

    def accuracy():
        return (server(inputs).argmax(dim=1) == targets).double().mean().item()

    of_nodes = np.full(80, accuracy())
    for round in range(1, 21):
        active = list(schedule.active(round))
        total = sum(len(parts[node]) for node in active)
        mean = dict.fromkeys(server.state_dict(), 0.0)
        for own in (parts[node] for node in active):
            model = deepcopy(server)
            outputs = model(torch.from_numpy(x[own]))
            torch.nn.functional.cross_entropy(outputs, torch.from_numpy(y[own])).backward()
            for name, value in model.named_parameters():
                mean[name] += len(own) / total * (value - 0.3 * value.grad).detach()
        of_nodes[active] = accuracy()
        server.load_state_dict(mean)
    of_nodes[active] = accuracy()

    problem = networks.Problem("digits", 0.1, 80, "complete", updates=20 * 16)
    training = networks.Training(problem, 16, 0.3, seed=0, on_test=True)
    outcome = networks.train(training, split=learning_data.equal_dirichlet)
    expected = (accuracy(), of_nodes.mean(), of_nodes.min())
    assert (outcome.served, outcome.mean, outcome.worst) == pytest.approx(expected, abs=0.005)
    assert outcome.worst < outcome.served - 0.1


def test_slow_nodes_hold_up_decentralized_sgd_at_every_round_and_teleportation_at_some():
    scenario = clocks.Scenario("slow", skewed=True, slow="nodes", budget_s=61.0)
    task = clocks.Task("digits", 10)
    curves = {
        k: clocks.train(clocks.Run(task, scenario, "ring", k, 0.3, seed=0, on_test=True))
        for k in (0, 2)
    }
    rounds = {k: curve[-1].rounds for k, curve in curves.items()}
    assert rounds[0] == 6  # the slow node takes 10 s a round, and the others wait for it
    assert 3 * rounds[0] < rounds[2] < 61
    for curve in curves.values():
        assert curve[-1].seconds <= 61.0
        assert [point.bytes for point in curve] == sorted(point.bytes for point in curve)


def test_clocks_tunes_both_methods_and_draws_them(monkeypatch, tmp_path):
    monkeypatch.setattr(clocks, "LEARNING_RATES", (0.001, 0.3))
    monkeypatch.setattr(clocks, "TOPOLOGIES", ("ring",))
    task = clocks.Task("digits", 6, active=(2,))
    scenario = clocks.Scenario("skewed", skewed=True, slow="links", budget_s=100.0)
    results = clocks.tuned(task, [scenario], num_seeds=2, workers=1)
    assert [(run.num_active, run.learning_rate) for run, _ in results] == [(0, 0.3), (2, 0.3)]
    console = Console(record=True, width=140)
    console.print(tables.clocks_table(results, task), tables.targets_table(results, 0.2))
    assert "Teleportation" in console.export_text()
    figures.draw_clocks(results, tmp_path / "clocks.png")
    assert {file.name for file in tmp_path.iterdir()} == {"clocks.png", "clocks-bytes.png"}


def test_a_method_that_misses_the_target_gives_a_lower_bound():
    points = [clocks.Point(s, 1e6 * s, int(s), a, a, a) for s, a in ((1.0, 0.2), (2.0, 0.5))]
    assert clocks.seconds_to(0.4, points) == 2.0
    assert clocks.bytes_to(0.4, points) == 2e6
    assert clocks.seconds_to(0.6, points) == inf
    scenario = clocks.Scenario("skewed", skewed=True, slow="nothing", budget_s=10.0)
    task = clocks.Task("digits", 6)
    runs = [clocks.Run(task, scenario, "ring", k, 0.1, 0, True) for k in (0, 2)]
    console = Console(record=True, width=140)
    found = list(zip(runs, ([points[:1]], [points]), strict=True))
    console.print(tables.targets_table(found, 0.4))
    assert "> 5.0" in console.export_text()


def test_validation_data_are_with_no_node():
    data = learning_data.load("digits")
    x, y, (x_held, y_held) = data.without_validation(0.15, 3)
    assert len(y) + len(y_held) == len(data.train[1])
    both = np.concatenate([x, x_held])
    assert np.array_equal(np.sort(both.sum(axis=1)), np.sort(data.train[0].sum(axis=1)))
