"""A client is not taken for a part of the ServerApp because their host names and PIDs are equal."""

import itertools
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest

from flwr_gossip.strategies import Gossip, TeleportationSearch
from support.apps import TIMEOUT_S, initial, peers, play, quadratic_app, to_vector
from support.logs import warnings_in
from support.process_grid import ProcessGrid, machines

NO_PAUSES = "its sites cannot pause"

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
def test_clients_with_the_server_apps_host_name_and_pid_get_leases(caplog):
    strategy = Gossip("complete", evaluate_every=1, fraction_evaluate=0.0, weighting="equal")
    twin = (socket.gethostname(), os.getpid())
    with machines(2) as (_, sites), ProcessGrid(sites, twin_of, twin) as grid:
        del grid.max_workers  # Flower's grid does not say how its clients run
        result = strategy.start(grid, initial(), 2, TIMEOUT_S, evaluate_fn=lambda *_: None)
    assert set(to_vector(result.arrays)) == {2}  # one process has trained both rounds
    assert NO_PAUSES not in caplog.text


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


@pytest.mark.parametrize(
    "strategy", [Gossip(), TeleportationSearch(metric="first", maximize=False)]
)
def test_a_deployment_without_leases_warns_once_that_it_cannot_pause(strategy, caplog):
    with peers(2) as hosts:
        grid = {"node_config": lambda node: {"gossip-peer": hosts[node].local_address}}
        play(strategy, quadratic_app(), 2, 1, grid=grid)
    assert sum(NO_PAUSES in line for line in warnings_in(caplog)) == 1


def test_a_simulation_needs_no_pauses(caplog):
    play(Gossip(), quadratic_app(), 2, 1)
    assert NO_PAUSES not in caplog.text
