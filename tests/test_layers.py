"""The core stands without add-ons and tools. ``.importlinter`` has the rules for single imports."""

import os
import shutil
import subprocess
import sys

import pytest

from support.source_tree import ROOT

PLAIN_RUNS = """
import sys
import numpy as np
import flwr_gossip
from flwr_gossip import Gossip, Teleportation

assert flwr_gossip.__file__.startswith(sys.argv[1]), flwr_gossip.__file__
loaded = [name for name in sys.modules if name.startswith("flwr_gossip.server_free.simulation")]
assert not loaded, loaded

from support.apps import deployed, initial, local_update, peers, to_vector
from support.reference import dense

for strategy in (Gossip("ring"), Teleportation(2, "ring")):
    with peers(3) as hosts:
        result = deployed(strategy, hosts, None, 3)
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 3).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
    assert result.traffic.bytes_between_clients > 0
"""

BRIDGED_RUNS = """
from flwr.server.strategy import FedAvg
from support.flower_projects import INITIAL, Project

def flat(arrays):
    return np.concatenate([array.ravel() for array in arrays])

def train(z, node, round):
    return Project().train([z], node, round, {})[0]

# Under a server_fn: by itself, and around the project's strategy.
around = Teleportation(2, "ring", strategy=FedAvg())
for strategy in (Gossip("ring"), Teleportation(2, "ring"), around):
    arrays, history = Project(over_peers=True, rounds=3).serve(strategy)
    result = strategy.gossip_result
    expected = dense(result.plan, flat(INITIAL), train, 3).mean(axis=0)
    np.testing.assert_allclose(flat(arrays), expected, atol=1e-12)
    assert history.losses_distributed and result.traffic.bytes_between_clients > 0
"""

LIST_ADDONS = """
unused = ("shared_mean", "simulated_link", "users_mixer", "flwr_gossip.tools", "server_free.theory")
loaded = [name for name in sys.modules if name.endswith(unused)]
assert not loaded, loaded

addons = {name.split(".")[2] for name in sys.modules if name.startswith("flwr_gossip.addons.")}
print(*sorted(addons))
"""


def loaded_addons(tmp_path, deleted, runs):
    package = tmp_path / "flwr_gossip"
    shutil.copytree(ROOT / "src" / "flwr_gossip", package, ignore=lambda *_: deleted)
    path = os.pathsep.join(map(str, [tmp_path, ROOT / "tests"]))
    command = [sys.executable, "-c", runs + LIST_ADDONS, str(package)]
    variables = os.environ | {"PYTHONPATH": path}
    return subprocess.check_output(command, env=variables, cwd=tmp_path, text=True, timeout=600)


@pytest.mark.slow
def test_gossip_and_teleportation_train_over_real_peers_without_add_ons_and_tools(tmp_path):
    assert loaded_addons(tmp_path, ["addons", "tools"], PLAIN_RUNS).split() == []


@pytest.mark.slow
def test_flowers_old_server_and_a_projects_strategy_need_only_the_bridge(tmp_path):
    addons = {file.parent.name for file in ROOT.glob("src/flwr_gossip/addons/*/__init__.py")}
    deleted = [*addons - {"bridge"}, "tools"]
    assert loaded_addons(tmp_path, deleted, PLAIN_RUNS + BRIDGED_RUNS).split() == ["bridge"]


@pytest.mark.slow
def test_a_plain_run_loads_only_the_count_of_privacy(tmp_path):
    # It must see each training, and counts the shared noise of secure sums too.
    assert loaded_addons(tmp_path, [], PLAIN_RUNS).split() == ["privacy", "secure"]
