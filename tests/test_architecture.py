"""The pages for contributors show the code as it is."""

import re

import pytest

from support.code_blocks import blocks_of
from support.source_tree import ROOT, source_files

PAGE = ROOT / "docs" / "architecture.md"
EXCERPTS = [block for block in blocks_of(PAGE) if block.why_not.startswith("an excerpt of ")]


def statements(code):
    """Return the lines of some code, without indentation and comments."""
    lines = (line.partition("  # ")[0].strip() for line in code.splitlines())
    return [line for line in lines if line]


def is_excerpt(code, path):
    source = "\n".join(statements((ROOT / path).read_text()))
    pieces = "\n".join(statements(code)).split("\n...\n")
    return re.search(".*".join(map(re.escape, pieces)), source, re.DOTALL)


def test_both_loops_and_the_grpc_call_are_shown():
    files = {block.why_not.split()[-1] for block in EXCERPTS}
    assert {"strategies/loop/segments.py", "clients/one_round.py"} <= files
    assert "server_free/peers/client/fetch.py" in files


@pytest.mark.parametrize("block", EXCERPTS, ids=lambda block: block.why_not.split()[-1])
def test_an_excerpt_is_in_its_file(block):
    assert is_excerpt(block.code, block.why_not.split()[-1])


@pytest.mark.parametrize("name", ["gossip.py", "teleportation.py"])
def test_the_code_that_a_strategy_quotes_is_in_its_file(name):
    text = (ROOT / "strategies" / name).read_text()
    [(path, code)] = re.findall(r"From\s``(\S+)``::\n\n((?: {4}.*\n)+)", text)
    assert is_excerpt(code, path)


@pytest.mark.parametrize("page", [PAGE, ROOT / "CONTRIBUTING.md"], ids=lambda p: p.name)
def test_the_files_that_a_page_names_exist(page):
    tops = "strategies|clients|server_free|src|tests|tools|addons|proto"
    named = re.findall(rf"`((?:{tops})/[\w/.]*)`", page.read_text())
    assert named
    places = (ROOT, ROOT / "src" / "flwr_gossip")
    assert [path for path in named if not any((one / path).exists() for one in places)] == []


def test_the_tree_has_every_folder():
    tree = next(block.code for block in blocks_of(PAGE) if block.code.startswith("strategies/"))
    paths = [path.removeprefix("src/flwr_gossip/") for path in source_files()]
    folders = {path.split("/")[1] for path in paths if path.count("/") > 1}
    assert {name for name in folders if f"{name}/" not in tree} == set()
