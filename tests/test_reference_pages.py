"""The generated pages of the reference say what the code does now."""

from __future__ import annotations

import re
import sys
from dataclasses import fields
from importlib.util import module_from_spec, spec_from_file_location

import pytest

from compatibility import surface
from flwr_gossip.server_free.options import TABLE, Option, Place
from flwr_gossip.strategies import Settings
from flwr_gossip.tools.cli.app import app
from support.source_tree import ROOT

REFERENCE = ROOT / "docs" / "reference"
COMMON = (
    "topology num_active evaluate_every average_every "
    "secure relay codec wait_for checkpoint weighting momentum"
)


def text_of(name: str) -> str:
    return (REFERENCE / name).read_text("utf-8")


@pytest.mark.slow
def test_no_page_is_stale(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = spec_from_file_location("generate_docs", ROOT / "docs" / "generate.py")
    generator = module_from_spec(spec)
    monkeypatch.setitem(sys.modules, spec.name, generator)  # dataclasses look their module up
    spec.loader.exec_module(generator)
    pages = generator.pages()
    stale = [path.name for path, text in pages.items() if text_of(path.name) != text]
    assert not stale, "To renew these pages, run: python docs/generate.py"
    marked = {path for path in REFERENCE.glob("*.md") if "Generated" in text_of(path.name)[:20]}
    assert marked == set(pages)


def test_each_option_has_a_heading_and_all_its_rules() -> None:
    parts = re.split(r"(?m)^### `(\w+)`$", text_of("options.md"))
    sections = dict(zip(parts[1::2], parts[2::2], strict=True))
    assert list(sections)[:11] == COMMON.split()
    hooks = {"configure_round": "mixer", "schedule": "configure_round"}
    settings = [one.name for one in fields(Settings)]
    assert set(sections) == {"topology", "num_active", *hooks, *settings}
    stated_once = (
        r"(?i)[:.] leave (?:it|one of them) out(?:, or run the app on an InProcessGrid)?\."
    )
    (no_clients,) = re.findall(r".*which runs no Flower clients", text_of("options.md"))
    simulations = [place.value for place in (Place.SIMULATION, Place.SHARDED, Place.IN_PROCESS)]
    for name, rules in TABLE.items():
        text = sections[name].replace("any simulation of your app", " ".join(simulations))
        for rule in rules:
            if name in hooks and rule in TABLE[hooks[name]]:
                assert f"The exceptions of [`{hooks[name]}`]" in text, name
            elif rule.why.startswith("runs no Flower clients."):
                assert f"`{name}`" in no_clients
            else:
                assert re.sub(stated_once, ".", rule.why)[1:] in text, name
                if isinstance(rule.where, Option):
                    assert f"`{rule.where.name.split()[-1]}`" in text, name
                else:
                    assert all(place.value in text for place in rule.where), name


def test_each_flag_that_typer_accepts_is_on_a_page() -> None:
    """The generator reads the declarations itself, so it could derive other names than Typer."""
    parts = re.split(r"(?m)^## `flwr-gossip (\w+)`$", text_of("command-line.md"))
    listed = set(re.findall(r"(?m)^\| `(\w+)` \| `(--[\w-]+)", text_of("imports.md")))
    for command, section in zip(parts[1::2], parts[2::2], strict=True):
        usages = " ".join(re.findall(r"(?m)^- `(-[^`]*)`", section))
        listed |= {(command, flag) for flag in re.findall(r"(?<!\S)-[\w-]+", usages)}
    lines = "\n".join(surface.command_lines(app))
    assert listed == set(re.findall(r"(?m)^command flwr-gossip (\w+) (-[\w-]+)", lines))


def test_a_rule_about_algorithms_also_names_those_of_users() -> None:
    meaning = '"exact-diffusion", "gradient-tracking", "push-sum", and such algorithms of your own'
    assert f"| with corrections | {meaning} |" in text_of("options.md")
