"""Measure a masked round whose mean the strategy reads, beside another version. Linux only.

Four sites on loopback each have a peer process with TLS and a store, and a client process. The run
has a checkpoint, as under ``flwr-gossip run``. The training only adds random numbers, half of whose
variance all sites share. The cases:

``evaluate_fn``, ``subclass``
    FedAvg with an ``evaluate_fn``, and a subclass that reads the mean in ``aggregate_train``. With
    ``, sampled``, three of the four sites train in each round.
``int8``
    FedAvg with an ``evaluate_fn`` and ``update:int8``, on the arrays of a ResNet-18.

All figures are for one round. The CPU time is that of all processes, and leaves out the first three
rounds. The bytes are the difference between a run and one of only three rounds. The versions take
turns, and the table has the medians. ``--baseline`` is a folder that contains ``flwr_gossip``:

    mkdir /tmp/before && git archive COMMIT | tar -x -C /tmp/before
    python benchmarks/masked_reads.py [--baseline /tmp/before/src] [--quick] [--cases int8]
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import random
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

import flwr_gossip
from flwr_gossip import gossip_mod, serverless
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from support.process_grid import Machine, ProcessGrid

CASES = ("evaluate_fn", "evaluate_fn, sampled", "subclass", "subclass, sampled", "int8")
COLUMNS = ("between peers, MB", "through the ServerApp, MB", "all bytes, MB", "CPU, s")
EXAMPLES = (100, 300, 700, 200)
NUM_ARRAYS = 20
FIRST_ROUNDS = 3
"""These connect the sites, and show the ServerApp that the strategy reads each mean."""
STEP = 1e-3
DIRECT: Any = SimpleNamespace(line=lambda port: SimpleNamespace(address=f"127.0.0.1:{port}"))
"""A network without proxies."""

Model = dict[str, np.ndarray]


def dense(parameters: int) -> Model:
    """Return a float32 model of equal arrays."""
    rng, size = np.random.default_rng(0), parameters // NUM_ARRAYS
    return {f"{n}.weight": 0.05 * rng.standard_normal(size, np.float32) for n in range(NUM_ARRAYS)}


def resnet18(width: int) -> Model:
    """Return the arrays of a new ResNet-18 for 1,000 classes, whose usual ``width`` is 64."""
    rng, model = np.random.default_rng(0), {}

    def convolution(name: str, inputs: int, outputs: int, size: int) -> None:
        weights = rng.standard_normal((outputs, inputs, size, size), np.float32)
        model[f"{name}.weight"] = weights * (2 / (outputs * size**2)) ** 0.5
        for part, value in (("weight", 1), ("bias", 0), ("running_mean", 0), ("running_var", 1)):
            model[f"{name}.bn.{part}"] = np.full(outputs, value, np.float32)
        model[f"{name}.bn.num_batches_tracked"] = np.array(0)

    convolution("stem", 3, width, 7)
    inputs = width
    for block in range(8):
        outputs = width << block // 2
        convolution(f"{block}.conv1", inputs, outputs, 3)
        convolution(f"{block}.conv2", outputs, outputs, 3)
        if inputs != outputs:
            convolution(f"{block}.downsample", inputs, outputs, 1)
        inputs = outputs
    for part, shape in (("weight", (1000, inputs)), ("bias", (1000,))):
        model[f"fc.{part}"] = (rng.uniform(-1, 1, shape) / inputs**0.5).astype(np.float32)
    return model


def make_app() -> ClientApp:
    """Return an app whose training costs little beside the exchange."""
    app = ClientApp(mods=[gossip_mod])
    numbers = STEP * np.random.default_rng(0).standard_normal(1 << 16, np.float32)

    def change(shape: tuple[int, ...], *seed: int) -> np.ndarray:
        return np.resize(np.roll(numbers, np.random.default_rng(seed).integers(1 << 16)), shape)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        site = int(context.node_config["partition-id"])
        round = int(message.content.config_records["config"]["server-round"])  # type: ignore[arg-type]
        arrays = ArrayRecord()
        for index, (name, given) in enumerate(message.content.array_records["arrays"].items()):
            array = given.numpy()
            if array.dtype.kind == "f":
                array = array + change(array.shape, index, round)
                array += change(array.shape, index, round, 1 + site)
            else:
                array = np.asarray(array + 10)
            arrays[name] = Array(array)
        metrics = MetricRecord({"num-examples": EXAMPLES[site]})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)

    return app


def make_peer(folder: Path, **options: Any) -> PeerHost:
    """Return a peer like that of ``flwr-gossip join``."""
    return PeerHost(store=Store(folder / "store"), own_key=True, **options)


def cpu_s() -> float:
    """Return the CPU time of this process and all its descendants, also those that have ended."""
    children, ticks = defaultdict(list), {}
    for file in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):  # it has ended, and counts for its parent
            pid, fields = int(file.parent.name), file.read_text().rpartition(")")[2].split()
            children[int(fields[1])].append(pid)
            ticks[pid] = sum(map(int, fields[11:15]))
    family = [os.getpid()]
    for pid in family:
        family += children[pid]
    return sum(ticks[pid] for pid in family) / os.sysconf("SC_CLK_TCK")


def run(case: str, model: Model, rounds: int) -> tuple[np.ndarray, list[float]]:
    """Return a run's bytes between peers and through the ServerApp, and its CPU time by round."""
    times: list[float] = []
    note: Callable[[float], None] = times.append  # a checkpoint would store a list in a closure

    def read(round: int, arrays: ArrayRecord) -> None:
        arrays.to_numpy_ndarrays()
        if round:
            note(cpu_s())

    class Reading(FedAvg):
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            arrays, metrics = super().aggregate_train(server_round, replies)
            read(server_round, arrays or ArrayRecord())
            return arrays, metrics

    is_subclass = case.startswith("subclass")
    fraction = 0.75 if case.endswith("sampled") else 1.0
    strategy = (Reading if is_subclass else FedAvg)(fraction_train=fraction, fraction_evaluate=0.0)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        sites = []
        for _ in EXAMPLES:
            own = Path(tempfile.mkdtemp(dir=folder))
            sites.append(Machine(own, DIRECT, {"folder": own}, make_peer=make_peer))
            stack.callback(sites[-1].stop)
            sites[-1].start_peer()
        grid = stack.enter_context(ProcessGrid(sites, make_app, ()))
        codec = "update:int8" if case == "int8" else "none"
        wrapped = serverless(strategy, codec=codec, folder="", checkpoint=folder / "checkpoint")
        initial = ArrayRecord({name: Array(array) for name, array in model.items()})
        random.seed(0)  # all runs have the same samples
        result = wrapped.start(grid, initial, rounds, evaluate_fn=None if is_subclass else read)
    if result.missing_models or result.failures:
        sys.exit(f"The run had faults: {result.missing_models or result.failures}")
    traffic = result.traffic
    return np.array([traffic.bytes_between_clients, traffic.bytes_through_server]), times


