"""The decisions of ``flwr-gossip compare``, on trials whose results are made up."""

import math
import re
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    FedAdam,
    FedAvg,
    FedMedian,
)

from flwr_gossip import Gossip, Teleportation, gossip_mod
from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import serverless
from flwr_gossip.strategies.bridge.strategy_info import Setting
from flwr_gossip.tools.compare.advice import KEEP, SWITCH
from flwr_gossip.tools.compare.answer import answer_of
from flwr_gossip.tools.compare.candidates import first_candidates
from flwr_gossip.tools.compare.in_app.candidates import Project
from flwr_gossip.tools.compare.output import ProgressLine, print_answer
from flwr_gossip.tools.compare.predictor import Predictor
from flwr_gossip.tools.compare.tournament import Tournament
from flwr_gossip.tools.compare.trials import Trials
from flwr_gossip.tools.compare.values import (
    CONVERTED,
    OWN,
    PLAIN,
    RESULT,
    Candidate,
    Mixing,
    Point,
    Setup,
    StrategyFacts,
    TrialResult,
    Work,
    fraction_for,
    sampling,
)
from flwr_gossip.tools.compare.wording import code_of, name_of
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.race import race_of
from support.report_pages import write_on_network

NODES = 8
FEDAVG = StrategyFacts(
    name="FedAvg",
    written="",
    is_old=False,
    num_rounds=10,
    num_active=NODES,
    minimums={"min_train_nodes": 2, "min_available_nodes": 2},
    can_sample=True,
    can_add_momentum=True,
    has_optimizer=False,
    kept={},
    kept_code=[],
)
WORK = Work(model_bytes=4000, num_numbers=1000, examples=[10], measured_s=[0.1], noise_ratio=5)
HOME = Network.home(server_bytes_per_s=125e6)
# With these two, transfers and trainings take about equally long, so overlap and codecs pay.
LARGE = msgspec.structs.replace(WORK, model_bytes=10**8, num_numbers=10**8 // 4)
SITES = Network(compute_s=5, upload_bytes_per_s=12.5e6, download_bytes_per_s=12.5e6)


class MadeUp:
    """A runner whose runs gain a tenth of accuracy in each round of ``round_s(trial)`` seconds."""

    width = 2
    strategy = FEDAVG

    def __init__(self, round_s, gain=0.1):
        self.round_s, self.gain, self.trials = round_s, gain, []

    def run(self, trial, folder):
        self.trials.append(trial)
        seconds = self.round_s(trial)
        if seconds is None:
            return "its process has died."
        result = TrialResult(error=seconds, cause="too few nodes" if seconds == "too few" else "")
        if not isinstance(seconds, str):
            curve = [
                Point(t, t * seconds, {"accuracy": t * self.gain_of(trial)}) for t in range(11)
            ]
            curve = [one for one in curve if one.seconds <= (trial.max_seconds or math.inf)]
            result = TrialResult(strategy=self.strategy, work=WORK, judge="a test", curve=curve)
            result = msgspec.structs.replace(
                result,
                through_server=1000 * (len(curve) - 1),
                local_updates=[trial.entrant.active or NODES] * (len(curve) - 1),
            )
            self.write_run(folder / "run", trial, curve)
        (folder / RESULT).write_bytes(msgspec.json.encode(result))
        return ""

    def gain_of(self, trial):
        return self.gain(trial) if callable(self.gain) else self.gain

    def write_run(self, folder, trial, curve):
        folder.mkdir()
        (folder / "config.json").touch()

    def close(self):
        pass


@pytest.fixture(scope="module", autouse=True)
def _shared_predictors():
    """Let tournaments share a predictor, whose play of rounds takes nearly all of their time."""
    made = {}

    def predictor(network, *others):
        if network is not HOME:
            return Predictor(network, *others)
        if repr(others) not in made:
            made[repr(others)] = Predictor(network, *others)
        return made[repr(others)]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flwr_gossip.tools.compare.tournament.Predictor", predictor)
        yield


def play(folder, runner, target=None, network=HOME):
    progress = ProgressLine(runner.width, None)
    setup = Setup(nodes=NODES, run_config=[], node_config=[], network={})
    trials = Trials(folder, "digest", runner, progress)
    return Tournament(trials, setup, network, target, None, None, progress.begin_stage).play()


def answer(*args, **kwargs):
    return answer_of(play(*args, **kwargs))


def sides(with_server, without):
    """Return the seconds of a round by side and draw; the fresh draws repeat the first two."""
    return lambda trial: (with_server if trial.entrant.has_server else without)[trial.seed % 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("without", "verdict"),
    [
        ((0.5, 0.6, 0.7), "drop-server"),
        ((1.5, 1.6, 1.7), "keep-server"),
        ((9.0, 9.0, 9.0), "keep-server"),  # never arrives
        ((0.9, 0.9, 0.9), "no-clear-difference"),  # within the clock's error
        ((0.5, 0.5, 1.1), "no-clear-difference"),  # one draw says the opposite
        ((0.5, 0.5, 9.0), "no-clear-difference"),
        ((0.5, 0.5, "no node is left"), "no-clear-difference"),
        ((0.5, 0.5, None), "incomplete"),
        ((None, 0.5, 0.5), "incomplete"),
    ],
)
def test_a_side_wins_only_clearly_and_in_every_draw(tmp_path, without, verdict):
    assert answer(tmp_path, MadeUp(sides((1.0, 1.0, 1.0), without))).verdict == verdict


class WithFolders(MadeUp):
    """Also writes run folders that a report can read."""

    def write_run(self, folder, trial, curve):
        name = "FedAvg" if trial.entrant.has_server else "Gossip"
        values = [point.metrics["accuracy"] for point in curve[1:]]
        write_on_network(folder, name, curve[1].seconds, values, seed=trial.seed)


HEADLINES = {
    "keep-server": "Faster with a server",
    "drop-server": "Faster without a server",
    "no-clear-difference": "No clear difference",
}


def by_chance(seed):
    """Return the seconds of a round, which differ by side, entrant and draw."""

    def round_s(trial):
        side = Random(f"{seed} {trial.entrant.has_server}").uniform(1, 2)
        return side * Random(f"{seed} {trial.entrant} {trial.seed}").uniform(1, 1.5)

    return round_s


@pytest.mark.slow
def test_a_report_of_the_same_runs_gives_the_same_answer(tmp_path):
    verdicts = set()
    for seed in range(12):
        (tmp_path / str(seed)).mkdir()
        standings = play(tmp_path / str(seed), WithFolders(by_chance(seed)))
        found = answer_of(standings)
        readings = [
            replace(reading, name=standings.name(entrant))
            for entrant, runs in standings.results.items()
            for reading in read_all([one.run_folder for one in runs])
        ]

        race = race_of(readings, repr(found.target.value))

        assert race.headline == HEADLINES[found.verdict]
        assert race.finalists[0].name == found.rows[0].name
        verdicts.add(found.verdict)
    assert verdicts == {"keep-server", "drop-server", "no-clear-difference"}


@pytest.mark.slow
@pytest.mark.parametrize("slower", [9.0, 10.0, 11.0])
def test_a_side_that_the_limit_has_cut_off_has_lost(slower, tmp_path):
    found = answer(tmp_path, MadeUp(sides((1, 1, 1), (slower,) * 3)))
    assert found.verdict == "keep-server"


@pytest.mark.slow
def test_the_traffic_of_a_row_is_that_of_its_rounds(tmp_path):
    found = answer(tmp_path, MadeUp(sides((1, 1, 1), (2, 2, 2))), "0.3")
    own = next(row for row in found.rows if row.settings == OWN)
    assert (own.rounds, own.through_server) == ([3, 3, 3], 3000)


@pytest.mark.slow
def test_the_server_is_as_fast_as_its_best_settings(tmp_path):
    def round_s(trial):
        return 1.0 if trial.entrant == OWN else 0.3 if trial.entrant.has_server else 0.5

    found = answer(tmp_path, MadeUp(round_s))

    assert found.verdict == "keep-server"
    assert found.winner.startswith("FedAvgM")


@pytest.mark.parametrize(
    ("without", "verdict", "has_server"),
    [(70, "keep-server", True), (32, "no-clear-difference", False)],
)
def test_a_deadline_counts_for_the_server_but_is_not_advised(
    tmp_path, without, verdict, has_server
):
    def round_s(trial):
        if not trial.entrant.has_server:
            return without
        if trial.entrant.deadline_s:
            return 30 if trial.entrant.server_momentum else 31
        return 100 if trial.entrant == OWN else 60

    found = answer(tmp_path, MadeUp(round_s))

    winner = next(row for row in found.rows if row.name == found.winner)
    assert found.verdict == verdict
    leader, *others = (row.settings for row in found.rows if row.seconds)
    assert msgspec.structs.replace(leader, deadline_s=None) in others
    assert (winner.has_server, winner.settings.deadline_s) == (has_server, None)
    assert winner.settings != OWN
    assert found.code
    assert "timeout=" not in "".join(found.code)


@pytest.mark.parametrize(
    ("facts", "verdict"),
    [
        ({}, "drop-server"),
        ({"can_add_momentum": False}, "keep-server"),
        ({"can_add_momentum": False, "converted": Mixing(momentum=0.6)}, "keep-server"),
    ],
)
def test_momentum_counts_only_if_the_server_can_have_it(tmp_path, facts, verdict):
    strategy = msgspec.structs.replace(FEDAVG, **facts)

    def has_momentum(entrant):
        return (entrant.mixing or strategy.converted).momentum and not entrant.has_server

    runner = MadeUp(lambda t: 1 if t.entrant.has_server else 0.3 if has_momentum(t.entrant) else 2)
    runner.strategy = strategy

    found = answer(tmp_path, runner)

    ran = [row for row in found.rows if row.seconds]
    left_out = [row for row in ran if has_momentum(row.settings) and facts]
    assert found.verdict == verdict
    assert [row for row in ran if not row.counts] == left_out
    assert any("do not count" in one for one in found.assumptions) == bool(left_out) == bool(facts)


def test_a_switch_states_its_code_its_gain_and_its_price(tmp_path):
    runner = MadeUp(lambda trial: 0.2 if (trial.entrant.mixing or PLAIN).average_every else 1.0)
    runner.strategy = msgspec.structs.replace(FEDAVG, num_rounds=30)

    found = answer(tmp_path, runner)

    assert (found.headline, found.code[0]) == (SWITCH, "from flwr_gossip.strategies import Gossip")
    assert 'strategy=strategy, average_every=3, momentum=0.6, codec="bf16"' in "".join(found.code)
    assert "needs 1.8 s, and your line 9 s. That is 5.0 times as fast." in found.reason
    assert "fewer rounds" not in found.reason
    assert found.cautions == [
        "It takes 72 local updates against 72, and about 9 kB of traffic against 9 kB. Your "
        "evaluations run only every 3 rounds, not in every round.",
        "It has no masks, so sites will see each other's models.",
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "winner", "caution"),
    [
        (lambda: serverless(FedAvg()), "bf16", "drops the masks of your line, so sites will see"),
        (lambda: serverless(FedAvg()), "wait_for", "drops the masks of your line, so sites will"),
        (lambda: serverless(FedAvg()), "server", "drops the masks of your line, so the server"),
        (lambda: serverless(FedAvg()), "int8", ""),
        (lambda: serverless(FedAvg(), secure=False), "bf16", ""),
        (lambda: serverless(FedAvg(), topology="ring"), "bf16", ""),
        (lambda: Gossip(strategy=FedAvg()), "bf16", ""),
        (FedAvg, "int8", ""),
    ],
)
def test_a_switch_says_if_it_drops_the_masks(tmp_path, make, winner, caution):
    def round_s(trial):
        mixing = trial.entrant.mixing or PLAIN
        wins = {
            "bf16": mixing.average_every,
            "wait_for": mixing.wait_for < 1,
            "int8": mixing.codec == "update:int8",
            "server": trial.entrant == OWN,
        }
        return 20.0 if wins[winner] else 40.0

    runner = MadeUp(round_s)
    runner.strategy = project_of(make()).facts

    found = answer(tmp_path, runner)

    assert found.headline == SWITCH
    assert len(found.cautions) == 1 + bool(caution)
    assert caution in found.cautions[-1]


