"""Settings of the tests of commands."""

from functools import cache

import pytest
import typer.testing

get_command = cache(typer.main.get_command)


@pytest.fixture(autouse=True)
def _commands_built_once(monkeypatch):
    """Let all calls of ``CliRunner`` share the parser, which takes longer than most commands."""
    monkeypatch.setattr(typer.testing, "_get_command", get_command)
