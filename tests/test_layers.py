"""The core stands without the tools. ``.importlinter`` has the rules for single imports."""

import os
import shutil
import subprocess
import sys

import pytest

from source_tree import ROOT

PROGRAM = """
import sys
import numpy as np
import flwr_gossip
from flwr_gossip import Gossip, Teleportation

assert flwr_gossip.__file__.startswith(sys.argv[1]), flwr_gossip.__file__
loaded = [name for name in sys.modules if name.startswith("flwr_gossip.server_free.simulation")]
assert not loaded, loaded

from common.apps import deployed, initial, local_update, peers, to_vector
from common.reference import dense

for strategy in (Gossip("ring"), Teleportation(2)):
    with peers(3) as hosts:
        result = deployed(strategy, hosts, None, 3)
    expected = dense(result.plan, to_vector(initial("float64")), local_update, 3).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
    assert result.traffic.bytes_between_clients > 0
"""


@pytest.mark.slow
def test_gossip_and_teleportation_train_over_real_peers_with_the_tools_deleted(tmp_path):
    package = tmp_path / "flwr_gossip"
    shutil.copytree(ROOT / "src" / "flwr_gossip", package)
    shutil.rmtree(package / "tools")
    path = os.pathsep.join(map(str, [tmp_path, ROOT / "benchmarks"]))
    command = [sys.executable, "-c", PROGRAM, str(package)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, cwd=tmp_path, check=True)