def test_a_gain_by_fewer_rounds_is_called_that(tmp_path):
    runner = MadeUp(lambda _: 1.0, gain=lambda trial: 0.2 if trial.entrant == CONVERTED else 0.1)

    found = answer(tmp_path, runner)

    assert "The gain comes from fewer rounds (5 against 9)" in found.reason
    assert "40 local updates against 72" in found.cautions[0]
    assert found.code[-1] == "strategy = serverless(strategy)"


@pytest.mark.parametrize(
    ("times", "headline", "reason"),
    [
        ((0.5, 0.5, 0.5, 0.8, 0.8), SWITCH, "1.2 times as fast"),
        ((0.5, 0.5, 0.5, 0.5, 0.9), KEEP, "not clearly with two fresh ones"),
        ((0.5, 0.5, 0.5, "no memory", 0.5), KEEP, "not clearly with two fresh ones"),
        ((0.5, 0.5, 1.0), KEEP, "No other line has beaten it with every seed"),
        ((0.9, 0.9, 0.9), KEEP, "No other line has beaten it with every seed"),
    ],
)
def test_a_switch_needs_a_clear_lead_with_fresh_seeds_too(tmp_path, times, headline, reason):
    runner = MadeUp(lambda trial: times[trial.seed] if trial.entrant == CONVERTED else 1.0)

    found = answer(tmp_path, runner)

    assert found.headline == headline and reason in found.reason
    assert (found.winner == "FedAvg") == (not found.code) == (headline == KEEP)


