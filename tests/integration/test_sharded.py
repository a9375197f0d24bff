"""Test grids in several processes: on this machine, and on a Ray cluster of two machines.

The machines are network namespaces, as in ``test_machines.py``.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnOff, ShardedGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import initial, local_update, play, quadratic_app, to_vector
from support.code_blocks import blocks_of
from support.machines import Machine, machines, why_not
from support.reference import dense
from support.simulated_apps import run_command
from support.source_tree import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore:Tip. In future versions of Ray:FutureWarning"),
    pytest.mark.xdist_group("simulation"),
]

REASON = why_not()
NODES, ROUNDS = 9, 8

STRATEGIES: dict[str, Callable[[], Decentralized]] = {
    "ring": lambda: Gossip("ring"),
    "time-varying": lambda: Gossip("one-peer-exponential"),
    "teleportation": lambda: Teleportation(4),
    "momentum": lambda: Teleportation(4, momentum=0.9),
    "exact-diffusion": lambda: Gossip(algorithm="exact-diffusion"),
    "overlap": lambda: Gossip(overlap=True, momentum=0.9),
    "private": lambda: Gossip("ring", private=["b"]),
    "averages": lambda: Teleportation(4, average_every=3),
}


@pytest.fixture(scope="module", autouse=True)
def _ray() -> Iterator[None]:
    """Start Ray on this machine, with workers that find the modules of the tests."""
    import ray

    ray.init(
        address="local",
        num_cpus=2,
        object_store_memory=200_000_000,
        include_dashboard=False,
        runtime_env={"env_vars": {"PYTHONPATH": paths()}},
    )
    yield
    ray.shutdown()


class TestOneGrid:
    """Its shards take long to start, and must end before other tests need their cores."""

    @pytest.fixture(scope="class")
    @classmethod
    def grid(cls) -> Iterator[ShardedGrid]:
        with ShardedGrid(quadratic_app(), NODES, shards=2) as grid:
            yield grid

    @pytest.mark.parametrize("name", STRATEGIES)
    def test_the_numbers_are_those_of_a_single_process(self, name: str, grid: ShardedGrid) -> None:
        one = play(STRATEGIES[name](), quadratic_app(), NODES, ROUNDS, initial("float64"))
        sharded = STRATEGIES[name]().start(grid, initial("float64"), ROUNDS)
        np.testing.assert_array_equal(to_vector(sharded.arrays), to_vector(one.arrays))
        assert sharded.evaluate_metrics_clientapp == one.evaluate_metrics_clientapp
        assert sharded.train_metrics_clientapp == one.train_metrics_clientapp
        assert sharded.consensus_distance == one.consensus_distance
        assert not sharded.missing_models and not sharded.failures

    def test_a_grid_can_train_several_times(self, grid: ShardedGrid) -> None:
        for rounds in (ROUNDS, 3):
            result = Gossip("ring").start(grid, initial("float64"), rounds)
            assert not result.missing_models
            check_reference(result, rounds)


def test_a_server_takes_the_simulated_time_of_a_single_process() -> None:
    network = Network.mobile(availability=OnOff(20, 10), loss_probability=0.1)
    found = []
    for kind in (InProcessGrid, ShardedGrid):
        with kind(quadratic_app(), NODES, network=network, max_seconds=60) as grid:
            found.append(FedAvg().start(grid, initial("float64"), 1000))
    assert 45 < found[0].simulated_seconds == found[1].simulated_seconds <= 60
    np.testing.assert_allclose(to_vector(found[0].arrays), to_vector(found[1].arrays))


def test_a_model_grows_in_a_later_round() -> None:
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message: Message, context: Context) -> Message:
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        grown = np.append(model / 2, context.node_config["partition-id"])
        records = {"arrays": ArrayRecord([grown]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(records), reply_to=message)

    def final(strategy: Any, grid: Any) -> np.ndarray:
        with grid:
            result = strategy.start(grid, ArrayRecord([np.ones(2)]), 3)
        return result.arrays.to_numpy_ndarrays()[0]

    found = final(serverless(FedAvg(fraction_evaluate=0.0)), ShardedGrid(app, NODES, shards=2))
    right = final(FedAvg(fraction_evaluate=0.0), InProcessGrid(app, NODES))
    np.testing.assert_allclose(found, right)


def test_gossip_on_a_network_gives_the_numbers_of_a_single_process() -> None:
    network = Network.mobile(availability=OnOff(8, 8), loss_probability=0.1)
    with ShardedGrid(quadratic_app(), NODES, shards=2, network=network) as grid:
        for staleness in (0, 2):
            strategy = Gossip(max_staleness=staleness, peer_timeout=1.0)
            sharded = strategy.start(grid, initial(), 14)
            one = play(strategy, quadratic_app(), NODES, 14, grid={"network": network})
            assert (sharded.digest, sharded.simulated_seconds) == (
                one.digest,
                one.simulated_seconds,
            )
            assert sharded.missing_models == one.missing_models != []


def test_a_shard_that_dies_is_started_again() -> None:
    import ray

    with ShardedGrid(quadratic_app(), NODES, shards=2) as grid:

        def should_stop(round: int, result: GossipResult) -> bool:
            if round == 3:
                ray.kill(grid._workers[1].actor)
            if started := grid._workers[1].started:
                ray.get(started, timeout=600)  # else the run might end before the new process is up
            return False

        strategy = Gossip("ring", evaluate_every=1)
        result = strategy.start(grid, initial("float64"), 12, should_stop=should_stop)
    assert result.failures.keys() == set(range(4, NODES))
    assert {reasons[0] for reasons in result.failures.values()} == {"its shard has died"}
    assert result.plan is not None and len(result.plan.live[-1][1]) == NODES  # all are back
    back = result.plan.live[-1][0]
    # None of their neighbours was live. Node 6 is as far from 3 as from 0, and takes the first.
    nearest = {node: [one.node for one in result.plan.sources(node, back)] for node in (5, 6, 7)}
    assert nearest == {5: [3], 6: [0], 7: [0]}
    check_reference(result, 12)


def test_a_shard_that_runs_out_of_memory_is_started_again(monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    get, errors = ray.get, [ray.exceptions.OutOfMemoryError("killed by the memory monitor")]

    def get_or_fail(reference: Any, **options: Any) -> Any:
        found = get(reference, **options)
        if errors and isinstance(found, list) and grid.peer.training:  # replies of a round
            raise errors.pop()
        return found

    with ShardedGrid(quadratic_app(), NODES, shards=2) as grid:
        monkeypatch.setattr(ray, "get", get_or_fail)
        result = Gossip("ring").start(grid, initial("float64"), 3)
    assert {reasons[0] for reasons in result.failures.values()} == {"its shard has died"}
    assert result.served_round == 3


def test_the_sweep_in_the_documentation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray

    monkeypatch.setenv("RAY_ADDRESS", ray.get_runtime_context().gcs_address)
    monkeypatch.chdir(tmp_path)
    run_command(["new", "my-app"])
    (block,) = [b for b in blocks_of(ROOT / "docs" / "simulate.md") if "import tune" in b.code]
    (tmp_path / block.title).write_text(block.code)
    printed = subprocess.check_output([sys.executable, block.title], text=True)
    accuracies = re.findall(r"(?m)^\d +[a-z-]+ +0\.[13] +([\d.]+)$", printed)
    assert len(set(accuracies)) == 4, printed
    assert min(map(float, accuracies)) > 0.5


def test_more_shards_than_cores_are_refused() -> None:
    with pytest.raises(PlanError, match=r"shards must be between 1 and 2, got 3"):
        ShardedGrid(quadratic_app(), NODES, shards=3)


def check_reference(result: GossipResult, rounds: int) -> None:
    """Compare the final model with the dense reference, with the same models missing."""
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    models = dense(result.plan, to_vector(initial("float64")), local_update, rounds, missing)
    mean = models[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), mean, rtol=1e-10, atol=1e-12)


@contextmanager
def ray_node(machine: Machine, folder: Path, *options: str) -> Iterator[None]:
    """Run a node of a Ray cluster on a machine."""
    command = [
        *(str(Path(sys.executable).with_name("ray")), "start", "--block", "--num-cpus=1"),
        *(f"--node-ip-address={machine.address}", "--object-store-memory=200000000"),
        *("--disable-usage-stats", *options),
    ]
    settings = {  # Ray's own limits would take a minute
        "RAY_health_check_initial_delay_ms": "5000",
        "RAY_health_check_period_ms": "2000",
        "RAY_health_check_timeout_ms": "10000",
        "RAY_health_check_failure_threshold": "3",
        "RAY_USAGE_STATS_REPORT_URL": "",  # `ray start` would report that its statistics are off
    }
    log = folder / f"{machine.name}.log"
    with log.open("w") as output, machine.inside():
        process = subprocess.Popen(
            command,
            stdout=output,
            stderr=subprocess.STDOUT,
            env=os.environ | settings,
            start_new_session=True,
        )
    try:
        while "Ray runtime started" not in log.read_text():
            assert process.poll() is None, log.read_text()
            time.sleep(0.2)
        yield
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.skipif(REASON is not None, reason=f"no network namespaces: {REASON}")
def test_a_cluster_goes_on_without_a_machine_that_was_cut_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Until then, its numbers are those of the reference too."""
    with machines(["ray-a", "ray-b"]) as network, TemporaryDirectory(dir="/tmp") as folder:
        # In the usual folder, other programs would find this cluster and connect to it. The path
        # must be short, as there are sockets in it.
        monkeypatch.setenv("RAY_TMPDIR", folder)
        one, other = network.all
        head = f"{one.address}:6379"
        with (
            ray_node(one, tmp_path, "--head", "--port=6379", "--include-dashboard=false"),
            ray_node(other, tmp_path, f"--address={head}"),
        ):
            with one.inside():
                driver = subprocess.Popen(
                    [sys.executable, __file__, str(tmp_path / "result.json")],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                    env=os.environ | {"RAY_ADDRESS": head, "PYTHONPATH": paths()},
                )
            assert driver.stdin is not None and driver.stdout is not None
            for line in driver.stdout:
                if line == "round 4\n":
                    network.unplug(other)
                    driver.stdin.close()
            assert driver.wait() == 0
    content = json.loads((tmp_path / "result.json").read_text())
    result = GossipResult(plan=Plan.from_json(content["plan"]))
    assert len(content["machines"]) == 2
    assert len(content["failures"]) in (4, 5)
    missing = {tuple(one) for one in content["missing"]}
    assert result.plan is not None
    models = dense(result.plan, to_vector(initial("float64")), local_update, ROUNDS, missing)
    mean = models[content["slots"]].mean(axis=0)
    np.testing.assert_allclose(content["model"], mean, rtol=1e-10, atol=1e-12)


def paths() -> str:
    """Return the PYTHONPATH of the driver and its shards."""
    folders = [ROOT / "tests", ROOT / "examples"]
    return os.pathsep.join([*map(str, folders), os.environ.get("PYTHONPATH", "")])


def main(file: Path) -> None:
    """Train on the cluster of RAY_ADDRESS, and write the result."""
    import ray

    ray.init(runtime_env={"env_vars": {"PYTHONPATH": paths()}}, log_to_driver=False)
    with ShardedGrid(quadratic_app(), NODES, shards=2) as grid:
        places = ray.get([worker.actor.machine.remote() for worker in grid._workers])

        def on_round(round: int, result: GossipResult) -> None:
            print(f"round {round}", flush=True)
            if round == 4:
                sys.stdin.read()  # until the test has cut the machine off

        result = Gossip("ring").start(grid, initial("float64"), ROUNDS, on_round=on_round)
    assert result.plan is not None
    content = {
        "machines": places,
        "plan": result.plan.to_json(),
        "failures": list(result.failures),
        "missing": [(one.reader_slot, one.round, one.slot) for one in result.missing_models],
        "slots": result.served_slots,
        "model": to_vector(result.arrays).tolist(),
    }
    file.write_text(json.dumps(content))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
