"""The decisions of ``flwr-gossip compare``, on trials whose results are made up."""

import math
import shutil
import threading
import time
from concurrent import futures
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest
from flwr.serverapp.strategy import (
    DifferentialPrivacyClientSideFixedClipping,
    FedAdam,
    FedAvg,
    FedProx,
)
from msgspec.structs import replace
from typer.testing import CliRunner

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.strategies import serverless
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.compare import steps
from flwr_gossip.tools.compare.advice import KEEP, SWITCH, UNDECIDED
from flwr_gossip.tools.compare.answer import answer_of
from flwr_gossip.tools.compare.candidates import (
    candidates_for,
    code_of,
    fraction_for,
    name_of,
    sampling,
)
from flwr_gossip.tools.compare.in_app.candidates import Project, has_masks
from flwr_gossip.tools.compare.output import print_answer
from flwr_gossip.tools.compare.race import Race
from flwr_gossip.tools.compare.trials import Trials
from flwr_gossip.tools.compare.values import (
    CONVERTED,
    OWN,
    RESULT,
    Candidate,
    Point,
    Setup,
    Trial,
    TrialResult,
)

NODES = 8
SETUP = Setup(nodes=NODES, run_config=[], node_config=[], network={})
EXAMPLES = [10, 15]
SITES = Network.sites()
MOBILE = Network.mobile()

FEDAVGM = Candidate(active=4, server_momentum=0.5)
SERVERLESS = Candidate(wrapper="serverless")
INT8 = Candidate(wrapper="serverless", codec="update:int8")
GOSSIP = Candidate(wrapper="Gossip")
TELEPORTATION = Candidate(wrapper="Teleportation", active=4)
FOR_DEVICES = Candidate(wrapper="Teleportation.for_devices", active=4)

LOST = TrialResult(error="its process has died.", cause="lost")
CRASH = TrialResult(error="no memory")


def project_of(strategy, rounds=10):
    return Project(SimpleNamespace(strategy=strategy, is_old=False, num_rounds=rounds), NODES)


class MadeUp:
    """A runner whose runs gain a tenth of accuracy in each round, so they arrive in round 9.

    ``round_s`` has the seconds of a round by candidate, 1 by default. In place of a number there
    may be a result, a function of the trial, or a tuple with one of these for each seed.
    """

    width = 1

    def __init__(self, round_s=None, make=FedAvg, rounds=10):
        self.round_s, self.make, self.rounds = round_s or {}, make, rounds
        self.trials, self.closed = [], threading.Event()

    def accuracy(self, trial, round):
        return min(0.9, round / 10)

    def loss(self, trial):
        return 1.0 + trial.seed

    def run(self, trial, folder):
        self.trials.append(trial)
        result = self.round_s.get(trial.entrant, 1.0)
        if isinstance(result, tuple):
            result = result[trial.seed]
        if callable(result):
            result = result(trial)
        if result == LOST:
            return result.error
        if not isinstance(result, TrialResult):
            result = self.trained(trial, result)
            (folder / "run").mkdir()
            (folder / "run" / "config.json").touch()
        (folder / RESULT).write_bytes(msgspec.json.encode(result))
        return ""

    def trained(self, trial, seconds):
        project = project_of(self.make(), self.rounds)
        curve = [
            Point(t, t * seconds, {"accuracy": self.accuracy(trial, t), "loss": self.loss(trial)})
            for t in range((trial.num_rounds or self.rounds) + 1)
            if t * seconds <= (trial.max_seconds or math.inf)
        ]
        active = NODES if trial.entrant == GOSSIP else project.facts.num_active
        return TrialResult(
            strategy=project.facts,
            examples=EXAMPLES,
            judge="a test",
            curve=curve,
            through_server=1000 * (len(curve) - 1),
            local_updates=[trial.entrant.active or active] * (len(curve) - 1),
            has_masks=has_masks(project.strategy_for(trial), NODES, self.rounds),
        )

    def hang(self, trial):
        assert self.closed.wait(60)
        return LOST

    def close(self):
        self.closed.set()


def answer(folder, runner, target=None, network=SITES, budget_s=math.inf, max_seconds=None):
    trials = Trials(folder, "digest", runner, time.monotonic() + budget_s)
    return answer_of(Race(trials, SETUP, network, target, max_seconds).play(), trials.stopped_by)