def test_a_comparison_that_ends_during_the_fresh_seeds_advises_nothing(tmp_path):
    times = (0.5, 0.5, 0.5, 0.5, None)
    found = answer(tmp_path, MadeUp(lambda t: times[t.seed] if t.entrant == CONVERTED else 1.0))

    assert (found.verdict, found.headline, found.winner, found.code) == ("incomplete", KEEP, "", [])


@pytest.mark.parametrize(
    ("converted_s", "winner"),
    [(0.5, "serverless(FedAvg)"), (1.1, "serverless(FedAvg)"), (1.5, "FedAvg")],
)
def test_the_baseline_of_a_converted_project_is_its_line(tmp_path, converted_s, winner):
    runner = MadeUp(lambda trial: {OWN: 1.0, CONVERTED: converted_s}.get(trial.entrant, 1.9))
    runner.strategy = msgspec.structs.replace(FEDAVG, written="serverless")

    found = answer(tmp_path, runner)

    assert found.winner == winner
    assert (found.headline == SWITCH) == bool(found.code) == (winner == "FedAvg")
    assert ("remove the `serverless(...)`" in found.where) == (winner == "FedAvg")


@pytest.mark.parametrize("seed", [1, 4])
def test_a_baseline_that_crashes_is_not_taken_for_a_slow_one(tmp_path, seed):
    def round_s(trial):
        return 0.5 if trial.entrant != CONVERTED else "no memory" if trial.seed == seed else 0.9

    runner = MadeUp(round_s)
    runner.strategy = msgspec.structs.replace(FEDAVG, written="serverless")

    found = answer(tmp_path, runner)

    assert found.headline == KEEP and "no memory" in found.warnings[0]


