"""An old flag does what its replacement does, and the help shows only the new one."""

from __future__ import annotations

import json

import pytest
from typer.main import get_command
from typer.testing import CliRunner, Result

from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.cli.old_flags import OLD_FLAGS

NEEDED = {"simulate": ". --nodes 2", "compare": ". --nodes 2", "topology": "", "run": ""}


def run(command: str) -> Result:
    return CliRunner().invoke(app, command)


def test_the_hidden_flags_are_those_of_the_table() -> None:
    commands = get_command(app).commands.items()
    is_hidden = {
        (name, flag): getattr(one, "hidden", False)
        for name, command in commands
        for one in command.params
        for flag in one.opts
    }
    old = {(name, flag.old) for flag in OLD_FLAGS for name in flag.commands}
    assert {key for key in is_hidden if is_hidden[key]} == old
    assert not any(is_hidden[name, flag.new] for flag in OLD_FLAGS for name in flag.commands)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "old", "new"),
    [(name, flag.old, flag.new) for flag in OLD_FLAGS for name in flag.commands],
)
def test_both_names_together_are_refused(command: str, old: str, new: str) -> None:
    both = "--format json --json" if old == "--format" else f"{old} 0 {new} 0"
    refused = run(f"{command} {NEEDED[command]} {both}")
    assert refused.exit_code == 2
    assert f"{new} and {old} say the same" in refused.output


@pytest.mark.slow
def test_the_old_flags_for_times_and_links_give_the_same_ranking() -> None:
    command = "topology --nodes 2 --json --model-bytes 4MB"
    old = run(f"{command} --bandwidth 1MB --latency 0.5 --train-time 2")
    new = run(f"{command} --node-mbits 8 --latency-seconds 0.5 --train-seconds 2")
    assert json.loads(old.stdout) == json.loads(new.stdout)
    assert not old.stderr.strip()


def test_an_error_also_names_the_flag_that_was_given() -> None:
    refused = run("compare . --nodes 4 --network lan --loss-probability 2")
    assert refused.exit_code == 2
    assert "--drop-probability must be between 0 and 1, got 2.0" in refused.output
    assert "You gave it as --loss-probability" in refused.output


def test_an_invalid_value_is_shown_as_it_was_given() -> None:
    refused = run("topology --nodes 2 --model-parameters -5")
    assert refused.exit_code == 2
    assert "--model-parameters must be an integer of at least 1, got -5" in refused.output
