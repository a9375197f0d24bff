"""Small versions of the comparison in ``benchmarks/accuracy.py``."""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
from rich.console import Console

import accuracy
from common import comparisons, sweeps


@pytest.mark.slow
def test_all_methods_make_the_same_number_of_local_updates():
    for name, row in accuracy.methods(16, "digits", alpha=1.0, rounds=2).items():
        outcome = accuracy.train(replace(row, learning_rate=0.1, on_test=True))
        assert outcome.rounds * row.num_slots * row.local_steps == 2 * 16 * accuracy.LOCAL_STEPS, (
            name
        )
        if name.startswith("FedAvg"):
            assert outcome.worst == pytest.approx(outcome.served, abs=0.01)


@pytest.mark.slow
def test_finished_trainings_are_not_repeated(monkeypatch, tmp_path):
    def table(num_seeds: int) -> str:
        console = Console(record=True, width=140)
        console.print(accuracy.compare(rows, (0.01, 0.1), num_seeds, tmp_path / "file", workers=1))
        return console.export_text()

    trained = []
    train = accuracy.train
    monkeypatch.setattr(accuracy, "train", lambda job, **_: trained.append(job) or train(job))
    rows = accuracy.methods(16, "digits", alpha=1.0, rounds=2)
    rows = {name: rows[name] for name in ("FedAvg", "D-SGD, ring")}
    first = table(num_seeds=1)
    assert len(trained) == 2 * (2 + 2 + 1)
    assert table(num_seeds=1) == first
    assert len(trained) == 2 * (2 + 2 + 1)
    table(num_seeds=2)
    assert [(job.seed, job.on_test) for job in trained[10:]] == [(1, True)] * 2


@dataclass(frozen=True)
class Job:
    rate: float
    seed: int = 9
    on_test: bool = False


def score(job: Job) -> float:
    return 0.0 if (job.rate, job.seed) == (3.0, 10) else job.rate


def test_a_learning_rate_at_which_some_runs_diverge_is_not_chosen():
    groups = [[Job(1.0), Job(3.0), Job(2.5)], [Job(1.0)]]
    found = sweeps.tuned(score, groups, float, num_seeds=2, workers=1)
    assert found == [(Job(2.5), [2.5, 2.5]), (Job(1.0), [1.0, 1.0])]


def test_results_on_the_test_set_do_not_affect_the_choice():
    def work(job: Job) -> float:
        return 0.0 if job == Job(3.0, seed=1, on_test=True) else job.rate

    found = sweeps.tuned(work, [[Job(1.0), Job(3.0)]], float, num_seeds=2, workers=1)
    assert found == [(Job(3.0), [3.0, 0.0])]


def test_diverged_runs_are_counted_and_not_averaged():
    def work(training):
        return accuracy.Outcome(*[0.0 if training.seed == 1 else 0.6] * 3)

    rows = {"FedAvg": accuracy.methods(16, "digits", alpha=1.0, rounds=2)["FedAvg"]}
    table = comparisons.comparison("title", work, rows, {}, [0.1], num_seeds=3, workers=1)
    cells = {column.header: next(iter(column.cells)) for column in table.columns}
    assert (cells["worst node"], cells["diverged"]) == ("60.0 ± 0.0", "1")