def test_the_runner_up_is_advised_if_the_fastest_stumbles(tmp_path):
    def round_s(trial):
        if trial.entrant.mixing == Mixing(codec="update:int8", keeps_evaluations=True):
            return 1.1 if trial.seed == 2 else 0.4
        return 0.5 if trial.entrant == CONVERTED else 1.0

    assert answer(tmp_path, MadeUp(round_s)).winner == "serverless(FedAvg)"


def test_a_line_that_fails_is_kept_with_its_error(tmp_path):
    runner = MadeUp(lambda trial: "it is a search" if trial.entrant == CONVERTED else 1.0)
    runner.strategy = msgspec.structs.replace(FEDAVG, written="Teleportation")

    found = answer(tmp_path, runner)

    assert (found.headline, found.winner) == (KEEP, "Teleportation (yours)")
    assert "failed" in found.reason and "it is a search" in found.warnings[0]


@pytest.mark.slow
def test_the_advice_to_keep_names_the_link_that_would_change_it(tmp_path, monkeypatch):
    monkeypatch.setitem(globals(), "WORK", msgspec.structs.replace(WORK, model_bytes=10**6))
    network = replace(SITES, compute_s=1.0, server_bytes_per_s=125e6)

    found = answer(tmp_path, MadeUp(lambda _: 1.2), network=network)

    # Eight models of 8 Mbit pass the server's link each way, and have to add 15 % of 1.2 s.
    assert found.headline == KEEP
    assert 150 < int(re.search(r"below about (\d+) Mbit/s", found.turning)[1]) < 600


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_the_answer_has_at_most_fifteen_lines(tmp_path, capsys, seed):
    runner = MadeUp(lambda t: 1.9 if t.entrant in (OWN, CONVERTED) else by_chance(seed)(t) / 2)
    minimums = {f"min_{kind}_nodes": NODES for kind in ("train", "evaluate", "available")}
    runner.strategy = msgspec.structs.replace(
        FEDAVG,
        written="Teleportation",
        is_stand_in=True,
        minimums=minimums,
        stand_in_code=["fraction_evaluate=0.5", "weighted_by_key='images'"],
    )

    print_answer(answer(tmp_path, runner))

    *_, last_block = capsys.readouterr().out.split("\n\n")
    assert last_block.startswith(SWITCH) and len(last_block.splitlines()) <= 15


