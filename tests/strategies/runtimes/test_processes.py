"""A client is not taken for a part of the ServerApp because their host names and PIDs are equal."""

import itertools
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from flwr_gossip.strategies import Gossip
from support.apps import TIMEOUT_S, initial, quadratic_app, to_vector
from support.process_grid import ProcessGrid, machines

_trainings = itertools.count(1)


def twin_of(host, pid):
    """Return an app in a container that looks like the ServerApp's. Its model counts its calls."""
    socket.gethostname = lambda: host
    os.getpid = lambda: pid
    # An app may use Ray itself, without being simulated.
    driver = SimpleNamespace(get_actor_id=lambda: None)
    ray = SimpleNamespace(is_initialized=lambda: True, get_runtime_context=lambda: driver)
    sys.modules["ray"] = ray
    return quadratic_app(update=lambda z, node, round: np.full_like(z, next(_trainings)))


@pytest.mark.slow
def test_clients_with_the_server_apps_host_name_and_pid_get_leases():
    strategy = Gossip("complete", evaluate_every=1, fraction_evaluate=0.0, weighting="equal")
    twin = (socket.gethostname(), os.getpid())
    with machines(2) as (_, sites), ProcessGrid(sites, twin_of, twin) as grid:
        del grid.max_workers  # Flower's grid does not say how its clients run
        result = strategy.start(grid, initial(), 2, TIMEOUT_S, evaluate_fn=lambda *_: None)
    assert set(to_vector(result.arrays)) == {2}  # one process has trained both rounds


FORK = """
import os
from flwr_gossip.server_free.support.platforms import this_process

os.getpid = lambda: 1  # as in a new PID namespace
parent = this_process()
if os.fork() == 0:
    os._exit(int(this_process() == parent))
assert os.wait()[1] == 0
assert this_process() == parent
"""


@pytest.mark.slow
def test_a_forked_process_has_another_id():
    subprocess.run([sys.executable, "-c", FORK], check=True)
