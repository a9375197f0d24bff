"""Two rules of examples/own_rules on four real SuperNodes give the digest of a simulation."""

import re
import shutil

import pytest

from flwr_gossip.server_free.simulation import InProcessGrid
from integration.processes import server_app_killer
from own_rules import client_app, server_app
from support.local_flower import run_app, superlink, supernodes
from support.source_tree import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NODES = 4
ANNOUNCING = """
import os
print("ServerApp process", os.getpid(), flush=True)

def announce(self, server_round, *arguments, decide=rules.Similar.configure_round):
    print("deciding on round", server_round, flush=True)
    if server_round == 5 and not self.settings.resume:
        __import__("time").sleep(300)  # until it is killed
    return decide(self, server_round, *arguments)

rules.Similar.configure_round = announce
"""


@pytest.fixture(scope="module")
def link():
    with superlink() as link, supernodes(link, NODES, peers=True):
        yield link


def config_of(rule):
    return {"rule": rule, "plain": False, "seed": 1, "nodes": NODES, "num-server-rounds": 8}


def simulated_digest(config):
    with InProcessGrid(client_app.app, NODES, run_config=config) as grid:
        return server_app.train(grid, config).digest


def test_a_mixer(link):
    config = config_of("loss-weighted")
    text = run_app(ROOT / "examples" / "own_rules", link, config).text
    assert "runtime: deployment" in text
    assert f"digest {simulated_digest(config)}" in text


def test_own_rounds_with_a_killed_server_app(link, tmp_path):
    app = shutil.copytree(ROOT / "examples" / "own_rules", tmp_path / "app")
    with (app / "own_rules" / "server_app.py").open("a") as file:
        file.write(ANNOUNCING)
    config = config_of("similar") | {"checkpoint": str(tmp_path / "checkpoint")}
    killer = server_app_killer("deciding on round 5")

    def kill(line):
        killer(line)
        if "deciding on round 5" in line:
            raise InterruptedError  # Flower would notice the death only after a minute

    with pytest.raises(InterruptedError):
        run_app(app, link, config, on_line=kill)
    text = run_app(app, link, config).text
    assert re.findall(r"deciding on round (\d+)", text) == ["5", "6", "7", "8"]
    assert f"digest {simulated_digest(config)}" in text
