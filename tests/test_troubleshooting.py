"""The errors that the manual quotes are those that the product and Flower print."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path

import flwr
import pytest

from support.source_tree import ROOT

SECTION = (ROOT / "docs" / "failures.md").read_text().split("\n## Troubleshooting\n")[1]
ENTRY = re.compile(r"^- (Flower's )?(`[^`]+`(?:, `[^`]+`)*)", re.MULTILINE)


def quoted(by_flower: bool) -> list[str]:
    """Return the error texts with which the entries of the section begin."""
    entries = [texts for flower, texts in ENTRY.findall(SECTION) if bool(flower) == by_flower]
    return [text for texts in entries for text in re.findall(r"`([^`]+)`", texts)]


@cache
def messages_in(path: Path) -> list[str]:
    """Return the strings of a file, without docstrings, which nobody is shown."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return [one.value for one in constants if isinstance(one.value, str) and one not in docstrings]


@cache
def sources(*folders: Path) -> dict[Path, str]:
    """Return each file's text, with strings that continue on the next line joined."""
    files = [path for folder in folders for path in folder.rglob("*.py")]
    return {path: re.sub(r"[\"']\n\s*f?[\"']", "", path.read_text()) for path in files}


def is_printed(text: str, *folders: Path) -> bool:
    """Return whether a string in these folders has the text. Parsing all files would be slow."""
    candidates = [path for path, source in sources(*folders).items() if text in source]
    return any(text in message for path in candidates for message in messages_in(path))


def test_each_entry_begins_with_an_error_text() -> None:
    entries = re.findall(r"^- .*", SECTION, re.MULTILINE)
    others = [entry for entry in entries if not ENTRY.match(entry)]
    assert len(entries) > 10
    assert [entry.partition(":")[0] for entry in others] == ["- HTTP status 401"]


@pytest.mark.slow
def test_the_product_prints_each_quoted_error() -> None:
    folders = (ROOT / "clients", ROOT / "server_free", ROOT / "strategies", ROOT / "src")
    assert [text for text in quoted(by_flower=False) if not is_printed(text, *folders)] == []
    assert not is_printed("still waiting for node 3", *folders)  # it is only in a docstring


@pytest.mark.slow
@pytest.mark.skipif(
    tuple(map(int, flwr.__version__.split(".")[:2])) < (1, 42),
    reason="the page quotes Flower 1.42",
)
def test_flower_prints_each_error_quoted_from_it() -> None:
    from flwr.supercore.exit import ExitCode

    installation = f"Exit Code: {ExitCode.COMMON_RUNTIME_DEPENDENCY_INSTALLATION_ERROR}"
    folder = Path(flwr.__file__).parent
    missing = [text for text in quoted(by_flower=True) if not is_printed(text, folder)]
    failure = f"Exit Code: {ExitCode.SERVERAPP_EXCEPTION}"
    assert missing == [installation, failure]  # Flower puts these together