def printed(found, capsys):
    capsys.readouterr()
    print_answer(found)
    return capsys.readouterr().out


def converted(**options):
    return lambda: serverless(FedAvg(), **options)


def listed(strategy, network=SITES, examples=EXAMPLES):
    return candidates_for(project_of(strategy).facts, examples, network, NODES)


# The list.


def test_the_list_is_fixed():
    names = [name_of(one, project_of(FedAvg()).facts) for one in listed(FedAvg(), MOBILE)]

    assert names == [
        "FedAvg",
        "FedAvgM (4 active)",
        "serverless(FedAvg)",
        "serverless(FedAvg) with int8 updates",
        "Gossip",
        "Teleportation (4 active)",
        "Teleportation.for_devices (4 active)",
    ]


@pytest.mark.parametrize(
    ("network", "examples", "is_listed"),
    [(Network.home(), [10, 30], True), (MOBILE, [10, 10, 50], False), (SITES, [10, 10], False)],
)
def test_for_devices_needs_devices_of_about_equal_size(network, examples, is_listed):
    assert (FOR_DEVICES in listed(FedAvg(), network, examples)) == is_listed


@pytest.mark.parametrize(
    ("make", "left_out"),
    [
        (converted(), {SERVERLESS}),
        (converted(codec="update:int8", folder="mine"), {INT8}),
        (converted(topology="ring"), set()),
        (converted(evaluate_every=5), set()),
        (converted(secure=True), {SERVERLESS, FEDAVGM, GOSSIP}),
        (FedProx, {FEDAVGM}),
        (FedAdam, {FEDAVGM}),
        (
            lambda: DifferentialPrivacyClientSideFixedClipping(FedAvg(), 1.0, 1.0, NODES),
            {FEDAVGM, TELEPORTATION},
        ),
    ],
)
def test_no_line_is_listed_twice_or_against_the_projects_strategy(make, left_out):
    assert {*listed(FedAvg())} - {*listed(make())} == left_out


def test_a_project_that_samples_keeps_its_number():
    assert {one.active for one in listed(FedAvg(fraction_train=0.75), MOBILE)} == {None, 6}


def test_a_refused_line_has_a_note_and_no_row(tmp_path, capsys):
    refusal = TrialResult(error="It reads [bold]single\x1b[2J models.", cause="refused")
    lines = dict.fromkeys([SERVERLESS, INT8, GOSSIP, TELEPORTATION], refusal)

    found = answer(tmp_path, MadeUp(lines))

    text = " ".join(printed(found, capsys).split())
    assert [row.settings for row in found.rows] == [OWN, FEDAVGM]
    assert (found.verdict, found.headline) == ("keep-server", KEEP)
    assert "No run without a server" in text
    assert text.count("[bold]single") == 1
    assert "\x1b" not in text


# The trials.


def test_each_line_runs_once_if_none_is_clearly_ahead(tmp_path):
    runner = MadeUp({GOSSIP: 0.9})

    answer(tmp_path, runner)

    assert [trial.entrant for trial in runner.trials] == listed(FedAvg())


def test_challengers_get_fresh_seeds_fastest_first_until_one_wins(tmp_path):
    runner = MadeUp({GOSSIP: (0.5, 0.5, 1.1), TELEPORTATION: 0.6, FEDAVGM: 0.7})

    found = answer(tmp_path, runner)

    fresh = [trial.entrant for trial in runner.trials if trial.seed]
    assert fresh == [OWN, OWN, GOSSIP, GOSSIP, TELEPORTATION, TELEPORTATION]
    assert (found.headline, found.winner) == (SWITCH, "Teleportation (4 active)")
    assert "Gossip is ahead, but not clearly with both fresh seeds" in found.reason


def test_a_row_appears_while_later_lines_are_still_running(tmp_path, capsys):
    def wait_for_the_row(trial):
        text, deadline = "", time.monotonic() + 30
        while "FedAvgM (4 active), seed 0: 9 s" not in text:
            assert time.monotonic() < deadline
            time.sleep(0.01)
            text += capsys.readouterr().err
        return 1.0

    assert answer(tmp_path, MadeUp({GOSSIP: wait_for_the_row})).headline == KEEP


