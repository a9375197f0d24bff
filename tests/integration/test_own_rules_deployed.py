"""A rule of examples/own_rules on real SuperNodes gives the digest of a simulation."""

import pytest

from flwr_gossip.server_free.simulation import InProcessGrid
from integration.cases import SHARED_NODES
from own_rules import client_app, server_app
from support.local_flower import run_app
from support.source_tree import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("supernodes")]

CONFIG = {
    "rule": "similar",
    "plain": False,
    "seed": 1,
    "nodes": SHARED_NODES,
    "num-server-rounds": 4,
}


def test_rounds_that_the_server_app_decides(deployment):
    text = run_app(ROOT / "examples" / "own_rules", deployment, CONFIG).text
    assert "runtime: deployment" in text
    with InProcessGrid(client_app.app, SHARED_NODES, run_config=CONFIG) as grid:
        assert f"digest {server_app.train(grid, CONFIG).digest}" in text
