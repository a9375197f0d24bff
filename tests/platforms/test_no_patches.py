"""Importing this package changes nothing in Flower, and a simulation undoes what it changes."""

from __future__ import annotations

import gc
import inspect
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from math import inf
from threading import Event
from time import sleep

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerConfig, SimpleClientManager
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from flwr_gossip.server_free.flower_internals import start_grid
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.server_free.simulation.baselines.flower_loops import recorded_starts
from flwr_gossip.server_free.support.patching import wrapped
from support.apps import initial, quadratic_app
from support.flower_state import changes, snapshot
from support.source_tree import ROOT, module_name, source_files

MAIN = [
    "flwr_gossip.addons.bridge.choice",
    "flwr_gossip.clients.mod",
    "flwr_gossip.server_free.simulation.app_folder",
    "flwr_gossip.strategies",
]
ALL = [module_name(path) for path in source_files() if not path.endswith("__main__.py")]


@pytest.mark.slow
@pytest.mark.parametrize("modules", [MAIN, ALL], ids=["main", "all"])
def test_importing_patches_nothing(modules):
    command = [sys.executable, ROOT / "tests" / "support" / "flower_state.py", *modules]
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
@pytest.mark.slow
def test_a_grid_that_is_made_in_the_call_times_and_records_it(kind, before, tmp_path):
    result = kind().start(grid=timed_grid(), initial_arrays=initial())
    assert result.simulated_seconds == 6
    (folder,) = tmp_path.iterdir()
    assert [row.round for row in read_run(folder).rounds] == [1, 2, 3]
    gc.collect()
    assert changes(before) == []


@pytest.mark.slow
def test_the_last_of_several_grids_restores_flower(before):
    signature = inspect.signature(Strategy.start)
    first, second = timed_grid(), timed_grid()
    assert inspect.signature(Strategy.start) == signature
    first.close()
    assert FedAvg().start(second, initial(), 1).simulated_seconds == 2
    assert any("Strategy.start" in path for path in changes(before))
    second.close()
    assert changes(before) == []


@pytest.mark.slow
def test_a_grid_without_a_network_wraps_only_while_it_is_recorded(before):
    code = Strategy.start.__code__
    with InProcessGrid(quadratic_app(), 2) as grid:
        assert Strategy.start.__code__ is code
        with pytest.raises(KeyError), recorded_starts(grid):
            raise KeyError
    assert changes(before) == []


@pytest.mark.slow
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


def late_node_grid():
    return timed_grid(availability=OnlineTrace({0: [(0, inf)], 1: [(5e4, inf)]}))


@pytest.mark.parametrize("closed_first", [0, 1])
@pytest.mark.slow
def test_two_grids_that_replace_sleep_give_it_back_in_any_order(before, closed_first):
    def poll(grid):
        return grid.get_node_ids() or time.sleep(1)

    grids = [late_node_grid(), late_node_grid()]
    for grid in grids:
        poll(grid)
    grids.pop(closed_first).close()
    assert "time.sleep" in changes(before)
    grids.pop().close()
    assert changes(before) == []


@pytest.mark.slow
def test_a_name_that_was_imported_from_time_is_replaced_and_restored(before):
    def poll(grid):
        return grid.get_node_ids() or time.sleep(1)

    with late_node_grid() as other, late_node_grid() as grid:
        poll(other)
        for _ in range(3):
            num_online = len(grid.get_node_ids())
            if num_online < 2:
                sleep(0.001)
        assert num_online == 2
    assert sleep is time.sleep
    assert changes(before) == []


@pytest.mark.parametrize("error", [KeyError, KeyboardInterrupt])
@pytest.mark.slow
def test_an_error_in_a_run_leaves_no_patch(before, tmp_path, error):
    class Failing(FedAvg):
        def configure_train(self, server_round, arrays, config, grid):
            if len(grid.get_node_ids()) < 2:
                raise error
            time.sleep(1)

    with late_node_grid() as grid:
        with pytest.raises(error):
            Failing().start(grid, initial())
        assert "time.sleep" not in changes(before)
    assert changes(before) == []
    (run,) = map(read_run, tmp_path.iterdir())
    assert run.config.status == "failed"


@pytest.mark.slow
def test_a_run_inside_of_another_has_its_own_clock_and_folder(before, tmp_path):
    inner = []

    def evaluate_fn(round, arrays):
        if round == 1:
            with timed_grid() as grid:
                inner.append(FedAvg().start(grid, arrays, 1).simulated_seconds)

    with timed_grid() as grid:
        outer = FedAvg().start(grid, initial(), 3, evaluate_fn=evaluate_fn).simulated_seconds
    assert (inner, outer) == ([2], 6)
    assert sorted(len(read_run(one).rounds) for one in tmp_path.iterdir()) == [1, 3]
    assert changes(before) == []


def overlapping(run):
    """Call ``run(rounds, pause)`` in two threads; the first to begin is the first to end."""
    first_began, second_began, first_ended = Event(), Event(), Event()

    def pause(reached, awaited):
        reached.set()
        assert awaited.wait(60)

    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(run, 1, partial(pause, first_began, second_began))
        first.add_done_callback(lambda _: first_ended.set())
        assert first_began.wait(60)
        second = pool.submit(run, 2, partial(pause, second_began, first_ended))
        first.result()
        second.result()


@pytest.mark.slow
def test_runs_in_two_threads_record_their_own_grids(before, tmp_path):
    def run(rounds, pause):
        with InProcessGrid(quadratic_app(), 1 + rounds) as grid, recorded_starts(grid):
            pause()
            FedAvg().start(grid, initial(), rounds)

    overlapping(run)
    runs = map(read_run, tmp_path.iterdir())
    assert sorted((len(run.rounds), run.config.num_nodes) for run in runs) == [(1, 2), (2, 3)]
    assert changes(before) == []


class OldClient(NumPyClient):
    def fit(self, parameters, config):
        return parameters, 1, {}


@pytest.mark.slow
def test_old_strategies_of_one_class_in_two_threads_leave_it_as_it_was(before, tmp_path):
    def run(rounds, pause):
        def evaluate_fn(round, arrays, config):
            pause()
            return rounds, {}

        model = ndarrays_to_parameters([np.zeros(2)])
        strategy = OldFedAvg(evaluate_fn=evaluate_fn, initial_parameters=model, fraction_evaluate=0)
        manager = SimpleClientManager()
        app = ClientApp(lambda context: OldClient().to_client())
        with InProcessGrid(app, 2, network=Network()) as grid:
            config = ServerConfig(rounds)
            start_grid(grid=grid, strategy=strategy, client_manager=manager, config=config)
        assert "wait_for" not in vars(manager)

    overlapping(run)
    runs = map(read_run, tmp_path.iterdir())
    losses = [[row.metrics["loss"] for row in run.server_evaluations] for run in runs]
    assert sorted(losses) == [[1, 1], [2, 2, 2]]
    assert changes(before) == []


def test_only_one_file_of_the_simulators_patches():
    patching = re.compile(r"unittest\.mock|\bsetattr\(|\.__code__ =|vars\(time\)|\bsleep\W* = ")
    files = [path for path in source_files() if path.startswith("server_free/simulation/")]
    found = [path for path in files if patching.search((ROOT / path).read_text())]
    assert found == ["server_free/simulation/baselines/patches.py"]
