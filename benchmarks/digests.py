"""Print the digests of a fixed set of runs, to show that a change of the code changes no number.

Run it before and after the change, on the same machine, and compare the outputs with ``diff``. A
digest covers the final model and all metrics. The runtimes in one process try every pair of
algorithm and codec, and the others each algorithm and each codec once. ``options`` covers the
add-ons: ``serverless`` with and without masks, secure sums, ``wait_for``, ``robust``, failing nodes
and a resume.

    python benchmarks/digests.py [RUNTIME ...]
"""

from __future__ import annotations

import argparse
import logging
import random
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from flwr.app import Context, Message, MessageType
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, Result

from common.digest_app import fixed_runs
from common.digest_app.fixed_runs import FEW, NODES, ROUNDS, Setting, client, play, strategy_for
from flwr_gossip import Gossip, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import simulation
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from support.apps import over_grpc, peers
from support.local_flower import SuperLink, run_app, simulation_superlink, superlink, supernodes

SERVERLESS: dict[str, Callable[..., Any]] = {
    "serverless": lambda **options: serverless(FedAvg(), **options),
    "sampling": lambda **options: serverless(FedAvg(fraction_train=0.75), seed=1, **options),
    "optimizer": lambda **options: serverless(FedAdam(), **options),
}
OPTIONS: dict[str, Callable[..., Any]] = {
    "ring": partial(Gossip, "ring"),
    "teleportation": partial(Teleportation, 2, "one-peer-exponential"),
    "examples": partial(Gossip, "complete", weighting="examples"),
    "robust": partial(Gossip, robust=1),
    "secure": partial(Gossip, "complete", secure=True),
    "wait_for": partial(Gossip, "complete", wait_for=0.75),
    "default gossip": Gossip,
    "default teleportation": partial(Teleportation, 2),
    **{name: partial(make, secure=False) for name, make in SERVERLESS.items()},
    **{f"masked {name}": make for name, make in SERVERLESS.items()},
}


def all_settings() -> list[Setting]:
    """Return the settings that the strategies accept."""
    accepted = []
    for setting in product(fixed_runs.GRAPHS, fixed_runs.ALGORITHMS, fixed_runs.CODECS):
        with suppress(PlanError):
            strategy_for(setting).plan(NODES, ROUNDS)
            accepted.append(setting)
    return accepted


def sequential() -> Iterator[str]:
    with simulation.InProcessGrid(client, NODES) as grid:
        yield from play(grid, all_settings())


def threads() -> Iterator[str]:
    with simulation.InProcessGrid(client, NODES, max_workers=NODES) as grid:
        yield from play(grid, all_settings(), rounds_per_message=3)


def grpc() -> Iterator[str]:
    with peers(NODES) as hosts, simulation.InProcessGrid(client, NODES, **over_grpc(hosts)) as grid:
        yield from play(grid, all_settings(), rounds_per_message=3)


def options() -> Iterator[str]:
    slow = simulation.Network.lan(compute_s=[1.0, 1.0, 1.0, 3.0])
    with peers(NODES) as hosts, ExitStack() as stack:
        keys = [stack.enter_context(TemporaryDirectory()) for _ in range(NODES)]
        with_tls = (PeerHost(own_key=key, advertise="127.0.0.1:0") for key in keys)
        secure_hosts = list(map(stack.enter_context, with_tls))
        grids: dict[str, dict[str, Any]] = {
            "sequential": {},
            "clock": {"network": slow},
            "grpc": over_grpc(hosts),
        }
        for (place, grid), name in product(grids.items(), OPTIONS):
            if (place, name) == ("grpc", "wait_for"):  # its numbers depend on real times
                continue
            if place == "grpc" and name.startswith(("secure", "masked")):
                grid = over_grpc(secure_hosts)
            for app in (client, failing_client):
                how = "failing" if app is failing_client else "whole"
                result = trained(OPTIONS[name](folder=""), app, ROUNDS, grid)
                yield fixed_runs.digest_of((place, name, how), result)
            if place != "clock":
                with TemporaryDirectory() as folder:
                    trained(OPTIONS[name](folder="", checkpoint=folder), client, 3, grid)
                    result = trained(OPTIONS[name](folder="", resume=folder), client, ROUNDS, grid)
                yield fixed_runs.digest_of((place, name, "resumed"), result)


def trained(strategy: Any, app: ClientApp, rounds: int, grid: dict[str, Any]) -> Result:
    random.seed(0)  # Flower's strategies draw the order of the nodes
    with simulation.InProcessGrid(app, NODES, progress=False, **grid) as opened:
        return strategy.start(opened, fixed_runs.initial(), rounds)


def fail_once(message: Message, context: Context, call_next: Any) -> Message:
    """Let the training of node 1 fail in round 2."""
    is_training = message.metadata.message_type == MessageType.TRAIN
    turn = context.node_config["partition-id"], message.content["config"]["server-round"]
    if is_training and turn == (1, 2):
        raise RuntimeError("the site is down")
    return call_next(message, context)


failing_client = ClientApp(mods=[gossip_mod, fail_once])
failing_client.train()(fixed_runs.train)
failing_client.evaluate()(fixed_runs.evaluate)


def vectorized() -> Iterator[str]:
    import torch

    inputs = torch.from_numpy(np.random.default_rng(0).random((32, 300), np.float32))
    labels = torch.arange(32) % 3
    data = simulation.NodeData.from_partition(inputs, labels, np.arange(32).reshape(NODES, -1))
    for setting in all_settings():
        with suppress(PlanError):  # it has no codecs with error feedback
            torch.manual_seed(0)
            task = (torch.nn.Linear(300, 3), torch.nn.functional.cross_entropy, data)
            result = simulation.simulate(
                *task, strategy_for(setting), num_rounds=ROUNDS, learning_rate=0.1, folder=""
            )
            history = repr(result.history).encode()
            yield fixed_runs.line(setting, result.models.numpy().tobytes(), history)


def sharded() -> Iterator[str]:
    import ray

    ray.cloudpickle.register_pickle_by_value(fixed_runs)  # the shards cannot import it
    with simulation.ShardedGrid(client, NODES, shards=2) as grid:
        yield from play(grid, FEW)


def flower_simulation() -> Iterable[str]:
    with simulation_superlink(NODES) as link:
        return by_flower(link)


def deployment() -> Iterable[str]:
    with superlink() as link, supernodes(link, NODES, peers=True):
        return by_flower(link)


def by_flower(link: SuperLink) -> list[str]:
    output = run_app(Path(fixed_runs.__file__).parent, link, timeout_s=1800.0)
    return re.findall(r"digest of (.*)", output.text)


RUNTIMES: dict[str, Callable[[], Iterable[str]]] = {
    run.__name__: run
    for run in (
        sequential,
        threads,
        grpc,
        options,
        vectorized,
        sharded,
        flower_simulation,
        deployment,
    )
}


def main() -> None:
    """Print one line for each run."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("runtimes", nargs="*", help=f"default: all of {', '.join(RUNTIMES)}")
    names = parser.parse_args().runtimes or list(RUNTIMES)
    if unknown := [name for name in names if name not in RUNTIMES]:
        parser.error(f"unknown runtime {unknown[0]!r}; use one of {', '.join(RUNTIMES)}")
    logging.disable(logging.ERROR)
    for name in names:
        for text in RUNTIMES[name]():
            print(name, text, flush=True)


if __name__ == "__main__":
    main()
