"""Compare the accuracy of shared noise with that of Flower's central DP and of local noise.

32 sites train softmax regression on equal shares of scikit-learn's digits, all in every round. Each
side runs the same ClientApp in this process, with the same clipping norm, on the same five splits:

- Flower's ``DifferentialPrivacyServerSideFixedClipping``, whose server sees all updates;
- ``serverless`` of the same strategy, in which each site adds its share of the noise;
- local noise: each site adds all that its own update needs for the same epsilon;
- no noise, but the clipping.

A seed fixes the split and Flower's noise. Shared noise has no seed, so each split is trained
several times, and the figures vary from run to run. The results are in benchmarks/README.md. With
its noise multiplier of 8, epsilon is 4.98 for replacing a site's data.

    python benchmarks/shared_noise.py [--noise-multiplier 8] [--repeats 8]
"""

from __future__ import annotations

import argparse
import logging
import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table
from sklearn.datasets import load_digits

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.runs.display import epsilon_text
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import serverless

SITES, SEEDS, ROUNDS = 32, 5, 20
EXAMPLES = 40  # at each site; the other 517 are for the test
CLIPPING_NORM = 1.0
LOCAL_STEPS = 5

Floats = NDArray[np.float64]


class Split(NamedTuple):
    """The examples of each site, and those of the test."""

    images: Floats
    labels: NDArray[np.int64]
    test_images: Floats
    test_labels: NDArray[np.int64]

    @staticmethod
    def of(seed: int) -> Split:
        """Return the digits in a random order, without their mean brightness and with a bias."""
        images, labels = load_digits(return_X_y=True)
        order = np.random.default_rng(seed).permutation(len(labels))
        images, labels = images[order] / 16, labels[order]
        images = np.c_[images - images.mean(1, keepdims=True), np.full(len(labels), 0.3)]
        cut = SITES * EXAMPLES
        own = images[:cut].reshape(SITES, EXAMPLES, -1), labels[:cut].reshape(SITES, EXAMPLES)
        return Split(*own, images[cut:], labels[cut:])

    def train(self, msg: Message, ctxt: Context) -> Message:
        """Take a few steps of gradient descent."""
        site = int(ctxt.node_config["partition-id"])
        images, wanted = self.images[site], np.eye(10)[self.labels[site]]
        weights = from_record(msg.content["arrays"])["w"]
        for _ in range(LOCAL_STEPS):
            logits = images @ weights
            odds = np.exp(logits - logits.max(1, keepdims=True))
            weights = weights - images.T @ (odds / odds.sum(1, keepdims=True) - wanted) / EXAMPLES
        metrics = MetricRecord({"num-examples": EXAMPLES})
        content = RecordDict({"arrays": to_record({"w": weights}), "metrics": metrics})
        return Message(content, reply_to=msg)

    def run(self, strategy: Any) -> tuple[float, Any]:
        """Return the accuracy of a strategy's final model in percent, and its result."""
        app = ClientApp(mods=[gossip_mod])
        app.train()(self.train)
        first: ArrayRecord = to_record({"w": np.zeros((self.images.shape[-1], 10))})
        with InProcessGrid(app, SITES, progress=False) as grid:
            result = strategy.start(grid, first, ROUNDS)
        guesses = (self.test_images @ from_record(result.arrays)["w"]).argmax(1)
        return 100 * float(np.mean(guesses == self.test_labels)), result


def central(multiplier: float) -> Any:
    """Return Flower's strategy."""
    inner = FedAvg(fraction_evaluate=0.0, min_available_nodes=SITES)
    return DifferentialPrivacyServerSideFixedClipping(inner, multiplier, CLIPPING_NORM, SITES)


def main() -> None:
    """Run all sides, and print their accuracies."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--noise-multiplier", type=float, default=8.0)
    parser.add_argument("--repeats", type=int, default=8, help="trainings of each split with noise")
    parser.add_argument("--quick", action="store_true", help="one training of each split")
    given = parser.parse_args()
    multiplier, repeats = given.noise_multiplier, 1 if given.quick else given.repeats
    logging.getLogger("flwr").setLevel(logging.ERROR)

    sides: dict[str, tuple[Callable[[], Any], int]] = {
        "no noise": (lambda: central(0.0), 1),
        "Flower's central DP": (lambda: central(multiplier), repeats),
        "shared noise": (lambda: serverless(central(multiplier), folder=""), repeats),
        # The sum of the sites' own Gaussians is one Gaussian, which Flower's server can draw.
        "local noise": (lambda: central(multiplier * math.sqrt(SITES)), 1),
    }
    accuracies: dict[str, list[float]] = {name: [] for name in sides}
    epsilon = {}
    for seed in range(SEEDS):
        split = Split.of(seed)
        np.random.seed(seed)  # noqa: NPY002  Flower draws from it
        for name, (strategy, count) in sides.items():
            runs = [split.run(strategy()) for _ in range(count)]
            accuracies[name].append(float(np.mean([accuracy for accuracy, _ in runs])))
            if name == "shared noise":
                epsilon = runs[0][1].epsilon

    title = f"{SITES} sites, {ROUNDS} rounds, noise multiplier {multiplier:g}"
    table = Table("", "accuracy in %", "by seed", title=title)
    for name, found in accuracies.items():
        table.add_row(name, f"{np.mean(found):.1f}", " ".join(f"{one:.1f}" for one in found))
    gaps = np.subtract(accuracies["shared noise"], accuracies["Flower's central DP"])
    error = gaps.std(ddof=1) / math.sqrt(SEEDS)
    console = Console()
    console.print(table)
    gap = f"{gaps.mean():+.1f} points"
    console.print(f"Shared noise less Flower's: {gap}, standard error {error:.1f}")
    console.print(f"Epsilon at delta 1e-5: {epsilon_text(epsilon)}")
    console.print(f"{time.process_time():.0f} CPU seconds")


if __name__ == "__main__":
    main()
