"""Test the bookkeeping of ``benchmarks/real_race.py``, with an app that does not train."""

from collections import Counter
from copy import deepcopy
from dataclasses import replace
from math import inf
from runpy import run_path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.common import parameters_to_ndarrays

import real_race
from common import fashion_sites, fashion_tuning, journal, round_meter
from common.fashion_app import CONVERTED, EXAMPLE, INT8, STEP_S, cropped
from common.fashion_curves import Curves, Rules
from common.fashion_scripts import packed, unpacked
from common.fashion_sites import Evaluation, RealRun
from common.journal import Busy, Journal, work_through
from common.round_meter import RoundMeter, Times
from flwr_gossip.server_free.runs.rows import ServerEvaluationRow
from real_race import METHODS, ORIGINAL, SERVER, Race

pytestmark = pytest.mark.slow


class FakeApp:
    """Needs fewer rounds with more steps, and misses the target at the lowest rate."""

    def __init__(self):
        self.trained = []

    def curve(self, recipe, sites, config, target):
        self.trained.append((recipe, config["seed"]))
        needed = 96 // recipe.steps if recipe.rate > 0.04 else inf
        rounds = range(1, min(needed, config["num-server-rounds"]) + 1)
        return [(round, target if round == needed else 0.5) for round in rounds]

    def simulate(self, recipe, sites, config, network):
        rounds = range(0, config["num-server-rounds"] + 1, recipe.period)
        seconds = [40 * bool(round) + round * (network.compute_s + 2) for round in rounds]
        seconds[-1] += 9  # the end of a run
        rows = [ServerEvaluationRow(r, 0.0, {}, s) for r, s in zip(rounds, seconds, strict=True)]
        return SimpleNamespace(server_evaluations=rows)


def test_the_meter_begins_with_the_last_sites_first_training(tmp_path, monkeypatch):
    log = tmp_path / "log"
    meter, lines = RoundMeter(tmp_path, log, num_trainers=2), ""
    events = ["round 0 1", "site 7 20", "site 7 30", "site 8 50", "round 3 110", "round 6 170"]
    for event in events:
        at = int(event.split()[-1])
        clocks = Counter({("sites", 1): at, ("server", 2): at / 10})
        monkeypatch.setattr(round_meter, "_cpu_seconds", Mock(return_value=clocks))
        monkeypatch.setattr(round_meter, "_machine_ticks", Mock(return_value=(at, 4 * at)))
        log.write_text(lines := f"{lines}{event}\n")
        meter.poll()
    assert meter.rounds == [3, 6]
    assert meter.until(6) == Times(120.0, 120, 12.0, 0.75)


def test_the_servers_cpu_time_is_not_divided_by_the_slowdown():
    first, last = Times(66.0, 50.0, 6.0, 0.5), Times(132.0, 100.0, 12.0, 0.5)
    run = RealRun(6.0, 99.0, [Evaluation(2, 0.5, first), Evaluation(4, 0.8, last)])
    assert (run.seconds, run.round_s) == (32.0, 8.0)


def test_each_method_is_tuned_with_as_many_trainings(tmp_path):
    counts = []
    for number, method in enumerate(fashion_tuning.METHODS):
        app = FakeApp()
        curves = Curves(app, Rules(), tmp_path / str(number))
        (finalists,) = fashion_tuning.tune([method], curves.rounds).values()
        best = next(iter(finalists))
        assert best.rate > 0.04
        assert finalists[best] == min(finalists.values())
        assert finalists[best] == 96 // best.steps * (best.steps * STEP_S + method.other_s(best))
        assert not {seed for _, seed in app.trained} & {*real_race.SIMULATED_SEEDS}
        counts.append(len(app.trained))
    assert len(set(counts)) == 1


def test_the_simulated_race_shares_trainings_and_resumes(tmp_path, capsys):
    app = FakeApp()
    race = Race(app, Rules(), tmp_path)
    real_race.simulate(race, METHODS, [1])
    assert CONVERTED not in [recipe.line for recipe, _ in app.trained]
    assert race.simulated_s(METHODS[ORIGINAL], "equal", 1) == 24 * 3.0
    report = capsys.readouterr().out
    assert f"{ORIGINAL} over 1. serverless: 1.00\n" in report

    again = FakeApp()
    real_race.simulate(Race(again, Rules(), tmp_path), METHODS, [1])
    assert again.trained == []
    assert report.endswith(capsys.readouterr().out)
    assert race.simulated_s(replace(METHODS[ORIGINAL], rate=0.01), "equal", 1) == inf


