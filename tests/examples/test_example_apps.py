"""The example apps depend on this package as ``flwr-gossip convert`` writes it."""

from __future__ import annotations

from pathlib import Path

import pytest

from flwr_gossip.tools.convert.packaging import dependency
from flwr_gossip.tools.convert.planning import plan_conversion
from support.source_tree import ROOT

EXAMPLES = ROOT / "examples"
UNCONVERTED = {EXAMPLES / "convert_existing" / "fedavg", EXAMPLES / "fashion_mnist"}
APPS = sorted({file.parent for file in EXAMPLES.rglob("pyproject.toml")} - UNCONVERTED)


@pytest.mark.slow
@pytest.mark.usefixtures("offline_convert")
@pytest.mark.parametrize("app", APPS, ids=lambda app: app.name)
def test_convert_adds_only_the_copy(app: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dependency, "_setup_script", lambda: "# a copy\n")  # packing takes long
    planned = plan_conversion(app)
    assert not planned.obstacles
    assert list(planned.changes) == [app / dependency.COPY, app / ".gitattributes"]
