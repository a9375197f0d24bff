"""Run examples with ``flwr run``, as newcomers do but shorter, and a site's command."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from integration.cases import ONE_ACTOR
from support.local_flower import SuperLink, program_path, run_app
from support.source_tree import ROOT

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("simulation")]

QUICKSTART = ROOT / "examples" / "quickstart"
METHODS = ("teleportation", "gossip", "alone", "fedavg", "serverless")
NODES = 4
LOCAL_UPDATES = 24
NUM_ACTIVE = 2
PARAMETERS = 19_210


@dataclass(frozen=True, slots=True)
class Played:
    """The summary of each strategy, and the output of ``flwr run``."""

    summaries: dict[str, dict[str, float]]
    text: str


@pytest.fixture(scope="module")
def link(simulation: Callable[[int], SuperLink]) -> SuperLink:
    return simulation(NODES)


@pytest.fixture(scope="module")
def played(link: SuperLink) -> Played:
    file = link.home / "result.json"
    config: dict[str, str | int | float | bool] = {
        "strategy": ",".join(METHODS),
        "num-nodes": NODES,
        "num-active": NUM_ACTIVE,
        "local-updates": LOCAL_UPDATES,
        "evaluations": 2,
        "result-file": str(file),
    }
    run = run_app(QUICKSTART, link, config, ONE_ACTOR, timeout_s=400)
    print(run.text)
    found = {summary["strategy"]: summary for summary in json.loads(file.read_text())}
    return Played(found, run.text)


@pytest.fixture(scope="module")
def summaries(played: Played) -> dict[str, dict[str, float]]:
    return played.summaries


@pytest.mark.slow
def test_the_output_tells_fedavg_users_how_to_train_without_a_server(played: Played) -> None:
    """FedAvg with the mod is intended here, but usually somebody forgot to change the strategy."""
    before, fedavg = played.text.split("Starting FedAvg", 1)
    assert "write strategy = serverless(strategy) in your ServerApp" in fedavg
    assert "write strategy" not in before


@pytest.mark.slow
def test_the_quickstart_plays_every_strategy(summaries: dict[str, dict[str, float]]) -> None:
    assert tuple(summaries) == METHODS
    for name, summary in summaries.items():
        active = NUM_ACTIVE if name == "teleportation" else NODES
        assert summary["rounds"] == LOCAL_UPDATES // active
        assert summary["local-updates"] == LOCAL_UPDATES
        assert 0.0 <= summary["accuracy-worst"] <= summary["accuracy-mean"] <= 1.0
    # A guess is right one time in ten; alone, a node never sees most of the digits.
    for name in ("teleportation", "gossip", "fedavg"):
        assert summaries[name]["accuracy-mean"] > max(0.2, summaries["alone"]["accuracy-mean"])


@pytest.mark.slow
def test_the_serverless_run_equals_fedavg(summaries: dict[str, dict[str, float]]) -> None:
    ours, theirs = summaries["serverless"], summaries["fedavg"]
    for name in ("loss", "accuracy-mean", "accuracy-worst", "own-accuracy-mean"):
        assert ours[name] == pytest.approx(theirs[name], rel=1e-4)
    assert ours["bytes-through-server"] < theirs["bytes-through-server"] / 4


@pytest.mark.slow
def test_the_quickstart_shows_where_the_models_go(summaries: dict[str, dict[str, float]]) -> None:
    model = 4 * PARAMETERS
    through = {name: summary["bytes-through-server"] for name, summary in summaries.items()}
    between = {name: summary["bytes-between-clients"] for name, summary in summaries.items()}
    assert through["fedavg"] > 2 * model * LOCAL_UPDATES
    assert through["gossip"] < through["fedavg"] / 4
    assert through["teleportation"] < through["fedavg"] / 4
    assert between["fedavg"] == 0
    # One node gets the others' final models and returns their mean.
    assert between["alone"] == pytest.approx(model * (NODES - 1), rel=0.01)
    # After each round, each active node reads another one's model.
    assert between["gossip"] >= model * LOCAL_UPDATES
    assert between["teleportation"] >= model * LOCAL_UPDATES


@pytest.mark.slow
def test_a_forgotten_mod_is_named_in_one_line(link: SuperLink, tmp_path: Path) -> None:
    """Flower wraps the client's KeyError in the tracebacks of two processes. Our line has none."""
    app = tmp_path / "app"
    shutil.copytree(ROOT / "examples" / "convert_existing" / "with_numpy", app)
    client = app / "digits_numpy" / "client_app.py"
    client.write_text(client.read_text().replace("mods=[gossip_mod]", ""))
    run = run_app(app, link, None, ONE_ACTOR, timeout_s=400, check=False)
    print(run.text)
    assert run.status == "finished:failed"
    errors = [line for line in run.text.splitlines() if line.startswith("flwr_gossip.")]
    assert len(errors) == 1
    assert "KeyError: 'arrays'. Its ClientApp must be made with app = ClientApp(mods=[" in errors[0]
    assert errors[0].endswith("gossip_mod first.")


