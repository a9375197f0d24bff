"""The public surface only grows, and the reference lists it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from compatibility import surface
from compatibility.surface import PACKAGE, PUBLIC, ROOT

PAGE = ROOT / "docs" / "reference" / "imports.md"


@pytest.fixture(scope="module")
def today() -> set[str]:
    return surface.surface()


@pytest.mark.slow
def test_all_that_was_public_still_is(today: set[str]) -> None:
    lost = surface.broken(surface.read(), today)
    assert not lost, surface.advice(lost)


@pytest.mark.slow
def test_all_that_is_public_is_recorded(today: set[str]) -> None:
    new = "\n".join(sorted(today - surface.read()))
    assert not new, f"To keep these for good, run: python tests/compatibility/surface.py\n{new}"


@pytest.mark.parametrize(
    ("old", "new", "holds"),
    [
        (".f(a)", ".f(a=1, b=2)", True),
        (".f(*, a, b)", ".f(b, a)", True),
        (".f(a)", ".g(a)", False),
        (".f(a)", ".f", False),
        (".f(a)", ".f(a, b)", False),
        (".f(a, b)", ".f(b, a)", False),
        (".f(a)", ".f(*, a)", False),
        (".f(a)", ".f(a, /)", False),
        (".f(a=1)", ".f(a=2)", False),
        (".f(a=1)", ".f(a)", False),
        (".f(*, a=1)", ".f(**others)", False),
        (".f(**others)", ".f()", False),
        (".C", ".C(a)", False),
        (".C.size", ".C.size()", False),
        ("command c --n VALUE", "command c --n VALUE = 1", True),
        ("command c --n VALUE = 1", "command c --n VALUE = 10", False),
    ],
)
def test_the_comparison_tells_additions_from_breaks(old: str, new: str, holds: bool) -> None:
    assert surface.broken({old}, {new}) == ([] if holds else [old])


def test_recording_removes_nothing(tmp_path: Path) -> None:
    path = tmp_path / "surface.txt"
    path.write_text(".f(a)\n")
    surface.record({".f(a, b=1)"}, path)
    with pytest.raises(SystemExit, match="Add an alias"):
        surface.record({".g()"}, path)
    assert surface.read(path) == {".f(a)", ".f(a, b=1)"}


def test_the_reference_lists_the_old_names() -> None:
    source = "".join(file.read_text("utf-8") for file in ROOT.glob("server_free/compat/*.py"))
    classes = "".join(re.findall(r"class Old\w+.*\n(?: .*\n|\n)*", source))
    functions = (ROOT / "server_free" / "theory" / "old_forms.py").read_text("utf-8")
    names = re.findall(r"(?m)^    def ([a-z]\w+)", classes)
    names += re.findall(r"(\w+) = _old_name_of", classes)
    names += re.findall(r"(?m)^def ([a-z]\w+)", functions)
    section = PAGE.read_text("utf-8").partition("## Old names")[2]
    assert {"losses", "best_rate"} <= set(names) <= set(re.findall(r"[.`](\w+)", section))


def test_docs_and_examples_import_only_public_names() -> None:
    public = {*PUBLIC, *(f"{path}.{one}" for path in PUBLIC for one in surface.public_names(path))}
    used = set()
    for pattern in ("README.md", "docs/**/*.md", "examples/**/*.md", "examples/**/*.py"):
        for file in ROOT.glob(pattern):
            text = file.read_text("utf-8")
            used |= set(re.findall(rf"::: {PACKAGE}([a-z_.]+\w*)", text))
            for path, names in re.findall(rf"from {PACKAGE}(\S*) import (\([^)]*|[\w, ]+)", text):
                used |= {f"{path}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names)}
    assert ".strategies.Gossip" in used
    assert used - public == set()
