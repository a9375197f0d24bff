"""An editor finds the common options of both strategies, and an example that runs."""

from __future__ import annotations

import ast
import inspect
import re
import textwrap
from typing import Any, get_type_hints

import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from typer.testing import CliRunner

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod
from flwr_gossip.strategies import Settings
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.cli.app import app

COMMON = {
    "average_every": 2,
    "evaluate_every": 3,
    "weighting": "examples",
    "momentum": 0.5,
    "seed": 4,
    "codec": "bf16",
    "secure": True,
    "relay": ("127.0.0.1:9443",),
    "checkpoint": "saved",
}
both = pytest.mark.parametrize("kind", [Gossip, Teleportation])


@both
def test_the_source_names_the_common_options_with_their_types(kind: Any) -> None:
    (function,) = ast.parse(textwrap.dedent(inspect.getsource(kind.__init__))).body
    assert [argument.arg for argument in function.args.kwonlyargs] == ["strategy", *COMMON]
    types, expected = get_type_hints(kind.__init__), get_type_hints(Settings)
    for name, value in COMMON.items():
        assert types[name] == expected[name]
        assert f"\n{name} : " in inspect.getdoc(kind)
        assert kind(**{name: value})._written_options() == {name: value}


@both
def test_exactly_the_given_options_are_passed_on(kind: Any) -> None:
    class Noting(Decentralized):
        def __init__(self, **options: Any) -> None:
            super().__init__(**options)
            self.given = options

    class Subclass(kind, Noting):
        pass

    assert Subclass().given == {"strategy": None}
    for name in [*COMMON, "peer_timeout"]:
        default = {name: getattr(Settings(), name)}
        assert Subclass(**default).given == {"strategy": None, **default}


def test_the_help_explains_both_strategies_before_its_options() -> None:
    text = CliRunner().invoke(app, ["--help"]).output.partition("Options")[0]
    assert "Gossip" in text and "Teleportation" in text


def test_a_search_gets_the_common_options() -> None:
    search = Teleportation("auto", seed=4, codec="bf16")._own_search()
    assert search.settings.changed() == {"seed": 4, "codec": "bf16"}


@both
@pytest.mark.slow
def test_the_example_in_the_docstring_runs(kind: Any, capsys: pytest.CaptureFixture[str]) -> None:
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def add_one(message: Message, context: Context) -> Message:
        arrays = ArrayRecord([message.content["arrays"].to_numpy_ndarrays()[0] + 1])
        reply = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(reply), reply_to=message)

    (example,) = re.findall(r"::\n\n((?: {4}.*\n+)+)", inspect.getdoc(kind))
    names: dict[str, Any] = {}
    exec(textwrap.dedent(example), names)
    with InProcessGrid(client, 4) as grid:
        names["app"](grid, Context(1, 0, {}, RecordDict(), {}))
    assert "[10., 10., 10.]" in capsys.readouterr().out