def commands() -> list[list[str]]:
    """Return a site's commands that open a port, as a shell splits them."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/security.md").read_text(), re.DOTALL)
    text = "\n".join(blocks).replace("\\\n", " ")
    start = "flwr-gossip supernode --listen 0.0.0.0:9400 "
    return [shlex.split(line) for line in text.splitlines() if line.startswith(start)]


def test_the_page_of_a_site_has_the_deployment_command() -> None:
    assert len(commands()) == 1


@pytest.mark.slow
def test_the_command_of_a_site_is_accepted(tmp_path: Path) -> None:
    """The peer starts, and flower-supernode accepts its options and stops at the missing CA."""

    def on_loopback(text: str) -> str:
        return re.sub(r"10\.0\.0\.\d+", "127.0.0.1", text).replace("0.0.0.0:9400", "127.0.0.1:0")

    page = (ROOT / "docs/security.md").read_text()
    for block in re.findall(r"```sh\n(openssl .*?)```", page, re.DOTALL):
        subprocess.run(["sh", "-ec", on_loopback(block)], cwd=tmp_path, check=True)
    for command in commands():
        run = subprocess.run(
            [program_path(command[0]), *map(on_loopback, command[1:])],
            cwd=tmp_path,
            env=os.environ | {"FLWR_HOME": str(tmp_path)},
            capture_output=True,
            text=True,
            timeout=250,
        )
        assert run.returncode == 1
        assert "`--root-certificates` does not point to a file" in run.stderr
        assert_flower_takes(command[command.index("--") + 1 :])


def assert_flower_takes(options: list[str]) -> None:
    """Check that flower-supernode's own parser accepts the options."""
    parse = (
        "import sys; from flwr.supernode.cli.flower_supernode import _parse_args_run_supernode;"
        "print(_parse_args_run_supernode().parse_args(sys.argv[1:]))"
    )
    run = subprocess.run(
        [sys.executable, "-c", parse, *options], capture_output=True, text=True, timeout=250
    )
    assert run.returncode == 0, run.stderr
    assert options[options.index("--node-config") + 1] in run.stdout


@pytest.mark.parametrize("command", ["peer", "supernode"])
@pytest.mark.slow
def test_help_lists_the_options_of_the_readme(command: str) -> None:
    run = subprocess.run(
        [program_path("flwr-gossip"), command, "--help"],
        capture_output=True,
        text=True,
        timeout=250,
        env={"COLUMNS": "120", "PATH": "", "TERM": "dumb"},
    )
    assert run.returncode == 0
    ours = {word for one in commands() for word in one[: one.index("--")] if word[:2] == "--"}
    assert ours >= {"--listen", "--advertise"}
    for option in (*ours, "--ssl-ca-certfile", "--insecure", "--local", "--max-memory"):
        assert option in run.stdout
