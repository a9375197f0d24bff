"""Test that the files of the example use existing options and keep keys out of images and git."""

from __future__ import annotations

import re
import shlex
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from flwr_gossip.tools.cli.app import app
from support.code_blocks import blocks_of
from support.services import issue, unit

HERE = Path(__file__).parents[2] / "examples" / "multi_machine"
DOCS = HERE.parents[1] / "docs"
COMPOSE: dict[str, Any] = yaml.safe_load((HERE / "compose.yaml").read_text())
HOSPITALS = ("hospital-a", "hospital-b", "hospital-c")


def in_guide(page: str, start: str) -> str:
    """Return the command of a page that starts with these words."""
    blocks = [block for block in blocks_of(DOCS / page) if block.language == "sh"]
    (command,) = (one for block in blocks for one in block.commands if one.startswith(start))
    return command


def commands() -> Iterator[tuple[str, str]]:
    """Yield (file, command) for each peer that the example starts, with its variables replaced."""
    for name in ("flwr-gossip", "flower-supernode"):
        text = (HERE / "systemd" / f"{name}.service").read_text()
        variables = dict(re.findall(r"^#   (\w+)=(.*)$", text, re.MULTILINE))
        yield f"{name}.service", shlex.join(unit(name, variables)[0])
    yield "security.md", in_guide("security.md", "flwr-gossip supernode")


@pytest.mark.parametrize(("file", "command"), list(commands()))
def test_peers_are_started_with_options_that_exist(file: str, command: str) -> None:
    from flwr.supernode.cli.flower_supernode import _parse_args_run_supernode  # takes seconds

    assert "$" not in command
    program, verb, *arguments = shlex.split(command)
    assert (Path(program).name, verb) == ("flwr-gossip", "supernode")
    group = typer.main.get_command(app)
    context = group.commands[verb].make_context(verb, arguments)  # type: ignore[attr-defined]
    assert context.params["insecure"] is False
    supernode = _parse_args_run_supernode().parse_args(context.params["flower_options"])
    assert supernode.root_certificates and "partition-id=" in supernode.node_config
    assert supernode.auth_supernode_private_key.endswith(".auth")
    assert supernode.superlink.endswith(":8000")


@pytest.mark.slow
@pytest.mark.parametrize(("status", "is_done"), [("0", 1), ("130", 1), ("143", 0), ("KILL", 0)])
def test_a_reboot_starts_only_an_unfinished_training(tmp_path, status: str, is_done: int) -> None:
    command, env = unit("flwr-gossip-run@", {})
    assert env["FLWR_HOME"] == unit("flower-superlink", {})[1]["FLWR_HOME"]
    run = typer.main.get_command(app).commands[command[1]]  # type: ignore[attr-defined]
    assert run.make_context("run", command[2:]).params["superlink"] == "hospitals"

    text = (HERE / "systemd" / "flwr-gossip-run@.service").read_text().replace("%i", "app")
    values = dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))
    (tmp_path / "projects").mkdir()
    after = shlex.split(values["ExecStopPost"].replace("$$", "$"))
    subprocess.run(after, cwd=tmp_path, env={**env, "EXIT_STATUS": status}, check=True)
    marker = Path(values["ConditionPathExists"][1:]).relative_to(values["WorkingDirectory"])
    assert (tmp_path / marker).exists() == is_done


def test_the_relay_may_listen_on_the_port_that_proxies_allow() -> None:
    lines = (HERE / "systemd" / "flwr-gossip-relay.service").read_text().splitlines()
    assert "User=flower" in lines and "AmbientCapabilities=CAP_NET_BIND_SERVICE" in lines


def test_the_unit_of_a_site_without_a_port_has_the_variables_of_its_header() -> None:
    text = (HERE / "systemd" / "flower-supernode.service").read_text()
    command, env = unit("flower-supernode", dict(re.findall(r"^#   (\w+)=(.*)$", text, re.M)))
    assert command[-1] == "partition-id=1 num-partitions=3"
    assert (env["FLWR_TELEMETRY_ENABLED"], env["FLWR_DISABLE_UPDATE_CHECK"]) == ("0", "1")


def test_the_superlink_listens_on_loopback_and_authenticates_supernodes() -> None:
    from flwr.superlink.cli.flower_superlink import _parse_args_run_superlink  # takes seconds

    operator = tomllib.loads((HERE / "config.toml").read_text())["superlink"]["hospitals"]
    assert f"server {operator['address']};" in (HERE / "nginx.conf").read_text()
    command = unit("flower-superlink", {})[0]
    assert Path(command[0]).name == "flower-superlink"
    options = _parse_args_run_superlink().parse_args(command[1:])
    assert options.ssl_certfile and options.ssl_keyfile and options.ssl_ca_certfile
    assert f"{options.host}:{options.port}" == operator["address"] == "127.0.0.1:8001"
    assert options.enable_supernode_auth
    assert options.database == "/var/lib/flower/superlink.db"


@pytest.mark.parametrize("name", COMPOSE["services"])
def test_a_container_runs_one_command_and_gets_only_its_own_invitation(name: str) -> None:
    service = COMPOSE["services"][name]
    _, verb, *arguments = shlex.split(service["command"])
    command = typer.main.get_command(app).commands[verb]  # type: ignore[attr-defined]
    given = command.make_context(verb, arguments).params
    if name == "coordinator":
        assert (given["host"], given["names"]) == (name, ",".join(HOSPITALS))
    else:
        assert (str(given["file"]), given["advertise"]) == (f"/run/secrets/{name}", f"{name}:9400")
        assert service["secrets"] == [name]
        assert COMPOSE["secrets"][name]["file"] == f"invitations/{name}.invite"
    assert service["volumes"][0] == f"{name}:/data"


@pytest.mark.slow
def test_a_renewed_certificate_leaves_the_registered_key_as_it_is(tmp_path: Path) -> None:
    certificate = tmp_path / "site.pem"
    key = tmp_path / "site.auth"
    issue(tmp_path, "site", "127.0.0.1")
    before = {file: file.read_text() for file in (certificate, key)}
    issue(tmp_path, "site", "127.0.0.1")
    assert certificate.read_text() != before[certificate]
    assert key.read_text() == before[key]
    assert key.stat().st_mode & 0o077 == 0


def test_the_manual_states_how_far_flower_lets_clocks_differ() -> None:
    from flwr.common.constant import SYSTEM_TIME_TOLERANCE, TIMESTAMP_TOLERANCE

    page = " ".join((DOCS / "failures.md").read_text().split())
    assert f" {SYSTEM_TIME_TOLERANCE} seconds ahead" in page
    assert f" {SYSTEM_TIME_TOLERANCE + TIMESTAMP_TOLERANCE} seconds behind" in page


def test_no_key_gets_into_an_image_or_into_git() -> None:
    root = HERE.parents[1]
    ignored = (root / ".dockerignore").read_text().splitlines()
    rules = [line for line in ignored if line and not line.startswith("#")]
    assert rules[0] == "*"
    wanted = {line[1:] for line in rules if line.startswith("!")}
    assert "examples" not in wanted and all((root / name).exists() for name in wanted)
    in_git = (root / ".gitignore").read_text().splitlines()
    assert "examples/multi_machine/certificates/" in in_git and "*.invite" in in_git


def test_only_the_unit_for_gpus_runs_as_root() -> None:
    for file in (HERE / "systemd").iterdir():
        text = file.read_text()
        assert not re.search(r"(?m)^Exec\w+=\W*[+!]", text)
        assert ("User=flower" in text) == ("Environment" in text) == ("gpu" not in file.name)