def test_no_line_gets_more_than_twice_the_apps_local_updates(tmp_path):
    runner = MadeUp(make=lambda: FedAvg(fraction_train=0.25))

    found = answer(tmp_path, runner)

    rounds = {trial.entrant: trial.num_rounds for trial in runner.trials}
    assert (rounds[OWN], rounds[SERVERLESS], rounds[GOSSIP]) == (None, 20, 5)
    assert found.rows[-1].times == ["> 5 rounds"]


def test_a_slow_line_is_ended_soon_after_the_projects_time(tmp_path):
    assert answer(tmp_path, MadeUp({GOSSIP: 5.0})).rows[-1].times == ["> 14 s"]


def test_a_minimum_that_is_never_reached_is_lowered_for_all_with_a_warning(tmp_path):
    too_few = TrialResult(error="too few", cause="too few nodes")
    runner = MadeUp({OWN: lambda trial: 1.0 if trial.setup.least else too_few})

    found = answer(tmp_path, runner, network=MOBILE)

    assert {trial.setup.least for trial in runner.trials[1:]} == {4}
    assert any("wait for at most 4" in one for one in found.warnings)


def test_a_second_call_runs_only_the_trials_that_have_failed(tmp_path):
    lines = {INT8: CRASH, GOSSIP: TrialResult(error="no", cause="refused"), FEDAVGM: 0.5}
    first, runner = answer(tmp_path, MadeUp(lines)), MadeUp(lines)

    assert answer(tmp_path, runner) == first
    assert [trial.entrant for trial in runner.trials] == [INT8]


@pytest.mark.parametrize(
    ("gain", "target", "text"),
    [
        (0.05, "90%", "only gets to 50.0 %"),
        (0.1, "0%", "untrained model reaches"),
        (0.0, None, "does not improve .* Let its evaluation return"),
        (-0.1, None, "falls during the training"),
        (0.1, "f1=0.3", "have accuracy"),
    ],
)
def test_a_target_that_cannot_decide_is_refused_after_one_trial(tmp_path, gain, target, text):
    runner = MadeUp()
    runner.accuracy = lambda trial, round: gain * round

    with pytest.raises(RunError, match=text):
        answer(tmp_path, runner, target)

    assert len(runner.trials) == 1


# Comparisons that end early.


def test_a_run_that_the_budget_ends_sets_no_target_and_is_not_stored(tmp_path, capsys):
    runner = MadeUp()
    runner.round_s = {OWN: runner.hang}

    found = answer(tmp_path, runner, "90%", budget_s=0.01)

    assert (found.headline, found.target) == (UNDECIDED, None)
    assert "The budget has run out" in found.reason
    assert "--budget-seconds must cover a whole one" in found.reason
    assert "not run" in printed(found, capsys)
    assert answer(tmp_path, MadeUp(), "90%").headline == KEEP


@pytest.mark.parametrize("seed", [0, 2])
def test_ctrl_c_shows_the_finished_rows_and_the_next_call_goes_on(
    tmp_path, capsys, monkeypatch, seed
):
    def interrupted_wait(running, *arguments):
        if hangs.is_set() and not any(future.done() for future in running):
            raise KeyboardInterrupt
        return futures.wait(running, 0.01, futures.FIRST_COMPLETED)

    def gossip_s(trial):
        if trial.seed != seed:
            return 0.5
        hangs.set()
        return first.hang(trial)

    hangs, first = threading.Event(), MadeUp({GOSSIP: gossip_s})
    with monkeypatch.context() as patch:
        patch.setattr("flwr_gossip.tools.compare.trials.wait", interrupted_wait)
        found = answer(tmp_path, first)

    text = printed(found, capsys)
    assert (found.verdict, found.headline) == ("incomplete", UNDECIDED)
    assert (found.winner, found.code) == ("", [])
    assert "FedAvgM (4 active)" in text and "interrupted" in text and KEEP not in text
    second = MadeUp({GOSSIP: 0.5})
    assert answer(tmp_path, second).winner == "Gossip"
    assert second.trials[0] == first.trials[-1]


