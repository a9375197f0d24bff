"""The checks and the accounting of ``benchmarks/speed.py``."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import speed
from common import speed_trials
from common.speed_app.speed_app.task import SITES, Note
from support.workers import processes

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


def notes_of(steps, rounds):
    """Return the notes of sites whose weights grow by these steps in each round."""
    return [
        [Note(site, 0.0, 0.0, 0.0, step * round) for round in range(rounds)]
        for site, step in enumerate(steps)
    ]


@pytest.mark.parametrize("rounds", [2, 30])
@pytest.mark.parametrize("steps", [(1, 2, 3, 4), (4, 4, 4, 4)], ids=["unmixed", "no mean"])
def test_a_system_that_does_not_average_is_refused(steps, rounds):
    speed_trials.check_mixing(notes_of([2.5] * SITES, rounds), rounds)
    with pytest.raises(RuntimeError, match="not averaged"):
        speed_trials.check_mixing(notes_of(steps, rounds), rounds)


def test_a_system_that_skips_a_training_is_refused():
    with pytest.raises(RuntimeError, match=r"\[9, 9, 9, 9\] times in 10 rounds"):
        speed_trials.check_mixing(notes_of([2.5] * SITES, 9), 10)


@pytest.mark.slow
def test_an_ended_process_counts_before_and_after_it_is_reaped():
    """A SuperExec reaps the ClientApp of one run only when it starts that of the next."""
    busy = "import time\nwhile time.process_time() < 0.1: pass"
    with subprocess.Popen([sys.executable, "-c", busy]) as child:
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        reaped_s = processes()[os.getpid()].children_cpu_s
        zombie_s = speed_trials.cpu_by_program(speed_trials.Roots([[child.pid]], []))["client"]
    assert zombie_s > 0.05
    assert processes()[os.getpid()].children_cpu_s - reaped_s == pytest.approx(zombie_s, abs=0.05)


def test_a_ratio_is_that_of_the_medians():
    def runs(cpu_ms, gap_ms):
        return [speed_trials.Figures(one, gap_ms, 1.0, 1.0, 1.0, {}) for one in cpu_ms]

    results = {"gossip": runs([60, 70, 900], 30), "start_server": runs([50, 50, 50], 20)}
    table = speed.ratios_table(results)
    assert list(table.columns[3].cells) == ["1.40", "1.50"]


@pytest.mark.slow
def test_a_rival_averages_its_models_and_is_measured():
    figures = speed_trials.measure("floor-mean", 1_200_000, speed.MIN_ROUNDS, None)
    assert {program for program, ms in figures.by_program.items() if ms > 0} == {"client"}
    assert figures.site_mb > 4.8