def measure(case: str, options: argparse.Namespace) -> list[float]:
    """Return the ``COLUMNS`` for the version that this process has imported."""
    if case == "int8":
        model = resnet18(4 if options.quick else 64)
    else:
        model = dense(100_000 if options.quick else options.parameters)
    short, _ = run(case, model, FIRST_ROUNDS)
    long, times = run(case, model, FIRST_ROUNDS + options.rounds)
    between, through = (long - short) / options.rounds / 1e6
    seconds = (times[-1] - times[FIRST_ROUNDS - 1]) / options.rounds
    return [between, through, between + through, seconds]


def measure_version(source: Path, case: str) -> list[float]:
    """Return the ``COLUMNS`` from a process that imports the package from ``source``."""
    command = [sys.executable, __file__, *sys.argv[1:], "--only", case]
    environment = os.environ | {"PYTHONPATH": str(source)}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    imported, figures = json.loads(done.stdout.splitlines()[-1])
    if Path(imported) != source:
        sys.exit(f"{source} has no package flwr_gossip: give the src folder of a checkout.")
    return list(figures)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--baseline", type=Path, help="the src folder of another version")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--parameters", type=int, default=10_000_000)
    parser.add_argument("--rounds", type=int, default=6, help="that are measured")
    parser.add_argument("--repeat", type=int, default=1, help="measurements of each version")
    parser.add_argument("--quick", action="store_true", help="tiny models")
    parser.add_argument("--only", help=argparse.SUPPRESS)
    options = parser.parse_args()
    source = Path(flwr_gossip.__file__).parents[1]
    if options.only:
        logging.getLogger("flwr").setLevel(logging.ERROR)
        print(json.dumps([str(source), measure(options.only, options)]))
        return

    versions = {"baseline": options.baseline.absolute()} if options.baseline else {}
    versions["this"] = source
    table = Table("case", "version", *COLUMNS)
    for case in options.cases:
        turns = [
            [measure_version(folder, case) for folder in versions.values()]
            for _ in range(options.repeat)
        ]
        rows = dict(zip(versions, np.median(turns, axis=0), strict=True))
        if options.baseline:
            rows["ratio"] = rows["this"] / rows["baseline"]
        for name, figures in rows.items():
            table.add_row(case, name, *(f"{figure:.3f}" for figure in figures))
        table.add_section()
    Console(width=120).print(table)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the sites, which share the cores
    main()
