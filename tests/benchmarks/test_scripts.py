"""Each benchmark and stress test finds what it imports, also those that no test runs."""

import runpy

import pytest

from support.source_tree import ROOT

pytestmark = pytest.mark.slow

SCRIPTS = sorted([*ROOT.glob("benchmarks/*.py"), *ROOT.glob("tests/stress/*.py")])


@pytest.mark.parametrize("file", SCRIPTS, ids=lambda file: file.stem)
def test_a_script_can_be_imported(file):
    assert "main" in runpy.run_path(str(file))