def test_the_steps_run_however_far_the_server_is_ahead(tmp_path):
    runner = MadeUp(sides([0.001] * 3, [1.0] * 3))

    found = answer(tmp_path, runner)

    assert any(row.status == "skipped" for row in found.rows)
    assert {name_of(trial.entrant, FEDAVG, NODES) for trial in runner.trials} > {
        "serverless (8 active, int8, all evaluations)",
        "Gossip (average_every, momentum, bf16)",
    }


@pytest.mark.slow
def test_a_lucky_draw_of_a_dropped_entrant_does_not_turn_the_answer(tmp_path):
    found = answer(tmp_path, MadeUp(sides((0.6, 2.0, 2.0), (0.5, 1.0, 1.0))))

    assert found.verdict == "drop-server"
    assert found.turning_mbits is None  # no link is fast enough for the server


@pytest.mark.slow
@pytest.mark.parametrize(("without", "is_warned"), [(1.4, True), (0.5, False)])
def test_a_server_that_wins_by_free_messages_gets_a_warning(tmp_path, without, is_warned):
    found = answer(tmp_path, MadeUp(sides([1.0] * 3, [without] * 3)))

    assert any("--message-seconds" in text for text in found.warnings) == is_warned


@pytest.mark.slow
def test_a_minimum_that_is_never_reached_is_lowered_for_all_with_a_warning(tmp_path):
    runner = MadeUp(lambda trial: 1.0 if trial.setup.least else "too few")

    found = answer(tmp_path, runner, network=Network.mobile(server_bytes_per_s=125e6))

    assert [trial.setup.least for trial in runner.trials[3:]] == [4] * (len(runner.trials) - 3)
    assert any("wait for at most 4" in one for one in found.warnings)


def test_losers_run_on_one_draw_and_the_leader_of_each_side_on_all(tmp_path):
    runner = MadeUp(lambda trial: 0.5 if trial.entrant == CONVERTED else 1.0)

    found = answer(tmp_path, runner)

    finished = [row.name for row in found.rows if row.status == "finished"]
    assert finished == ["serverless(FedAvg)", "FedAvg"]
    assert len(runner.trials) == sum(row.status != "skipped" for row in found.rows) + 8
    assert found.target.value == pytest.approx(0.95, abs=0.051)


