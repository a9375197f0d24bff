"""Train real models with every pair of algorithm and codec, beside Flower's FedAvg.

    python benchmarks/real_models.py [MODEL ...] [--rounds R] [--quick]

Four nodes on a ring classify handwritten digits (alpha 1, one seed), with each of the five
algorithms and seven codecs. The models are a PyTorch CNN with BatchNorm and Dropout, the same as a
``NumPyClient``, a Keras model with BatchNormalization, scikit-learn's ``SGDClassifier``, and a
transformer with tied weights and a mask. Each table has the test accuracy of the final model; one
test image is 0.3 points. FedAvg has no momentum here, unlike some of the algorithms.

The exit code is 1 if a codec costs more than two points against the same algorithm without one, or
if an algorithm is more than five points below FedAvg. All models take ten minutes. The Keras model
needs ``pip install keras``.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import Callable, Sequence
from importlib.util import find_spec
from itertools import product

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy
from rich.console import Console
from rich.table import Table

from common import model_apps
from common.digest_app.fixed_runs import ALGORITHMS, CODECS
from common.learning_data import by_dirichlet, load
from common.model_apps import Learner, listed, message_app, numpy_client_app
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip

NODES = 4
CODEC_POINTS, ALGORITHM_POINTS = 2.0, 5.0
MODELS: dict[str, Callable[[], Learner]] = {
    "cnn": model_apps.cnn,
    "numpy-client": model_apps.cnn,
    "keras": model_apps.keras_network,
    "scikit-learn": model_apps.logistic_regression,
    "transformer": model_apps.transformer,
}

Accuracies = dict[tuple[str, str], float]
"""Algorithm and codec -> accuracy in percent, for the pairs that are accepted."""


def measure(name: str, rounds: int, codecs: Sequence[str]) -> tuple[float, Accuracies]:
    """Return the accuracy of FedAvg, and those of Gossip."""
    digits, learner = load("digits"), MODELS[name]()
    (train_x, train_y), (test_x, test_y) = digits.train, digits.test
    parts = by_dirichlet(train_y, NODES, 1.0, seed=0)
    data = [(train_x[rows], train_y[rows]) for rows in parts]
    app, initial = message_app(learner, data, [gossip_mod]), learner.initial
    if name == "numpy-client":
        app, initial = numpy_client_app(learner, data), listed(list(initial.values()))

    def accuracy(strategy: Strategy, app: ClientApp) -> float:
        with InProcessGrid(app, NODES, progress=False) as grid:
            arrays = ArrayRecord({key: Array(array) for key, array in initial.items()})
            final = strategy.start(grid, arrays, rounds).arrays
        predicted = learner.predict({key: one.numpy() for key, one in final.items()}, test_x)
        return 100 * float(np.mean(predicted == test_y))

    found: Accuracies = {}
    for algorithm, codec in product(ALGORITHMS, codecs):
        options = {"weighting": "equal", "fraction_evaluate": 0.0, "folder": ""}
        try:
            strategy = Gossip("ring", algorithm=algorithm, codec=codec, **options)
        except PlanError:
            continue
        found[algorithm, codec] = accuracy(strategy, app)
    return accuracy(FedAvg(fraction_evaluate=0.0), message_app(learner, data, [])), found


def faults(fedavg: float, found: Accuracies) -> list[str]:
    """Return a line for each pair that costs too much."""
    lines = []
    for (algorithm, codec), value in found.items():
        plain = codec == "none"
        cost = (fedavg if plain else found[algorithm, "none"]) - value
        if cost > (ALGORITHM_POINTS if plain else CODEC_POINTS):
            lines.append(f"{algorithm} with the codec {codec} costs {cost:.1f} points")
    return lines


def main() -> None:
    """Print a table for each model."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("models", nargs="*", help=f"default: all of {', '.join(MODELS)}")
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--quick", action="store_true", help="only the codec with eight bits")
    options = parser.parse_args()
    if unknown := [name for name in options.models if name not in MODELS]:
        parser.error(f"unknown model {unknown[0]!r}; allowed are {', '.join(MODELS)}")
    logging.getLogger("flwr").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    codecs = ("none", "block-int8:lossy") if options.quick else CODECS
    problems = []
    for name in options.models or MODELS:
        if name == "keras" and not find_spec("keras"):
            print("keras is left out: pip install keras")
            continue
        fedavg, found = measure(name, options.rounds, codecs)
        table = Table("codec", *ALGORITHMS, title=f"{name}: FedAvg has {fedavg:.1f} %")
        for codec in codecs:
            values = (found.get((algorithm, codec)) for algorithm in ALGORITHMS)
            table.add_row(codec, *("refused" if one is None else f"{one:.1f}" for one in values))
        Console(width=110).print(table)
        problems += [f"{name}: {line}" for line in faults(fedavg, found)]
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
