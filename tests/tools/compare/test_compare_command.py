"""``flwr-gossip compare`` on real projects, with ``simulate`` and Flower's FedAvg as oracles."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import chdir, closing, contextmanager
from functools import partial
from math import inf
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.cli.network_flags import NetworkFlags
from flwr_gossip.tools.compare import overlays
from flwr_gossip.tools.compare.candidates import code_of
from flwr_gossip.tools.compare.project import AppFlags, copy_project
from flwr_gossip.tools.compare.runners import LocalRunner, RayRunner
from flwr_gossip.tools.compare.steps import _digest_of_runs, _locked
from flwr_gossip.tools.compare.trials import Trials
from flwr_gossip.tools.compare.values import (
    CONVERTED,
    OWN,
    REPORT,
    RESULT,
    UNFINISHED,
    Candidate,
    Goal,
    Setup,
    Trial,
)
from flwr_gossip.tools.convert.planning import plan_conversion
from support.simulated_apps import run_app_in_process
from support.styled_projects import styled_project

pytestmark = pytest.mark.usefixtures("offline_convert")


COMMAND = [sys.executable, "-m", "flwr_gossip.tools.cli"]
# If the tests run as a background job, their children would ignore Ctrl-C.
AS_IN_A_TERMINAL = """\
import os, signal, sys
signal.signal(signal.SIGINT, signal.SIG_DFL)
os.execv(sys.argv[1], sys.argv[1:])
"""
NODES = 6
DEADLINE_S = 250.0
CLINIC = "client.py --partition-id {partition-id} --num-partitions {num-partitions}"
SLOW_SERVER = NetworkFlags("home", server_mbits=2.0)  # so that the way of the mean to it shows
SETUP = Setup(nodes=NODES, run_config=[], node_config=[], network={})
SERVERLESS = Candidate(wrapper="serverless")
GOSSIP = Candidate(wrapper="Gossip")
TELEPORTATION = Candidate(wrapper="Teleportation", active=4)

PROJECT = """\
[project]
name = "pull"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "pull:server"
clientapp = "pull:client"
"""

APP = """\
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg, FedMedian
IMPORTS
client, server = ClientApp(mods=MODS), ServerApp()

@client.train()
def train(message, context):
    node = context.node_config["partition-id"]
    (w,) = message.content["arrays"].to_numpy_ndarrays()
    arrays = ArrayRecord([w + 0.2 * (1 + 0.1 * np.cos(node + np.arange(w.size)) - w)])
    metrics = MetricRecord({"num-examples": 5 + 10 * node})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

def evaluate(round, arrays):
    open("best.txt", "w").write(str(round))
    return MetricRecord({"loss": float(np.mean((arrays.to_numpy_ndarrays()[0] - 1) ** 2))})

@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_evaluate=0.0)
    CODE
    strategy.start(grid, ArrayRecord([np.zeros(20_000)]), ROUNDS, evaluate_fn=evaluate)
    open("finished.txt", "w").close()