def test_a_second_call_runs_only_the_trials_that_have_failed(tmp_path):
    def round_s(trial):
        return "no memory" if trial.entrant == CONVERTED else 1.0

    first, runner = answer(tmp_path, MadeUp(round_s)), MadeUp(round_s)

    assert answer(tmp_path, runner) == first
    assert [trial.entrant for trial in runner.trials] == [CONVERTED]


def test_an_app_that_needs_its_server_keeps_it_and_is_told_why(tmp_path, capsys):
    reason = "It reads [bold]single\x1b[2J models."
    found = answer(tmp_path, MadeUp(lambda trial: 1.0 if trial.entrant.has_server else reason))
    print_answer(found)

    text = " ".join(capsys.readouterr().out.split())
    assert found.verdict == "keep-server"
    assert "No run without a server" in text
    assert text.count("[bold]single") == 1
    assert "\x1b" not in text


@pytest.mark.parametrize(
    ("gain", "target", "text"),
    [
        (0.05, "90%", "only gets to 50.0 %"),
        (0.1, "0%", "untrained model reaches"),
        (0.0, None, "does not improve .* Let its evaluation return"),
        (-0.1, None, "falls during the training"),
        (0.1, "loss=0.3", "have accuracy"),
    ],
)
def test_a_target_that_cannot_decide_is_refused_after_one_trial(tmp_path, gain, target, text):
    runner = MadeUp(lambda _: 1.0, gain)

    with pytest.raises(RunError, match=text):
        answer(tmp_path, runner, target)

    assert len(runner.trials) == 1


def test_initial_models_that_differ_too_much_are_named_as_the_cause(tmp_path):
    class Spread(MadeUp):
        def run(self, trial, folder):
            super().run(trial, folder)
            result = msgspec.json.decode((folder / RESULT).read_bytes())
            for point in result["curve"]:
                point["metrics"]["accuracy"] += 0.2 * trial.seed
            (folder / RESULT).write_bytes(msgspec.json.encode(result))

    with pytest.raises(RunError, match=r"initial models .* more rounds"):
        answer(tmp_path, Spread(lambda _: 1.0, gain=0.01))


def entrants(network=HOME, work=WORK, **facts):
    strategy = msgspec.structs.replace(FEDAVG, **facts)
    return first_candidates(Predictor(network, NODES, strategy, work, rounds=10))


@pytest.mark.slow
def test_the_clock_chooses_a_codec_only_for_a_large_model():
    large = msgspec.structs.replace(WORK, model_bytes=8 * 10**6, num_numbers=2 * 10**6)

    def codecs(work):
        mixings = (one.mixing for one in entrants(work=work) if one.mixing)
        return {one.codec for one in mixings if one.evaluates_at_end}

    assert codecs(WORK) == {"none"}
    assert codecs(large) > {"none"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("codec", "nodes", "active"), [("none", 8, 8), ("update:int4", 8, 8), ("update:int8", 12, 6)]
)
def test_the_predicted_round_of_serverless_is_that_of_a_masked_run(codec, nodes, active):
    size = 50_000
    work = msgspec.structs.replace(WORK, model_bytes=4 * size, num_numbers=size)
    network = Network(upload_bytes_per_s=1e5, download_bytes_per_s=1e5, latency_s=0.05)
    facts = msgspec.structs.replace(FEDAVG, num_active=active)
    app = ClientApp(mods=[gossip_mod])
    rng = np.random.default_rng(0)

    @app.train()
    def train(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([weights + rng.normal(0, 0.01, size).astype(np.float32)])
        content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 10})})
        return Message(content, reply_to=message)

    def simulated_s(rounds):
        strategy = FedAvg(fraction_train=active / nodes, fraction_evaluate=0.0)
        initial = ArrayRecord([rng.normal(size=size).astype(np.float32)])
        with InProcessGrid(app, nodes, network=network) as grid:
            wrapped = serverless(strategy, codec=codec, seed=0, folder="")
            return wrapped.start(grid, initial, rounds).simulated_seconds

    predicted_s = Predictor(network, nodes, facts, work, 10).round_s(
        Candidate(mixing=Mixing(codec=codec))
    )

    assert predicted_s == pytest.approx((simulated_s(8) - simulated_s(2)) / 6, rel=0.02)


