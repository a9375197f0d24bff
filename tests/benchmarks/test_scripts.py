"""Each benchmark finds what it imports, also those that no test runs."""

import runpy

import pytest

from support.source_tree import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("file", sorted(ROOT.glob("benchmarks/*.py")), ids=lambda file: file.stem)
def test_a_script_can_be_imported(file):
    assert "main" in runpy.run_path(str(file))