def test_ctrl_c_during_the_report_still_shows_the_answer(tmp_path, monkeypatch):
    monkeypatch.setattr(steps, "_runner", lambda *_: MadeUp())
    monkeypatch.setattr(steps, "_write_report", Mock(side_effect=KeyboardInterrupt))
    project = shutil.copytree(Path(__file__).parent / "apps" / "keyboard", tmp_path / "app")
    flags = ["--nodes", str(NODES), "--network", "sites", "--out", str(tmp_path / "out")]

    result = CliRunner().invoke(app, ["compare", str(project), *flags])

    assert "FedAvg (yours)" in result.stdout and KEEP in result.stdout
    assert "report:" not in result.stdout


@pytest.mark.parametrize("round_s", [LOST, (0.5, 0.5, LOST)])
def test_a_run_whose_process_has_died_decides_nothing(tmp_path, round_s):
    found = answer(tmp_path, MadeUp({GOSSIP: round_s}))

    assert (found.verdict, found.headline) == ("incomplete", UNDECIDED)


# The answer.


@pytest.mark.parametrize(
    ("round_s", "headline", "reason"),
    [
        ((0.5, 0.8, 0.8), SWITCH, "1.2 times as fast"),
        ((0.5, 0.5, 0.9), KEEP, "Gossip is ahead, but not clearly with both fresh seeds"),
        ((0.5, CRASH, 0.5), KEEP, "Gossip is ahead, but failed with a fresh seed"),
        (0.85, KEEP, "Gossip is ahead, but a lead of up to 20 % counts as a tie"),
        (1.0, KEEP, "No other line was faster"),
    ],
)
def test_a_switch_needs_a_clear_lead_with_each_seed(tmp_path, round_s, headline, reason):
    found = answer(tmp_path, MadeUp({GOSSIP: round_s}))

    assert found.headline == headline and reason in found.reason
    assert (found.winner == "FedAvg") == (not found.code) == (headline == KEEP)


@pytest.mark.parametrize(
    ("make", "label"),
    [(FedAvg, "FedAvg (yours)"), (converted(), "serverless (yours)"), (Gossip, "Gossip (yours)")],
)
def test_the_projects_row_is_marked_and_comes_first_in_a_tie(tmp_path, capsys, make, label):
    found = answer(tmp_path, MadeUp(make=make))

    text = printed(found, capsys)
    assert text.count("(yours)") == 1
    assert text.partition("fresh seeds\n")[2].startswith(label)
    assert found.winner == found.rows[0].name


@pytest.mark.parametrize("make", [FedAvg, converted(), converted(secure=True)])
def test_no_answer_contradicts_the_table_without_saying_why(tmp_path, capsys, make):
    headlines = set()
    for seed in range(8):
        random = Random(seed)
        lines = {one: tuple(random.uniform(1, 2) for _ in range(3)) for one in listed(make())}
        (tmp_path / str(seed)).mkdir()

        found = answer(tmp_path / str(seed), MadeUp(lines, make))

        headlines.add(found.headline)
        [yours] = [row for row in found.rows if "(yours)" in row.label]
        [winner] = [row for row in found.rows if row.name == found.winner]
        ahead = [row for row in found.rows if row.seconds[0] < winner.seconds[0]]
        assert all(row.name in found.reason for row in ahead)
        assert found.reason.count("ahead, but") >= bool(ahead)
        assert (winner == yours) == (found.headline == KEEP)
        if winner != yours:
            pairs = zip(winner.seconds, yours.seconds, strict=True)
            assert all(1.2 * new < old for new, old in pairs)
        assert len(printed(found, capsys).split("\n\n")[-1].splitlines()) <= 15
    assert KEEP in headlines


def test_a_line_that_runs_out_of_rounds_early_is_not_beaten_by_a_later_arrival(tmp_path):
    runner = MadeUp({CONVERTED: 0.1}, converted())
    runner.accuracy = lambda trial, round: min(
        0.5 if trial.entrant == CONVERTED else 0.9, round / 10
    )

    found = answer(tmp_path, runner)

    assert (found.headline, found.rows[-1].times) == (KEEP, ["> 20 rounds"])
    assert "ahead, but the run of your line has ended after 2 s, too early" in found.reason


def test_a_line_whose_last_round_is_not_evaluated_is_not_charged_the_time_limit(tmp_path):
    def sparse(trial):
        result = runner.trained(trial, 0.1)
        return replace(result, curve=result.curve[:4])

    runner = MadeUp({CONVERTED: sparse}, converted())

    found = answer(tmp_path, runner, max_seconds=100.0)

    assert (found.headline, found.rows[-1].times) == (KEEP, ["> 20 rounds"])


