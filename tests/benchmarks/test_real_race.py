"""Test the bookkeeping of ``benchmarks/real_race.py``, with an app that does not train."""

from collections import Counter
from copy import deepcopy
from math import inf
from runpy import run_path
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.common import parameters_to_ndarrays

import real_race
from common import fashion_sites, journal, round_meter
from common.fashion_app import CONVERTED, EXAMPLE, STEPS, cropped, filled, to_bf16
from common.fashion_scripts import packed, unpacked
from common.journal import Busy, Journal, work_through
from common.round_meter import RoundMeter, RoundTimes
from flwr_gossip.server_free.runs.rows import SegmentRow, ServerEvaluationRow
from real_race import FEDAVGM, GOSSIP, METHODS, ORIGINAL, STEP_S, TUNING_SEED, Race, Rules

pytestmark = pytest.mark.slow


class FakeApp:
    """Needs fewer rounds with more steps, and misses the target at a low rate.

    With a server of 100 Mbit/s, ``seconds`` gives the time until a round.
    """

    def __init__(self, seconds=float):
        self.seconds = seconds
        self.trained = []
        self.timed = []

    def curve(self, recipe, sites, config, target):
        self.trained.append((recipe, config["seed"]))
        last = 48 // recipe.steps
        final = target if recipe.rate > 0.1 else 0.4
        return [(round, final if round == last else 0.5) for round in range(1, last + 1)]

    def simulate(self, recipe, sites, config, network):
        self.timed.append((recipe, config["num-server-rounds"]))
        self.network = network
        rounds = range(config["num-server-rounds"] + 1)
        factor = 12.5e6 / network.server_bytes_per_s
        return SimpleNamespace(
            server_evaluations=[
                ServerEvaluationRow(round, 0.0, {}, factor * self.seconds(round))
                for round in rounds
            ],
            segments=[SegmentRow(r, r, 0.0, sites, bytes_through_server=r * 1000) for r in rounds],
        )


@pytest.fixture(autouse=True)
def cpu_costs(monkeypatch):
    """Stands in for the deployments that measure the CPU time of a round."""
    measure = Mock(return_value=RoundTimes(1.0, 0.0, 0.0, 0.5))
    monkeypatch.setattr(fashion_sites, "cpu_costs", measure)
    return measure


@pytest.mark.parametrize(("method", "steps", "trainers"), [(ORIGINAL, 4, 12), (FEDAVGM, 16, 3)])
def test_sites_and_servers_are_charged_their_cpu_time(tmp_path, cpu_costs, method, steps, trainers):
    cpu_costs.return_value = RoundTimes(1.0, sites_cpu_s=6.0, server_cpu_s=0.5, busy=0.5)
    app = FakeApp()
    arrival = Race(app, Rules(), tmp_path).result(method, 1, "unequal")
    assert arrival.seconds == arrival.rounds * 1.5
    assert app.network.compute_s == steps * STEP_S + 6.0 / trainers


def test_the_meter_leaves_out_the_start_and_the_last_reading(tmp_path, monkeypatch):
    log = tmp_path / "log"
    meter = RoundMeter(tmp_path, log)
    for round, at, cpu_s in [(0, 0, 0), (3, 50, 100), (6, 56, 130), (9, 62, 0)]:
        clocks = Counter({("sites", 1): cpu_s, ("server", 2): cpu_s / 10})
        monkeypatch.setattr(round_meter, "_cpu_seconds", Mock(return_value=clocks))
        monkeypatch.setattr(round_meter, "_machine_ticks", Mock(return_value=(at, 4 * at)))
        log.write_text(f"{log.read_text() if round else ''}{round} {at}\n")
        meter.poll()
    assert meter.times() == RoundTimes(2.0, 10.0, 1.0, 0.75)


@pytest.mark.parametrize(
    ("seconds", "timed"), [(lambda round: 40 + 7 * round, [4]), (lambda round: round**2, [4, 12])]
)
def test_only_a_steady_clock_is_extrapolated(tmp_path, seconds, timed):
    app = FakeApp(seconds)
    arrival = Race(app, Rules(), tmp_path).result(METHODS[1], 1, "unequal")
    assert (arrival.rounds, arrival.seconds, arrival.sent) == (12, seconds(12), 12_000)
    assert [rounds for _, rounds in app.timed] == timed


def test_the_race_tunes_shares_curves_and_resumes(tmp_path, capsys):
    app = FakeApp()
    race = Race(app, Rules(), tmp_path)
    race.run(dict.fromkeys(METHODS, (1,)))
    seeds = [seed for _, seed in app.trained]
    assert seeds == [TUNING_SEED] * 12 + [1] * 8
    assert CONVERTED not in [recipe.line for recipe, _ in app.trained]
    assert CONVERTED in [recipe.line for recipe, _ in app.timed]
    assert race.best(FEDAVGM).steps == 16
    assert race.arrival(GOSSIP.recipes[2], TUNING_SEED).seconds == inf
    servers = [race.result(method, 1, "equal") for method in METHODS[-4:-1]]
    assert [(one.seconds, one.sent) for one in servers] == [(3, 3000), (1.5, 1500), (3 * 0.1, 3000)]

    again = FakeApp()
    real_race.report(Race(again, Rules(), tmp_path), dict.fromkeys(METHODS, (1,)))
    assert again.trained == again.timed == []
    assert "over Gossip without bf16: 0.50\n" in capsys.readouterr().out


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


def test_weights_that_meet_only_padding_get_the_changes_of_the_others():
    change = np.zeros((2, 2, 3, 3))
    change[:, :, 1, 1] = [[0, 1], [2, 3]]
    assert np.bincount(filled(change).astype(int).ravel()).tolist() == [9, 9, 9, 9]
    assert not filled(np.zeros(4)).any()  # a constant array must stay one, as it does not travel


def test_a_model_without_those_weights_trains_as_the_whole_one():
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


def test_the_server_rounds_to_bf16_without_bias():
    rounded = to_bf16(np.full(10_000, 1 + 2**-9, np.float32), np.random.default_rng(0))
    assert set(rounded.tolist()) == {1, 1 + 2**-7}
    assert rounded.mean() == pytest.approx(1 + 2**-9, abs=2**-12)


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
    lines = [recipe.line for name, recipe in STEPS.items() if name[0].isdigit()]
    assert [f"{line}.start(" in readme for line in lines] == [True, True]