def test_the_real_race_takes_only_the_originals_rounds_from_the_simulation(
    tmp_path, monkeypatch, capsys
):
    def deployed(app, recipe, rules, seed, slowdown, logs):
        round_s = {METHODS[ORIGINAL]: 70, METHODS[SERVER]: 12}.get(recipe, 6) * slowdown
        rounds = range(1, min(rules.most_rounds, 4 + seed) + 1)
        evaluations = [Evaluation(r, 0.15 * r, Times(r * round_s, 0.0, 0.0, 0.5)) for r in rounds]
        return RealRun(slowdown, 1.0, evaluations)

    monkeypatch.setattr(fashion_sites, "race", deployed)
    real_race.deploy(Race(FakeApp(), Rules(), tmp_path), METHODS, [1, 2, 3], None)
    report = capsys.readouterr().out
    assert f"{SERVER} over Gossip, tuned: 2.00\n" in report
    assert f"{ORIGINAL} over Gossip, tuned: {24 * 70 / 36:.2f}\n" in report


def test_a_job_of_another_process_is_put_off_and_not_repeated(tmp_path, monkeypatch):
    ours, theirs = Journal(tmp_path / "jobs.jsonl"), Journal(tmp_path / "jobs.jsonl")

    def compute():
        with pytest.raises(Busy):
            ours.once({"seed": 1}, pytest.fail)
        return ours.once({"seed": 2}, lambda: 20) + 1

    assert theirs.once({"seed": 1}, compute) == 21
    assert ours.once({"seed": 1}, pytest.fail) == 21

    calls = []

    def first():
        calls.append("first")
        if len(calls) < 4:
            raise Busy

    monkeypatch.setattr(journal, "RETRY_S", 0)
    work_through([first, lambda: calls.append("second")])
    assert calls == ["first", "second", "first", "first"]


def test_a_missed_target_counts_as_the_slowest():
    assert real_race.spread([30.0, inf, 10.0]) == "30 (10 to missed)"


def test_a_model_without_the_weights_at_the_padding_trains_as_the_whole_one():
    import torch

    task = run_path(EXAMPLE / "fashion" / "task.py")
    torch.manual_seed(0)
    whole = task["ResNet18"]().double().eval()
    small = cropped(deepcopy(whole))
    images, labels = 255 * torch.rand(4, 28, 28, dtype=torch.float64), torch.arange(4)
    for model in (whole, small):
        task["train"](model, [(images, labels)] * 2, 0.15)
    torch.testing.assert_close(small(images), whole(images))
    sizes = [sum(weight.numel() for weight in model.parameters()) for model in (small, whole)]
    assert round(1 - sizes[0] / sizes[1], 2) == 0.62


def test_a_compressing_server_gets_each_update_in_about_a_quarter_of_its_bytes():
    rng = np.random.default_rng(0)
    start, change = (
        {"w": rng.standard_normal(50_000, "f4")},
        rng.standard_normal(50_000, "f4") / 100,
    )
    sent = packed(start, "bf16", 1)
    (received,) = parameters_to_ndarrays(unpacked(sent))
    reply = packed({"w": received + change}, "update:int8", 1, {"w": received})
    (result,) = parameters_to_ndarrays(unpacked(reply, start))
    assert np.abs(result - start["w"] - change).max() < 0.01 * np.abs(change).max()
    assert len(sent.tensors[0]) < 101_000
    assert len(reply.tensors[0]) < 55_000


def test_the_steps_are_those_of_the_example():
    readme = (EXAMPLE / "README.md").read_text()
    assert f"num-server-rounds = {Rules().most_rounds}" in (EXAMPLE / "pyproject.toml").read_text()
    assert [f"{line}.start(" in readme for line in (CONVERTED, INT8)] == [True, True]