"""

OURS = "from flwr_gossip import Gossip, gossip_mod\nfrom flwr_gossip.strategies import serverless"


def write_app(folder, code=(), rounds=6, is_converted=False):
    folder.mkdir()
    (folder / "pyproject.toml").write_text(PROJECT)
    text = APP.replace("IMPORTS", OURS if is_converted else "").replace("ROUNDS", str(rounds))
    text = text.replace("MODS", "[gossip_mod]" if is_converted else "[]")
    (folder / "pull.py").write_text(text.replace("CODE", "\n    ".join(code)))
    return folder


def files_in(folder):
    return {file: file.is_file() and file.read_bytes() for file in folder.rglob("*")}


def compare(project, *flags):
    words = ["compare", str(project), "--nodes", str(NODES), "--network", "home", *map(str, flags)]
    return CliRunner().invoke(app, words)


@pytest.fixture(scope="module")
def trials_of(tmp_path_factory):
    """Return :func:`trials_on` with one worker for all projects; it forks for each trial."""
    folder = tmp_path_factory.mktemp("worker")

    def shared(copy, libraries, project):
        for old in list(folder.iterdir()):  # the folder itself is the worker's working directory
            shutil.rmtree(old) if old.is_dir() else old.unlink()
        shutil.copytree(copy, folder, dirs_exist_ok=True)
        return SimpleNamespace(width=1, run=runner.run, close=lambda: None)

    with closing(LocalRunner(folder, [], 1, folder)) as runner:
        yield partial(trials_on, shared)


@contextmanager
def trials_on(make_runner, project, scratch, server=None, network=SLOW_SERVER):
    """Yield a function that runs one trial of a project."""
    (scratch / "copy").mkdir()
    flags = AppFlags(NODES, [], [], server, [CLINIC] if project.name == "clinics" else [])
    copy = copy_project(project, scratch / "copy", flags, network, scratch)
    with closing(make_runner(copy.folder, copy.libraries, project)) as runner:
        trials = Trials(scratch, repr(copy.stamps), runner)

        def run(entrant, **limits):
            [finished] = trials.run([Trial(setup=copy.setup, entrant=entrant, seed=0, **limits)])
            return finished.result

        yield run


def simulated(project):
    with chdir(project), patch.dict(os.environ, FLWR_GOSSIP_RUNS="runs"):
        run_app_in_process(project, NODES, "", "--network", "home", "--server-mbits", "2")
    return read_run(next((project / "runs").iterdir()))


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_command_answers_changes_no_file_and_goes_on_after_ctrl_c(tmp_path):
    project, out = write_app(tmp_path / "pull"), tmp_path / "out"
    flags = ["--out", out, "--json", "--target", "loss=0.15", "--workers", 1]
    words = ["compare", ".", "--nodes", NODES, "--network", "home", *flags]
    command = [sys.executable, "-c", AS_IN_A_TERMINAL, *COMMAND, *map(str, words)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=project, **pipes) as first:
        next(line for line in first.stderr if line.startswith("  FedAvgM"))  # the second row
        first.send_signal(signal.SIGINT)
        partial_answer = json.loads(first.communicate(timeout=DEADLINE_S)[0])
    assert (first.returncode, partial_answer["headline"]) == (130, "Undecided.")
    assert {row["status"] for row in partial_answer["rows"]} == {"finished", "skipped"}
    (project / "runs" / "1").mkdir(parents=True)
    for name in ("config.json", "metrics.jsonl"):
        (project / "runs" / "1" / name).touch()
    before = files_in(project)

    result = compare(project, *flags)

    assert result.exit_code == 0, result.output
    answer = json.loads(result.stdout)
    assert result.stderr.count("(reused)") >= 2
    assert "Reusing the finished runs" in result.stderr
    assert files_in(project) == before
    assert answer["target"] == {"metric": "loss", "value": 0.15, "is_loss": True}
    assert {"FedAvg", "serverless(FedAvg)"} < {row["name"] for row in answer["rows"]}
    assert not [row for row in answer["rows"] if row["error"]]
    assert answer["winner"] in [row["name"] for row in answer["rows"]]
    assert answer["headline"] in Path(answer["report"]).read_text()
    assert not any(out.glob("unfinished-*"))

    (project / "pull.py").write_text("")
    changed = compare(project, *flags, "--budget-seconds", 0.01)
    assert "cannot be reused, because of changes to pull.py." in changed.stderr


@pytest.mark.slow  # needs Ray
def test_a_trial_on_ray_has_the_result_and_the_files_of_a_local_one(
    trials_of, tmp_path, monkeypatch
):
    monkeypatch.setenv("RAY_ADDRESS", "local")  # not the cluster of another test
    project = write_app(tmp_path / "pull", rounds=2)
    (tmp_path / "ray").mkdir()
    with trials_of(project, tmp_path) as run:
        local = run(SERVERLESS)
    try:
        with trials_on(RayRunner, project, tmp_path / "ray") as run:
            remote = run(SERVERLESS)
    finally:
        sys.modules["ray"].shutdown()

    assert (remote.error, remote.curve) == ("", local.curve)
    [config] = (tmp_path / "ray").glob("trial-*/**/config.json")
    assert read_run(config.parent).end.status == "finished"


@pytest.mark.slow
def test_a_trial_has_the_losses_and_the_times_of_flowers_own_run(trials_of, tmp_path):
    project = write_app(tmp_path / "pull", rounds=3)
    with trials_of(project, tmp_path) as run:
        own, converted = run(OWN), run(SERVERLESS)

    assert converted.has_masks and not own.has_masks
    rows = simulated(project).server_evaluations
    losses = pytest.approx([row.metrics["loss"] for row in rows])
    assert [point.metrics["loss"] for point in own.curve] == losses
    assert [point.metrics["loss"] for point in converted.curve] == losses
    assert [p.seconds for p in own.curve] == pytest.approx([row.simulated_seconds for row in rows])


@pytest.mark.slow
@pytest.mark.parametrize("best", [1, 2, 3])
def test_a_target_that_is_met_in_a_single_round_counts(trials_of, tmp_path, best):
    project = write_app(tmp_path / "pull")
    loss = "float(np.mean((arrays.to_numpy_ndarrays()[0] - 1) ** 2))"
    bumpy = f"float(abs({loss} - {0.64**best}) > 0.03)"  # 0 only for the model of that round
    (project / "pull.py").write_text((project / "pull.py").read_text().replace(loss, bumpy))
    goal = Goal("loss", 0.5, is_loss=True)
    with trials_of(project, tmp_path) as run:
        arrival = run(SERVERLESS, goal=goal, num_rounds=6).arrival(goal)
    assert arrival and arrival.round == best


@pytest.mark.slow
def test_only_a_model_with_its_final_shapes_reaches_the_target(trials_of, tmp_path):
    project = write_app(tmp_path / "pull", rounds=8)
    grows = '    if message.content["config"]["server-round"] == 5:\n        w = np.zeros(30_000)\n'
    text = (project / "pull.py").read_text()
    (project / "pull.py").write_text(text.replace("    arrays = Arr", f"{grows}    arrays = Arr"))
    with trials_of(project, tmp_path) as run:
        own = run(OWN)
        goal = Goal("loss", 0.5, is_loss=True, first_round=own.first_round)  # as after round 2
        arrival = run(SERVERLESS, goal=goal, num_rounds=8).arrival(goal)
    assert [point.round for point in own.curve] == [0, 5, 6, 7, 8]
    assert arrival and arrival.round == own.arrival(goal).round == 6


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "entrant"),
    [
        ("serverless", Candidate(wrapper="serverless", codec="update:int8")),
        ("Gossip", GOSSIP),
        ("Teleportation", TELEPORTATION),
        ("FedAvgM", Candidate(server_momentum=0.5)),
        ("Teleportation.for_devices", Candidate(wrapper="Teleportation.for_devices", active=3)),
    ],
)
def test_the_pasted_code_reaches_the_target_in_the_time_that_the_trial_says(
    trials_of, tmp_path, name, entrant
):
    goal = Goal("loss", 0.15, is_loss=True)
    with trials_of(write_app(tmp_path / "pull", rounds=12), tmp_path) as run:
        result = run(entrant, goal=goal, num_rounds=50)
    arrival = result.arrival(goal)
    code = code_of(entrant, result.strategy, SETUP, arrival.round)
    if name.endswith("for_devices"):  # it samples anew in each run, as the project's strategy does
        code[-1] = f"{code[-1][:-1]}, seed=0)"

    pasted = simulated(write_app(tmp_path / "pasted", code, arrival.round, is_converted=True))

    assert f"strategy = {name}(" in "".join(code)
    assert result.curve[-1].round <= arrival.round + 2
    assert pasted.server_evaluations[-1].metrics == pytest.approx(arrival.metrics, rel=1e-6)
    assert pasted.end.simulated_seconds == pytest.approx(arrival.seconds, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "written"),
    [
        ("strategy = serverless(strategy, codec='bf16', folder='mine')", "serverless"),
        ("strategy = Gossip('ring', fraction_evaluate=0.0, folder='mine')", "Gossip"),
        ("strategy = Gossip('ring', strategy=strategy, folder='mine')", "Gossip"),
        (
            "strategy = Gossip(strategy=strategy, average_every='auto', codec='choco:bf16')",
            "Gossip",
        ),
    ],
)
def test_a_converted_project_also_runs_with_a_server(trials_of, tmp_path, code, written):
    with trials_of(write_app(tmp_path / "pull", [code], is_converted=True), tmp_path) as run:
        own, converted = run(OWN), run(CONVERTED)

    assert own.strategy.written == written
    assert own.between_clients == 0 < converted.between_clients
    assert own.curve[-1].metrics != converted.curve[-1].metrics
    assert converted.curve[-1].metrics == pytest.approx(own.curve[-1].metrics, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["keyboard", "sensors", "clinics"])
def test_the_old_api_and_scripts_run_with_and_without_a_server(trials_of, tmp_path, name):
    project = Path(__file__).parent / "apps" / name
    server = f"calibrate.py --num-clients {NODES}" if name == "sensors" else None
    with trials_of(project, tmp_path, server, NetworkFlags("home", server_mbits=inf)) as run:
        served = run(Candidate(active=NODES), num_rounds=2)
        exact = run(Candidate(wrapper="Teleportation", active=NODES), num_rounds=2)

    assert served.error == exact.error == ""
    assert served.between_clients == 0 < exact.between_clients
    assert [point.round for point in served.curve] == [0, 1, 2]
    first, *_, last = (point.metrics["loss"] for point in served.curve)
    assert last < first
    assert exact.curve[-1].metrics["loss"] == pytest.approx(last, abs=0.1 * (first - last))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("style", "written"),
    [
        ("server_fn", "Teleportation(2)"),
        ("start_simulation", "Teleportation(strategy=strategy)"),
        ("run_simulation", "Teleportation(strategy=strategy)"),
    ],
)
def test_code_pasted_into_the_old_api_gives_the_run_of_the_trial(
    trials_of, tmp_path, style, written
):
    def with_lines(name, *lines):
        config = "config = fl.server.ServerConfig"
        folder = styled_project(tmp_path / name, style, (config, "\n".join([*lines, config])))
        plan_conversion(folder).apply()
        return folder

    project = with_lines("mine", "from flwr_gossip import Teleportation", f"strategy = {written}")
    with trials_of(project, tmp_path) as run:
        own, converted, tried = run(OWN), run(CONVERTED), run(TELEPORTATION)
    pasted = simulated(with_lines("pasted", *code_of(TELEPORTATION, tried.strategy, SETUP, 3)))

    assert own.error == converted.error == tried.error == ""
    assert own.between_clients == 0 < converted.between_clients
    (model,) = load_file(pasted.folder / "model.safetensors").values()
    assert tried.curve[-1].metrics["loss"] == pytest.approx(model[0])  # the clients' "loss"


@pytest.mark.slow
def test_a_converted_project_keeps_its_period_like_the_candidate(trials_of, tmp_path):
    code = [
        "strategy.fraction_train = 0.5",
        "strategy = Gossip(strategy=strategy, evaluate_every=2)",
    ]
    limits = {"goal": Goal("loss", 0.15, is_loss=True), "num_rounds": 96}
    with trials_of(write_app(tmp_path / "pull", code, 12, is_converted=True), tmp_path) as run:
        converted, tried = run(CONVERTED, **limits), run(GOSSIP, **limits)

    assert converted.error == tried.error == ""
    assert [point.metrics for point in converted.curve] == [point.metrics for point in tried.curve]
    # Both pay for the same evaluations, of 0.65 s each. Whether that time is estimated, to within
    # microseconds, depends on when the run has written its last row.
    times = [[point.seconds for point in trial.curve] for trial in (converted, tried)]
    assert times[0] == pytest.approx(times[1], abs=1e-4)


@pytest.mark.slow
def test_a_converted_teleportation_gets_a_fixed_seed(trials_of, tmp_path):
    code = ["strategy.fraction_train = 0.5", "import random; random.seed()"]
    project = write_app(tmp_path / "pull", code)
    plan_conversion(project, strategy="Teleportation").apply()
    with trials_of(project, tmp_path) as run:
        assert run(CONVERTED, num_rounds=2).error == ""

    [config] = tmp_path.glob("trial-*/*/config.json")
    assert read_run(config.parent).config.plan.schedule.seed == 0


@pytest.mark.slow
def test_a_search_is_left_out_with_the_reason(trials_of, tmp_path):
    code = ["from flwr_gossip import Teleportation", "strategy = Teleportation('auto')"]
    with trials_of(write_app(tmp_path / "pull", code, 1, is_converted=True), tmp_path) as run:
        assert run(OWN).error == ""
        assert "give num_active a number" in run(CONVERTED).error


@pytest.mark.slow
def test_a_device_that_trains_alone_does_not_arrive(trials_of, tmp_path):
    rows = ["node,from_s,to_s", "0,0,inf", *(f"{node},600,inf" for node in range(1, NODES))]
    (tmp_path / "online.csv").write_text("\n".join(rows))
    network = NetworkFlags("home", availability=tmp_path / "online.csv")
    code = ["strategy = Gossip('ring', fraction_evaluate=0.0)"]
    project = write_app(tmp_path / "pull", code, is_converted=True)
    with trials_of(project, tmp_path, network=network) as run:
        result = run(CONVERTED, goal=Goal("loss", 0.15, is_loss=True))

    assert result.error == "a device trained alone."


@pytest.mark.slow
def test_a_strategy_may_choose_one_trainer_for_each_round(trials_of, tmp_path):
    code = [
        "plain = strategy.configure_train",
        "strategy.configure_train = lambda round, *given: [",
        "    sorted(plain(round, *given), key=lambda m: m.metadata.dst_node_id)[round % 6]]",
    ]
    with trials_of(write_app(tmp_path / "pull", code), tmp_path) as run:
        result = run(SERVERLESS, goal=Goal("loss", 0.3, is_loss=True))

    assert result.error == ""
    assert set(result.local_updates) == {1}


@pytest.mark.slow
def test_an_evaluation_may_ask_the_grid_after_the_run_has_ended(trials_of, tmp_path):
    code = [
        "global evaluate",
        "plain = evaluate",
        "evaluate = lambda *given: list(grid.get_node_ids()) and plain(*given)",
    ]
    with trials_of(write_app(tmp_path / "pull", code, rounds=20), tmp_path) as run:
        result = run(OWN, goal=Goal("loss", 0.5, is_loss=True))

    assert result.error == ""
    assert result.curve[-1].round < 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "entrant"),
    [
        ("strategy = FedMedian(fraction_evaluate=0.0)", SERVERLESS),
        ("strategy = flower.FedAdam(fraction_evaluate=0.0)", GOSSIP),
        ("strategy = flower.DifferentialPrivacyServerSideFixedClipping(strategy, 1, 1, 6)", GOSSIP),
        (
            "strategy = serverless(strategy, secure=True)",
            Candidate(wrapper="Teleportation.for_devices", active=3),
        ),
    ],
    ids=["median", "optimizer", "noise", "secure"],
)
def test_a_line_that_the_project_rules_out_is_refused(trials_of, tmp_path, code, entrant):
    lines = ["from flwr.serverapp import strategy as flower", code]
    with trials_of(write_app(tmp_path / "pull", lines, is_converted=True), tmp_path) as run:
        assert run(entrant).cause == "refused"


@pytest.mark.slow
def test_a_trial_leaves_no_file_for_the_user_or_for_the_next_trial(trials_of, tmp_path):
    if obstacle := overlays.obstacle():
        pytest.skip(obstacle)
    model = tmp_path / "disk" / "model"
    model.parent.mkdir()
    model.write_text("trained")
    code = [
        f"assert open({str(model)!r}).read() == 'trained'",
        f"open({str(model)!r}, 'w').close()",
        "open('checkpoint', 'x').close()",
    ]
    (tmp_path / "code").mkdir()
    with trials_of(write_app(tmp_path / "code" / "pull", code, rounds=2), tmp_path) as run:
        assert [run(OWN).error, run(SERVERLESS).error] == ["", ""]
    assert model.read_text() == "trained"


def test_a_users_limit_on_threads_is_not_overridden(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {"OMP_NUM_THREADS": "1"})
    runner = LocalRunner(tmp_path, [], 1, tmp_path)
    with patch("subprocess.Popen") as start:
        runner._start()
    assert [name for name in start.call_args.kwargs["env"] if "THREADS" in name] == [
        "OMP_NUM_THREADS"
    ]


@pytest.mark.slow
def test_the_model_is_judged_and_not_a_record_beside_it(trials_of, tmp_path):
    code = [
        "plain = strategy.configure_train",
        "zeros = {'control': ArrayRecord([np.zeros(20_000)])}",
        "strategy.configure_train = lambda *given: [",
        "    Message(RecordDict(zeros | dict(one.content)), one.metadata.dst_node_id, 'train')",
        "    for one in plain(*given)]",
    ]
    with trials_of(write_app(tmp_path / "pull", code, rounds=3), tmp_path) as run:
        losses = [point.metrics["loss"] for point in run(OWN).curve]

    assert losses[:3] == pytest.approx([1.0, 0.64, 0.41], abs=0.01)


@pytest.mark.slow
def test_an_error_of_the_app_names_its_line_and_its_output(tmp_path):
    project = write_app(tmp_path / "pull", ["print('loading'); 1 / 0"])

    result = compare(project, "--out", tmp_path / "out", "--workers", 1)

    assert result.exit_code == 2
    assert "ZeroDivisionError: division by zero (pull.py, line 24)" in result.stderr
    assert "loading" in Path(result.stderr.split()[-1]).read_text()


@pytest.mark.slow
def test_a_budget_ends_an_app_that_hangs(tmp_path):
    project = write_app(tmp_path / "pull", ["import time; time.sleep(3600)"])

    result = compare(project, "--out", tmp_path / "out", "--budget-seconds", 2)

    assert result.exit_code == 1
    assert "Undecided.\nThe budget has run out during the first run" in result.stdout


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--workers", "0"], "--workers must be an integer of at least 1, got 0"),
        (["--workers", "2", "--ray"], "does not go with --ray"),
        (["--budget-seconds", "-1"], "--budget-seconds must be a finite number above 0, got -1"),
        (["--node-config", "a b"], "--node-config is"),
        (["--nodes", "1"], "--nodes must be an integer of at least 2, got 1"),
        (
            ["--network", "moon"],
            "--network must be one of lan, sites, home, mobile or a file, got 'moon'",
        ),
        ([], "has no Flower app and no scripts"),
    ],
)
def test_a_wrong_flag_is_refused_before_anything_runs(tmp_path, flags, text):
    result = compare(tmp_path, "--out", tmp_path / "out", *flags)

    assert result.exit_code == 2
    assert text in result.stderr
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_the_baseline_of_scripts_is_the_line_that_their_author_wrote(tmp_path, is_wrapped):
    project = shutil.copytree(Path(__file__).parent / "apps" / "clinics", tmp_path / "clinics")
    if is_wrapped:
        code = (project / "server.py").read_text().replace("=strategy,", "=serverless(strategy),")
        (project / "server.py").write_text(f"from flwr_gossip import serverless\n{code}")
    (tmp_path / "copy").mkdir()
    flags = AppFlags(NODES, [], [], None, [CLINIC])
    copy = copy_project(project, tmp_path / "copy", flags, SLOW_SERVER, tmp_path)
    assert copy.has_added_wrapper != is_wrapped


def test_the_copy_finds_data_beside_the_project_and_notices_changes(tmp_path):
    project = write_app(tmp_path / "pull")
    (project.parent / "data.csv").write_text("1")
    (project / "outputs").mkdir()
    (project / ".venv").mkdir()
    (project / ".venv" / "pyvenv.cfg").touch()

    def copied(name):
        (tmp_path / name).mkdir()
        flags = AppFlags(NODES, [], [], None, [])
        return copy_project(project, tmp_path / name, flags, NetworkFlags("home"), tmp_path / "out")

    first, same = copied("a"), copied("b")
    (project / "pull.py").write_text("")

    assert (first.folder / ".." / "data.csv").read_text() == "1"
    assert (first.folder / "outputs").is_dir()
    assert not (first.folder / "outputs").is_symlink()
    assert not (first.folder / ".venv").exists()
    assert first.stamps == same.stamps != copied("c").stamps


def digest_of(project, out):
    """Return the digest under which a comparison would look for its stored runs."""
    with TemporaryDirectory() as scratch:
        flags = AppFlags(NODES, [], [], None, [])
        copy = copy_project(project, Path(scratch), flags, SLOW_SERVER, out)
    with _locked(out):
        return _digest_of_runs(copy.stamps, out)


@pytest.mark.parametrize(
    ("name", "is_reused"),
    [
        ("outputs/1/.hydra/config.yaml", False),
        ("last.log", False),
        ("outputs/generated.py", False),
        ("local.yaml", False),
        ("data.csv", False),
        ("data/train.csv", False),
        ("data/more.csv", False),
        ("data/report.html", False),
        ("report.html", True),
    ],
)
def test_a_new_or_changed_file_ends_the_reuse_even_if_git_ignores_it(
    tmp_path, capsys, name, is_reused
):
    project, out = write_app(tmp_path / "pull"), tmp_path / "out"
    (project / ".gitignore").write_text("outputs/\ndata/\n*.log\nlocal.yaml\n")
    (project / "data").mkdir()
    (project / "data" / "train.csv").touch()

    before = digest_of(project, out)
    (project / name).parent.mkdir(parents=True, exist_ok=True)
    (project / name).write_text("1")
    after = digest_of(project, out)

    assert (after == before) == is_reused
    assert (f"because of changes to {name}." in capsys.readouterr().err) != is_reused
    assert digest_of(project, out) == after


@pytest.mark.parametrize("other_out", [".", "results", "other"])
@pytest.mark.parametrize("out", [".", "results", "../out"])
def test_our_own_runs_and_trials_do_not_end_the_reuse(tmp_path, out, other_out):
    def write_result(trial, folder):
        (folder / RESULT).write_text("{}")
        return ""

    project = write_app(tmp_path / "pull")
    before = digest_of(project, project / out)

    folder = project / other_out
    runner = SimpleNamespace(width=1, run=write_result)
    trials = Trials(folder, digest_of(project, folder), runner)
    trials.run([Trial(setup=SETUP, entrant=OWN, seed=0)])
    write_result(None, Path(mkdtemp(prefix=UNFINISHED, dir=folder)))
    (folder / REPORT).touch()
    simulated(project)
    for name in ("best.txt", "finished.txt"):  # the app's own outputs, which it might also read
        (project / name).unlink()

    assert digest_of(project, project / out) == before
    (project / "trial-data").mkdir()
    (project / "trial-data" / RESULT).touch()
    assert digest_of(project, project / out) != before
