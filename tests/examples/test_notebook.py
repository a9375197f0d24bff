"""Run the example notebook in a Jupyter kernel, and compare it with its saved outputs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from support.pages import missing_line
from support.source_tree import ROOT

NOTEBOOK = ROOT / "examples" / "notebook" / "gossip_and_teleportation.ipynb"


def outputs_of(notebook: Any) -> tuple[str, int]:
    """Return the text that a notebook has printed, and its number of plots."""
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    text = "".join(output.get("text", "") for output in outputs)
    return text, sum("image/png" in output.get("data", {}) for output in outputs)


@pytest.mark.slow
def test_the_notebook_gives_its_saved_outputs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import nbclient
    import nbformat

    monkeypatch.delenv("MPLBACKEND", raising=False)  # the kernel then shows plots inline
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    saved, saved_plots = outputs_of(notebook)
    assert saved.count("final accuracy") == 2

    printed, plots = outputs_of(nbclient.execute(notebook, cwd=str(tmp_path), startup_timeout=240))
    assert not missing_line(saved, printed), printed
    assert plots == saved_plots == 1
