"""Importing this package changes nothing in Flower, and a simulation undoes what it changes."""

from __future__ import annotations

import gc
import inspect
import subprocess
import sys
import time

import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from common.apps import initial, quadratic_app
from flower_state import changes, snapshot
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.server_free.simulation.baselines.server_runs import recorded_starts
from flwr_gossip.server_free.simulation.wrapping import wrapped
from source_tree import ROOT, module_name, source_files

MAIN = [
    "flwr_gossip.clients.mod",
    "flwr_gossip.server_free.simulation.app_folder",
    "flwr_gossip.strategies",
]
ALL = [module_name(path) for path in source_files() if not path.endswith("__main__.py")]


@pytest.mark.slow_but_first
@pytest.mark.parametrize("modules", [MAIN, ALL], ids=["main", "all"])
def test_importing_patches_nothing(modules):
    command = [sys.executable, ROOT / "tests" / "flower_state.py", *modules]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    changed, looked_up = done.stdout.splitlines()
    assert changed == "[]"
    if modules is MAIN:  # a module of a feature, such as the old API, may need them at once
        assert looked_up == "0 internal modules were looked up"


@pytest.fixture
def before(tmp_path, monkeypatch):
    """Return a snapshot from after a first run, which fills Flower's caches."""
    with timed_grid() as grid:
        FedAvg().start(grid, initial(), 1)
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    del grid
    gc.collect()  # grids that other tests have left open
    return snapshot()


def timed_grid(**network):
    return InProcessGrid(quadratic_app(), 2, network=Network(compute_s=2, **network))


class OwnLoop(FedAvg):
    def start(self, grid, initial_arrays, num_rounds=3, *, rate=0.1):
        for round in range(1, num_rounds + 1):
            config = ConfigRecord({"rate": rate})
            grid.send_and_receive(super().configure_train(round, initial_arrays, config, grid))
        return Result(initial_arrays)


@pytest.mark.parametrize("kind", [FedAvg, OwnLoop])
def test_a_grid_that_is_made_in_the_call_times_and_records_it(kind, before, tmp_path):
    result = kind().start(grid=timed_grid(), initial_arrays=initial())
    assert result.simulated_seconds == 6
    (folder,) = tmp_path.iterdir()
    assert [row.round for row in read_run(folder).rounds] == [1, 2, 3]
    gc.collect()
    assert changes(before) == []


def test_the_last_of_several_grids_restores_flower(before):
    signature = inspect.signature(Strategy.start)
    first, second = timed_grid(), timed_grid()
    assert inspect.signature(Strategy.start) == signature
    first.close()
    assert FedAvg().start(second, initial(), 1).simulated_seconds == 2
    assert any("Strategy.start" in path for path in changes(before))
    second.close()
    assert changes(before) == []


def test_a_grid_without_a_network_wraps_only_while_it_is_recorded(before):
    code = Strategy.start.__code__
    with InProcessGrid(quadratic_app(), 2) as grid:
        assert Strategy.start.__code__ is code
        with pytest.raises(KeyError), recorded_starts(grid):
            raise KeyError
    assert changes(before) == []


def test_a_dropped_grid_gives_sleep_back(before):
    def poll(grid):
        return grid.get_node_ids() or time.sleep(1)

    grid = timed_grid(availability=OnlineTrace({0: [(0, 9)], 1: [(5, 9)]}))
    poll(grid)
    assert "time.sleep" in changes(before)
    del grid
    gc.collect()
    assert changes(before) == []


def test_a_wrapped_function_keeps_its_closure_and_defaults():
    offset = 10

    def add(one, two=2, *, three=3):
        return one + two + three + offset

    with wrapped(add, lambda original, *args, **kwargs: -original(*args, **kwargs)):
        assert (add(1), add(1, 1, three=1)) == (-16, -13)
    assert (add(1), vars(add), add.__kwdefaults__) == (16, {}, {"three": 3})
