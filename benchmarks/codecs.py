"""Measure the error, the traffic and the speed of each codec.

The problem is f_i(x) = 1/2 ||x - b_i||^2 on 25 nodes, with gradient noise and heterogeneity of
variance 1. This is the setting of ``reproduce_teleportation.py quadratics``, but the optimum is not
at 0, where small numbers would be rounded without error. The second part has no noise and equal
nodes, so that exact models reach the optimum: the remaining error is the error floor of the codec.
Models are float32, compressed by the package's own code, and mixed densely.

There, the mean squared distance from the optimum starts at 10. It ends at 2e-12 without a codec and
with the "choco" codecs, at 5e-07 with "fp16", and at 3e-05 with "bf16".

``--updates`` prints another table instead: the accuracy and the traffic of a ClientApp that trains
a network on MNIST-1D, without a codec and with those that send updates. The bytes are all between
the clients, with those of the uncompressed final mean, so shorter runs save a little less.
benchmarks/README.md has the results for whole models. Averaged in parts, one seed reaches 54.2 %
without a codec, 54.2 % with "update:int8" and 53.9 % with "update:int4", for 3.8 and 7.2 times
fewer bytes.

With ``--quick``, one core compresses 0.4 GB of float32 per second with int4, and decompresses 0.9
GB. With int8, these are 0.3 and 0.6 GB.
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from common.learning_data import Dataset, by_dirichlet, load
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free import theory
from flwr_gossip.server_free.arrays.models import Model, num_bytes
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS
from flwr_gossip.server_free.compression import (
    Base,
    Codec,
    Compressor,
    Direct,
    Encoded,
    Quantizer,
    compress,
    compressor_for,
    get_quantizer,
)
from flwr_gossip.server_free.compression.compressor import INITIAL_BASE
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.support.rng import random_words
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import Gossip
from support.apps import over_grpc, peers, play

NODES, ACTIVE, DIMENSION = 25, 8, 1024
TARGET, START = 1e-2, 10.0
INITIAL = Base(INITIAL_BASE, {"w": np.zeros(DIMENSION, np.float32)})
FLOOR_RATES, FLOOR_ROUNDS = (0.1, 0.01), 1200
PLAIN = ("none", "fp16", "bf16", "block-int8:lossy")
NEAREST = " to nearest"
METHODS = {
    "Gossip, ring": (
        *PLAIN,
        f"bf16{NEAREST}",
        f"block-int8:lossy{NEAREST}",
        "choco:fp16",
        "choco:bf16",
        "choco:block-int8",
    ),
    f"Teleportation, k={ACTIVE}": PLAIN,
}
LEARNERS, HIDDEN, STEPS, BATCH, RATE = 8, 1024, 10, 32, 0.2

Matrix = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Course:
    """One run: the error after each round, and the bytes of a message to a neighbour."""

    errors: NDArray[np.float64]
    message_bytes: int


def plan_of(method: str, num_rounds: int) -> Plan:
    """Return the plan of a method."""
    if method.startswith("Gossip"):
        return Plan(from_spec("ring", NODES), AllActive(NODES), num_rounds)
    schedule = Teleport(NODES, ACTIVE, seed=0)
    return Plan(from_spec("one-peer-exponential", ACTIVE), schedule, num_rounds)


class Nearest(Direct):
    """Rounds to nearest instead of at random. No strategy does this; it shows the difference."""

    def encode(self, slot: int, round: int, h: Model, **_: object) -> Encoded:
        """Return the message, and the model as its readers see it."""
        message = h if self.quantizer is None else compress(h, self.quantizer)
        return Encoded(message, self.decode(slot, round, message))


def coders_of(text: str, num_slots: int) -> list[Compressor]:
    """Return a compressor for each slot."""
    codec = Codec(text.removesuffix(NEAREST))
    if text.endswith(NEAREST):
        return [Nearest(codec.quantizer) for _ in range(num_slots)]
    return [compressor_for(codec, 1, lambda: INITIAL.arrays) for _ in range(num_slots)]


def run(method: str, text: str, rate: float, rounds: int, noise: float, seed: int = 0) -> Course:
    """Train from 0 to an optimum of squared norm ``START``; ``noise`` is sigma^2 = zeta^2."""
    rng = np.random.default_rng(seed)
    optimum = rng.normal(size=DIMENSION)
    optimum *= np.sqrt(START) / np.linalg.norm(optimum)
    spread = rng.normal(size=(NODES, DIMENSION))
    spread -= spread.mean(axis=0)
    spread *= np.sqrt(noise / np.square(spread).sum(axis=1).mean())
    plan, errors, message = plan_of(method, rounds), [], {}
    coders = coders_of(text, plan.num_slots)
    z = np.zeros((plan.num_slots, DIMENSION), np.float32)
    for t in range(1, rounds + 1):
        targets = (optimum + spread[list(plan.active(t))]).astype(np.float32)
        grains = rng.normal(size=z.shape).astype(np.float32) * np.float32(
            np.sqrt(noise / DIMENSION)
        )
        h: Matrix = z - np.float32(rate) * (z - targets + grains)
        seen = np.empty_like(h)
        for slot, coder in enumerate(coders):
            message, model, _ = coder.encode(
                slot, t, {"w": h[slot]}, whole=False, handling=ALL_WEIGHTS, base=INITIAL
            )
            seen[slot] = model["w"]
        z = (plan.topology.matrix(t) @ seen).astype(np.float32)
        if coders[0].feeds_back:
            z += h - seen
        errors.append(float(np.square(z.astype(np.float64) - optimum).sum(axis=1).mean()))
    return Course(np.array(errors), num_bytes(message))


def tuned_rate(method: str) -> float:
    """Return the learning rate with the fewest rounds to the target, from the exact moments."""
    topology = plan_of(method, 1).topology
    noise = {"sigma2": 1.0, "zeta2": 1.0, "start": START}
    num_nodes = None if method.startswith("Gossip") else NODES
    found = theory.rounds_to_reach(TARGET, topology, num_nodes=num_nodes, **noise)
    if found.learning_rate is None:
        raise RuntimeError(f"{method} does not reach {TARGET}")
    return found.learning_rate


def errors_table(quick: bool) -> Table:
    """Return the rounds and bytes until the target, the error at the end, and the floors."""
    rounds, floor_rounds = (400, 300) if quick else (800, FLOOR_ROUNDS)
    table = Table(
        title=f"{NODES} nodes, quadratics of {DIMENSION} dimensions, ||x*||^2 = {START:g}"
    )
    table.add_column("method")
    table.add_column("codec")
    columns = (f"rounds to {TARGET:g}", "KB per message", "MB per link to it", f"error at {rounds}")
    floors = tuple(f"floor at lr {rate:g}" for rate in FLOOR_RATES)
    for name in (*columns, *floors):
        table.add_column(name, justify="right")
    for method, codecs in METHODS.items():
        rate = tuned_rate(method)
        for text in codecs:
            course = run(method, text, rate, rounds, noise=1.0)
            below = np.flatnonzero(course.errors < TARGET)
            first = int(below[0]) + 1 if len(below) else None
            bytes_to_it = first * course.message_bytes / 1e6 if first else None
            floor = [run(method, text, r, floor_rounds, noise=0.0) for r in FLOOR_RATES]
            table.add_row(
                f"{method} (lr {rate:.3g})",
                text,
                "never" if first is None else str(first),
                f"{course.message_bytes / 1e3:.2f}",
                "-" if bytes_to_it is None else f"{bytes_to_it:.2f}",
                f"{course.errors[-rounds // 5 :].mean():.1e}",
                *(f"{one.errors[-floor_rounds // 10 :].mean():.0e}" for one in floor),
            )
        table.add_section()
    return table


def cpu_seconds(work: Callable[[], object], repeats: int) -> float:
    """Return the median of the CPU seconds that ``work`` takes."""
    found = []
    for _ in range(repeats):
        begun = time.process_time()
        work()
        found.append(time.process_time() - begun)
    return float(np.median(found))


def speed_table(quick: bool) -> Table:
    """Return GB of a float32 model per CPU second, compared with a copy of the same memory."""
    count, repeats = (1_000_000, 3) if quick else (25_000_000, 5)
    values = np.random.default_rng(0).normal(size=count).astype(np.float32)
    weights = 10 * values  # as if the values were changes of a tenth
    gb = values.nbytes / 1e9
    table = Table(title=f"GB of a float32 model a CPU second, {count:,} numbers")
    table.add_column("codec")
    for name in ("bytes per number", "compress, random", "compress, to nearest", "decompress"):
        table.add_column(name, justify="right")
    copy = f"{gb / cpu_seconds(values.copy, repeats):.1f}"
    table.add_row("none (a copy)", "4", copy, copy, copy)
    for text in ("fp16", "bf16", "tapered-int8", "tapered-int4"):
        how: Quantizer = get_quantizer(text)
        ready = how.encode(values, None, weights)
        bits = random_words(0, 1, "benchmark")
        seconds = (
            cpu_seconds(lambda how=how, bits=bits: how.encode(values, bits, weights), repeats),
            cpu_seconds(lambda how=how: how.encode(values, None, weights), repeats),
            cpu_seconds(lambda how=how, c=ready: how.decode(c, count, values.dtype), repeats),
        )
        table.add_row(
            text, f"{ready.nbytes / count:.3g}", *(f"{gb / second:.1f}" for second in seconds)
        )
    return table


def forward(model: Model, x: Matrix) -> tuple[Matrix, Matrix]:
    """Return the hidden layer and the logits of a network with two layers."""
    hidden = np.maximum(x @ model["w1"] + model["b1"], 0)
    return hidden, hidden @ model["w2"] + model["b2"]


def learner(data: Dataset, seed: int) -> ClientApp:
    """Return an app that makes steps of SGD on its part of the data, split by Dirichlet(1)."""
    app, shares = ClientApp(mods=[gossip_mod]), by_dirichlet(data.train[1], LEARNERS, 1.0, seed)

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, round = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        model = {name: one.copy() for name, one in from_record(msg.content["arrays"]).items()}
        rng = np.random.default_rng([seed, node, round])
        for batch in rng.choice(shares[node], (STEPS, BATCH)):
            x, y = data.train[0][batch], data.train[1][batch]
            hidden, logits = forward(model, x)
            error = np.exp(logits - logits.max(axis=1, keepdims=True))
            error /= error.sum(axis=1, keepdims=True)
            error[np.arange(BATCH), y] -= 1
            back = (error @ model["w2"].T) * (hidden > 0)
            for layer, inputs, delta in (("1", x, back), ("2", hidden, error)):
                model[f"w{layer}"] -= RATE / BATCH * (inputs.T @ delta)
                model[f"b{layer}"] -= RATE / BATCH * delta.sum(axis=0)
        arrays = ArrayRecord({name: Array(one) for name, one in model.items()})
        metrics = MetricRecord({"num-examples": len(shares[node])})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    return app


def learn(codec: str, rounds: int, seed: int, in_parts: bool) -> tuple[float, int]:
    """Return the test accuracy in percent, and all bytes between the clients."""
    data, rng = load("mnist1d"), np.random.default_rng(seed)
    first = {}
    for layer, shape in (("1", (data.num_features, HIDDEN)), ("2", (HIDDEN, 10))):
        first[f"w{layer}"] = rng.normal(size=shape) / np.sqrt(shape[0])
        first[f"b{layer}"] = np.zeros(shape[1])
    arrays = ArrayRecord({name: Array(one.astype(np.float32)) for name, one in first.items()})
    options = {"weighting": "examples", "fraction_evaluate": 0.0, "peer_timeout": 60.0}
    strategy = Gossip("complete", codec=codec, seed=seed, folder="", **options)
    with ExitStack() as stack:
        grid = over_grpc(stack.enter_context(peers(LEARNERS))) if in_parts else {}
        result = play(strategy, learner(data, seed), LEARNERS, rounds, arrays, grid=grid)
    _, logits = forward(from_record(result.arrays), data.test[0])
    accuracy = 100 * float(np.mean(logits.argmax(axis=1) == data.test[1]))
    return accuracy, result.traffic.bytes_between_clients


def updates_table(quick: bool) -> Table:
    """Return the accuracy and the traffic of whole runs, with their uncompressed final mean."""
    rounds, seeds = (20, 1) if quick else (100, 3)
    table = Table(title=f"MNIST-1D, {LEARNERS} nodes, weighted exact average, {rounds} rounds")
    for name in ("exchange", "codec", "accuracy by seed", "mean", "MB", "times fewer bytes"):
        table.add_column(name, justify="right")
    logging.getLogger("flwr").setLevel(logging.ERROR)
    # Real peers take much longer, so they get one seed.
    for exchange, in_parts, count in (("whole models", False, seeds), ("in parts, gRPC", True, 1)):
        sizes = {}
        for codec in ("none", "update:int8", "update:int4"):
            runs = (learn(codec, rounds, seed, in_parts) for seed in range(count))
            accuracies, traffic = zip(*runs, strict=True)
            sizes[codec] = np.mean(traffic)
            table.add_row(
                exchange,
                codec,
                ", ".join(f"{one:.1f}" for one in accuracies),
                f"{np.mean(accuracies):.1f}",
                f"{sizes[codec] / 1e6:.1f}",
                f"{sizes['none'] / sizes[codec]:.2f}",
            )
        table.add_section()
    return table


def main() -> None:
    """Measure, and print two tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="fewer rounds and numbers")
    parser.add_argument("--updates", action="store_true", help="train with update:int4 and int8")
    options = parser.parse_args()
    console = Console(width=None if sys.stdout.isatty() else 160)
    console.print(f"{os.cpu_count()} cores", highlight=False)
    if options.updates:
        console.print(updates_table(options.quick))
        return
    console.print(errors_table(options.quick))
    console.print(speed_table(options.quick))


if __name__ == "__main__":
    if "OMP_NUM_THREADS" not in os.environ:  # threads that wait for each other use CPU time
        os.execve(
            sys.executable, [sys.executable, *sys.argv], {**os.environ, "OMP_NUM_THREADS": "1"}
        )
    main()