def test_noisy_updates_make_the_theory_ask_for_more_neighbours():
    def penalty(noise_ratio):
        work = msgspec.structs.replace(WORK, noise_ratio=noise_ratio)
        forecast = Predictor(HOME, NODES, FEDAVG, work, rounds=10)
        assert forecast.rounds(OWN) == pytest.approx(10)
        return forecast.rounds(Candidate(active=4)) / 10

    assert penalty(1) == pytest.approx(1)
    assert 1 < penalty(5) < penalty(15)


@pytest.mark.slow
def test_both_sides_get_momentum_and_lower_minimums():
    found = entrants(Network.mobile(), minimums={"min_available_nodes": NODES})

    assert any(one.server_momentum for one in found)
    assert any(one.mixing and one.mixing.momentum for one in found)
    assert all(one.least for one in found if one not in (OWN, CONVERTED))
    assert len({name_of(one, FEDAVG, NODES) for one in found}) == len(found) == 10


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "period"), [(25, '"auto"'), (12, "3")])
def test_gossip_is_printed_with_the_period_of_its_trial(rounds, period):
    facts = {"num_active": 4, "num_rounds": 30}
    strategy = msgspec.structs.replace(FEDAVG, **facts)
    (step,) = (one for one in entrants(**facts) if one.mixing and one.mixing.average_every)

    code = " ".join("".join(code_of(step, strategy, NODES, rounds)).split())

    assert "strategy = Gossip(" in code
    assert f'average_every={period}, momentum=0.6, codec="bf16", evaluate_every=3)' in code


def project_of(strategy):
    return Project(SimpleNamespace(strategy=strategy, is_old=False, num_rounds=20), NODES)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        FedAvg,
        lambda: FedAdam(fraction_train=0.5),
        lambda: serverless(FedAvg(), robust=1),
        lambda: serverless(FedAvg(), secure=True, roles={"0": "weights"}),
        lambda: DifferentialPrivacyClientSideFixedClipping(FedAvg(), 1.0, 1.0, NODES),
    ],
    ids=["plain", "optimizer", "robust", "secure", "noise"],
)
def test_the_candidates_are_those_that_the_strategies_accept(make):
    def is_accepted(entrant):
        try:
            project_of(make()).strategy_for(entrant, 20)._new_run(Setting())._whole_plan(NODES, 20)
        except PlanError:
            return False
        return True

    found = first_candidates(Predictor(SITES, NODES, project_of(make()).facts, LARGE, 13))

    assert all(is_accepted(one) for one in found if one.mixing)
    for step in (
        Mixing(codec="update:int8", keeps_evaluations=True),
        Mixing(codec="update:int4", keeps_evaluations=True),
        Mixing(topology="base-graph:1", average_every=2, momentum=0.6, codec="bf16"),
    ):
        assert (Candidate(mixing=step) in found) == is_accepted(Candidate(mixing=step))


@pytest.mark.slow
def test_momentum_is_tried_without_overlap_if_the_two_diverge_together():
    def sparse_favourite(**facts):
        strategy = msgspec.structs.replace(FEDAVG, num_active=16, **facts)
        found = first_candidates(Predictor(SITES, 16, strategy, LARGE, 13))
        return next(one.mixing for one in found if one.mixing and one.mixing.topology != "complete")

    with_momentum, without = sparse_favourite(), sparse_favourite(can_add_momentum=False)

    assert without.overlap
    assert not Overlap(with_momentum.momentum).works_with(from_spec(with_momentum.topology, 16))
    assert not with_momentum.overlap