@pytest.mark.parametrize("round_s", [CRASH, (2.0, 2.0, CRASH)])
def test_a_baseline_that_crashes_is_not_taken_for_a_slow_one(tmp_path, round_s):
    found = answer(tmp_path, MadeUp({CONVERTED: round_s}, converted()))

    assert (found.headline, found.winner) == (KEEP, "serverless (yours)")
    assert "failed" in found.reason and "no memory" in found.warnings[0]


@pytest.mark.parametrize(
    ("without", "verdict"),
    [
        (0.5, "drop-server"),
        (1.4, "keep-server"),
        (9.0, "keep-server"),  # never arrives
        (0.9, "no-clear-difference"),
        ((0.5, 0.5, 1.1), "no-clear-difference"),
    ],
)
def test_a_side_wins_only_clearly_and_with_every_seed(tmp_path, without, verdict):
    lines = dict.fromkeys([SERVERLESS, INT8, GOSSIP, TELEPORTATION], without)
    assert answer(tmp_path, MadeUp(lines)).verdict == verdict


@pytest.mark.parametrize(
    ("make", "verdict"), [(FedAvg, "drop-server"), (FedProx, "no-clear-difference")]
)
def test_momentum_counts_for_the_verdict_only_if_a_server_can_have_it(tmp_path, make, verdict):
    found = answer(tmp_path, MadeUp({FOR_DEVICES: 0.3}, make), network=MOBILE)

    assert (found.verdict, found.winner) == (verdict, "Teleportation.for_devices (4 active)")
    assert "All nodes get equal weight." in found.cautions


@pytest.mark.parametrize(
    ("make", "has_momentum"),
    [(FedAvg, False), (lambda: Gossip(momentum=0.6), True), (Teleportation.for_devices, True)],
)
def test_the_momentum_of_a_projects_own_line_is_known(make, has_momentum):
    assert project_of(make()).facts.has_momentum == has_momentum


def test_the_traffic_of_a_row_is_that_of_its_rounds(tmp_path):
    own = answer(tmp_path, MadeUp(), "0.3").rows[0]
    assert (own.settings, own.rounds, own.through_server) == (OWN, [3], 3000)


def test_a_switch_states_its_code_its_gain_and_its_price(tmp_path):
    found = answer(tmp_path, MadeUp({GOSSIP: 0.2}, rounds=30))

    assert found.code == [
        "from flwr_gossip.strategies import Gossip",
        "strategy = Gossip(strategy=strategy, average_every=3, evaluate_every=3)",
    ]
    assert found.reason.endswith("needs 1.8 s, and your line 9 s. That is 5.0 times as fast.")
    assert found.cautions == [
        "It takes 72 local updates against 72, and about 9 kB of traffic against 9 kB.",
        "Your evaluations run only every 3 rounds.",
        "It has no masks, so sites will see each other's models.",
    ]


def test_a_gain_by_fewer_rounds_is_called_that(tmp_path):
    runner = MadeUp()
    runner.accuracy = lambda trial, round: min(0.9, round / (5 if trial.entrant == INT8 else 10))

    found = answer(tmp_path, runner)

    assert "from fewer rounds (5 against 9)" in found.reason
    assert "40 local updates against 72" in found.cautions[0]
    assert found.code[-1] == 'strategy = serverless(strategy, codec="update:int8")'


def test_a_server_that_wins_by_free_messages_gets_a_warning(tmp_path):
    found = answer(tmp_path, MadeUp({CONVERTED: 1.5}, converted()))

    assert found.winner == "FedAvg"
    assert "remove the `serverless(...)`" in found.where
    assert any("--message-seconds" in text for text in found.warnings)


@pytest.mark.parametrize(
    ("round_s", "gain", "headline"),
    [
        (0.5, 0.1, UNDECIDED),
        ((1.0, 1.01, 0.99), 0.2, UNDECIDED),  # its lead is in the training, which has not changed
        ((0.5, 0.5, 0.6), 0.1, SWITCH),  # its lead is in the network, which has
    ],
)
def test_seeds_that_repeat_a_run_confirm_nothing(tmp_path, round_s, gain, headline):
    runner = MadeUp({GOSSIP: round_s})
    runner.loss = lambda trial: 1 + 1e-7 * trial.seed
    runner.accuracy = lambda trial, t: min(0.9, t * (gain if trial.entrant == GOSSIP else 0.1))

    found = answer(tmp_path, runner)

    assert found.headline == headline and found.verdict != "incomplete"
    assert found.verdict == "no-clear-difference" or headline == SWITCH
    assert ("they confirm nothing" in found.reason) == (not found.code) == (headline == UNDECIDED)


