"""Test the layout of a checkout.

Imports go one way: tests, benchmarks, ``tests/support``, examples, the package.
"""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from support.source_tree import ROOT, imported_names, package_dirs

EDITS_THE_PATH = re.compile(r"sys\.path(\.(insert|append|extend)\(| \+= )|syspath_prepend\(")
RUNS_BEFORE_EXEC = re.compile(r"\bpreexec_fn\"? *[=:]")


def python_files(folder: str) -> list[Path]:
    return sorted((ROOT / folder).rglob("*.py"))


def importable(folder: str) -> set[str]:
    """Return the names that a script in ``folder`` could import from there."""
    entries = (ROOT / folder).iterdir()
    return {
        path.stem
        for path in entries
        if not path.is_symlink() and (path.is_dir() or path.suffix == ".py")
    }


def imports(file: Path) -> set[str]:
    """Return the top-level names of the absolute imports in ``file``."""
    names = imported_names(ast.parse(file.read_text()), "", is_package=False)
    return {name.partition(".")[0] for name in names}


def is_command(file: Path) -> bool:
    return '\nif __name__ == "__main__":\n' in file.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["benchmarks", "docs", "examples", "proto", "tests"])
def test_nothing_adds_to_the_import_path(folder: str) -> None:
    assert [file for file in python_files(folder) if EDITS_THE_PATH.search(file.read_text())] == []


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["benchmarks", "examples", "tests"])
def test_no_subprocess_runs_python_before_its_exec(folder: str) -> None:
    """That needs a full fork, which restarts gRPC's threads in the child.

    They abort the child if it closes their descriptors before it reaches the exec.
    """
    files = python_files(folder)
    assert [file for file in files if RUNS_BEFORE_EXEC.search(file.read_text())] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("folder", "forbidden"),
    [
        ("benchmarks", {"tests"} | importable("tests") - {"support"}),
        ("benchmarks/common", importable("benchmarks") - {"common"}),
        ("examples", {"benchmarks", "common", "tests"} | importable("tests")),
        ("examples/harness", importable("examples") - {"harness"}),
        ("tests/support", {"stress"} | importable("benchmarks")),
    ],
    ids=["benchmarks", "common", "examples", "harness", "support"],
)
def test_imports_go_one_way(folder: str, forbidden: set[str]) -> None:
    found = {(file, name) for file in python_files(folder) for name in imports(file) & forbidden}
    assert found == set()


@pytest.mark.parametrize("folder", ["benchmarks", "examples", "tests/stress"])
def test_the_top_level_has_only_commands_and_they_find_the_harness(folder: str) -> None:
    files = list((ROOT / folder).glob("*.py"))
    assert files
    assert [file.name for file in files if not is_command(file)] == []
    assert (ROOT / folder / "harness").resolve() == ROOT / "examples" / "harness"


@pytest.mark.parametrize("folder", ["benchmarks", "tests/stress"])
def test_scripts_find_the_code_that_they_share(folder: str) -> None:
    assert (ROOT / folder / "support").resolve() == ROOT / "tests" / "support"
    assert (ROOT / folder / "common").resolve() == ROOT / "benchmarks" / "common"


def test_the_harness_has_only_the_files_of_the_demo() -> None:
    others = {file.stem for file in python_files("examples/harness") if not file.match("demo_*")}
    assert others == {"__init__", "local_processes"}


def test_editors_find_each_package_in_src() -> None:
    for package, folder in package_dirs().items():
        assert ROOT.joinpath("src", *package.split(".")).resolve() == ROOT / folder


@pytest.mark.parametrize(
    ("variable", "folder"), [("BENCHMARKS", "benchmarks"), ("STRESS_TESTS", "tests/stress")]
)
def test_each_script_of_make_bench_has_the_flag_quick(variable: str, folder: str) -> None:
    makefile = (ROOT / "Makefile").read_text().replace("\\\n", " ")
    (names,) = re.findall(rf"(?m)^{variable} := (.+)", makefile)
    for name in names.split():
        assert '"--quick"' in (ROOT / folder / f"{name}.py").read_text(), name