def test_a_strategy_that_needs_a_server_gets_one_trial_without_it():
    found = first_candidates(Predictor(HOME, NODES, project_of(FedMedian()).facts, WORK, 10))

    assert [one for one in found if not one.has_server] == [CONVERTED]


@pytest.mark.parametrize(
    ("make", "mixing"),
    [
        (FedAvg, PLAIN),
        (lambda: serverless(FedAdam()), PLAIN),
        (lambda: serverless(FedAvg(), evaluate_every=5), Mixing()),
        (lambda: Gossip(strategy=FedAvg(), average_every=2, momentum=0.6), Mixing(momentum=0.6)),
        (Teleportation.for_devices, Mixing(momentum=0.8)),
    ],
)
def test_the_momentum_and_the_evaluations_of_a_projects_own_line_are_known(make, mixing):
    assert project_of(make()).facts.converted == mixing


@pytest.mark.slow
def test_for_devices_is_tried_on_uneven_lines():
    (entrant,) = (one for one in entrants() if one.mixing and one.mixing.for_devices)

    assert name_of(entrant, FEDAVG, NODES) == "Teleportation.for_devices (4 active)"
    assert not any(one.mixing and one.mixing.for_devices for one in entrants(Network.lan()))


@pytest.mark.slow
@pytest.mark.parametrize("facts", [{"has_optimizer": True}, {"kept": {"secure": True}}])
def test_no_candidate_gives_up_what_needs_an_exact_mean(facts):
    mixings = [one.mixing for one in entrants(**facts) if one.mixing]

    assert mixings
    assert all(one.topology == "complete" and not one.momentum for one in mixings)


@pytest.mark.slow
@pytest.mark.parametrize("is_adaptive", [False, True])
def test_a_secure_sum_gets_a_codec_only_with_a_linear_optimizer(is_adaptive):
    found = entrants(has_optimizer=True, is_adaptive=is_adaptive, kept={"secure": True})

    assert any(one.mixing and one.mixing.codec != "none" for one in found) != is_adaptive


@pytest.mark.slow
def test_a_strategy_that_chooses_its_nodes_is_not_sampled():
    assert all(one.active is None for one in entrants(can_sample=False))


def test_the_pasted_fraction_gives_exactly_the_active_nodes():
    for nodes in (3, 7, 50, 333, 500):
        for active in range(1, nodes + 1):
            assert int(nodes * fraction_for(active, nodes)) == active


def test_a_minimum_that_decided_the_sample_is_replaced_by_a_fraction():
    strategy = msgspec.structs.replace(FEDAVG, num_active=6, minimums={"min_train_nodes": 6})

    changed = sampling(strategy, Candidate(least=3), NODES)

    assert changed == {"fraction_train": 0.8, "min_train_nodes": 3}


def test_the_code_keeps_the_options_that_protect_the_project():
    strategy = msgspec.structs.replace(FEDAVG, kept={"secure": True}, kept_code=["secure=True"])
    entrant = next(one for one in entrants(kept={"secure": True}) if one.mixing)

    assert "evaluate_every=5, secure=True" in "".join(code_of(entrant, strategy, NODES, 5))


@pytest.mark.parametrize("kept", [{"secure": True}, {"robust": 1}, {"max_epsilon": 2.0}])
def test_a_protection_is_never_given_up(tmp_path, kept):
    runner = MadeUp(sides([1.0] * 3, [1.8] * 3))
    runner.strategy = msgspec.structs.replace(FEDAVG, written="serverless", kept=kept)

    found = answer(tmp_path, runner)

    assert (found.verdict, found.headline, found.code) == ("keep-server", KEEP, [])
    assert f"it would drop your option {next(iter(kept))}" in found.reason


def test_a_serverless_entrant_gets_no_seed_that_its_printed_line_lacks():
    start = SimpleNamespace(strategy=FedAvg(fraction_train=0.5), is_old=False, num_rounds=5)
    strategy = Project(start, NODES).strategy_for(Candidate(mixing=Mixing()), 5)

    assert strategy._choices == ["evaluate_every"]