def test_a_repeated_run_is_noticed_although_the_first_goes_on_after_the_target(tmp_path):
    runner = MadeUp({CONVERTED: 1.5}, converted(), rounds=30)
    runner.loss = lambda trial: 1.0

    found = answer(tmp_path, runner)

    assert found.headline == UNDECIDED and found.reason.startswith("FedAvg is ahead")


# Protections.


@pytest.mark.parametrize(
    ("make", "winner", "caution"),
    [
        (converted(), GOSSIP, "drops the masks of your line, so sites will see"),
        (converted(), TELEPORTATION, "drops the masks of your line, so sites will see"),
        (converted(), FEDAVGM, "drops the masks of your line, so the server will see"),
        (converted(), INT8, ""),
        (converted(secure=True), TELEPORTATION, "each site among only 4, instead of 8"),
        (lambda: serverless(FedAvg(fraction_train=0.5), secure=True), TELEPORTATION, ""),
        (converted(secure=False), GOSSIP, ""),
        (converted(topology="ring"), OWN, "It has no masks, so the server will see"),
        (FedAvg, INT8, ""),
        (FedAvg, FEDAVGM, ""),
    ],
)
def test_a_switch_says_who_newly_sees_the_models(tmp_path, make, winner, caution):
    found = answer(tmp_path, MadeUp({winner: 0.5}, make))

    assert found.headline == SWITCH
    assert len(found.cautions) == 1 + bool(caution)
    assert caution in found.cautions[-1]


@pytest.mark.parametrize("option", [{"secure": True}, {"robust": 1}, {"max_epsilon": 2.0}])
def test_a_protection_is_never_given_up(tmp_path, option):
    refused = TrialResult(error="no", cause="refused")
    lines = {OWN: 0.5} | dict.fromkeys([INT8, GOSSIP, TELEPORTATION], refused)
    [(name, value)] = option.items()

    found = answer(tmp_path, MadeUp(lines, converted(**option)))

    assert (found.verdict, found.headline, found.code) == ("keep-server", KEEP, [])
    assert f"FedAvg is ahead, but a server would drop your option {name}" in found.reason
    facts = project_of(converted(**option)()).facts
    assert f"{name}={value}" in "".join(code_of(TELEPORTATION, facts, SETUP, 5))


def test_a_line_that_cannot_have_masks_says_so():
    facts = project_of(converted(robust=1)()).facts
    assert 'codec="update:int8", secure=False, robust=1)' in code_of(INT8, facts, SETUP, 5)[-1]


def test_a_switch_keeps_a_run_closed_to_new_nodes(tmp_path):
    found = answer(tmp_path, MadeUp({GOSSIP: 0.5}, converted(admit_new_nodes=False)))

    assert found.code[-1] == "strategy = Gossip(strategy=strategy, admit_new_nodes=False)"


# The code.


def test_gossip_is_printed_without_a_period_that_is_its_default():
    facts = project_of(FedAvg()).facts
    assert code_of(GOSSIP, facts, SETUP, 9)[-1] == "strategy = Gossip(strategy=strategy)"


def test_the_pasted_fraction_gives_exactly_the_active_nodes():
    for nodes in (3, 7, 50, 333, 500):
        for active in range(1, nodes + 1):
            assert int(nodes * fraction_for(active, nodes)) == active


def test_a_minimum_that_decided_the_sample_is_replaced_by_a_fraction():
    facts = project_of(FedAvg(fraction_train=0.1, min_train_nodes=6)).facts

    changed = sampling(facts, OWN, replace(SETUP, least=3))

    assert changed == {"fraction_train": 0.8, "min_train_nodes": 3}


def test_a_serverless_entrant_gets_no_seed_that_its_printed_line_lacks():
    trial = Trial(setup=SETUP, entrant=SERVERLESS, seed=1)
    assert project_of(FedAvg(fraction_train=0.5)).strategy_for(trial)._choices == []
