"""Test if the effective number of neighbours predicts training, as in "Beyond spectral gap".

T. Vogels, H. Hendrikx, M. Jaggi, arXiv:2301.02151. 64 workers train an MLP on Fashion-MNIST with
plain SGD, on each of the nine graphs in the authors' code. All have the whole training set, and a
round has one step and one exchange. The script fits gamma with the help of complete graphs of 1, 2,
4, ... workers. It then compares the best losses with n_W(gamma) and with the spectral gap.

    python benchmarks/reproduce_beyond_spectral_gap.py [--data-dir FOLDER] [--quick] [--out FOLDER]

The loss is the mean over the workers' models at the end, on the first 2,000 training images. The
learning rate is searched in steps of half an octave, downhill from the best one of a similar graph.

It takes up to an hour on two cores. Each training is saved at once, and the same command goes on
after an interruption, so delete the .jsonl file in ``--out`` to train anew. docs/benchmarks.md has
the results.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table
from scipy.stats import spearmanr

from common.learning_data import FASHION_MNIST, load
from common.sweeps import sweep, train_once, warn_at_edge
from flwr_gossip.server_free import theory
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.topologies import Topology, from_spec

WORKERS = 64
SPARSE = ("alone", "star", "binary-tree", "ring", "one-peer-exponential")
DENSE = ("torus:8x8", "two-cliques", "hypercube", "complete")
CALIBRATION = (2, 4, 8, 16, 32)
"""The sizes of further complete graphs; "alone" stands for 1, and "complete" for all workers."""
RATES = tuple(2 ** (step / 2) for step in range(-16, 3))
LOW_START, HIGH_START = RATES[7], RATES[11]
GAMMA_OF_PAPER = 0.951
"""The authors fitted it on CIFAR-10."""
NOISE_RATIO = 100.0
BATCH = 16


@dataclass(frozen=True, slots=True)
class Job:
    """One training; its loss is measured on so many ``images``."""

    data_dir: str
    hidden: int = 128
    rounds: int = 1450
    images: int = 2_000
    spec: str = "complete"
    num_nodes: int = WORKERS
    learning_rate: float = 0.0


@dataclass(frozen=True, slots=True)
class Outcome:
    """The final training loss, as the mean over the workers' models; inf if it has diverged."""

    loss: float


@dataclass(slots=True)
class Curve:
    """The results of one topology: learning rate -> training loss."""

    spec: str
    num_nodes: int
    losses: dict[float, float] = field(default_factory=dict)

    @property
    def best(self) -> tuple[float, float]:
        """The best learning rate and its loss; of diverged runs, the lowest rate."""
        rate = min(sorted(self.losses), key=self.losses.__getitem__)
        return rate, self.losses[rate]


def train(job: Job) -> Outcome:
    """Run one training in the vectorized simulator."""
    import torch

    from flwr_gossip.server_free.simulation import NodeData, simulate
    from flwr_gossip.strategies import Gossip

    torch.set_num_threads(1)
    data = load("fashion-mnist", Path(job.data_dir))
    images, labels = data.train
    torch.manual_seed(0)
    first, last = torch.nn.Linear(data.num_features, job.hidden), torch.nn.Linear(job.hidden, 10)
    result = simulate(
        torch.nn.Sequential(first, torch.nn.ReLU(), last),
        torch.nn.functional.cross_entropy,
        NodeData.from_partition(images, labels, [np.arange(len(labels))] * job.num_nodes),
        Gossip(job.spec),
        num_rounds=job.rounds,
        learning_rate=job.learning_rate,
        batch_size=BATCH,
        test_data=(images[: job.images], labels[: job.images]),
        evaluate_every=job.rounds,
        progress=False,
    )
    loss = result.history[-1].get("test_loss", np.inf)
    return Outcome(float(loss) if np.isfinite(loss) else np.inf)


def search(file: Path, jobs: Sequence[Job]) -> list[Curve]:
    """Tune each job's learning rate, until neither neighbour in ``RATES`` is better.

    The search begins with the rate of the first job, and then with the best of the job before.
    """
    found, rate = [], jobs[0].learning_rate
    for job in jobs:
        curve = Curve(job.spec, job.num_nodes)
        while untried := [one for one in _around(rate) if one not in curve.losses]:
            trial = replace(job, learning_rate=untried[0])
            curve.losses[untried[0]] = train_once(train, Outcome, file, trial).loss
            rate, _ = curve.best
        warn_at_edge(f"{job.spec}, {job.num_nodes} workers", rate, RATES)
        found.append(curve)
    return found


def _around(rate: float) -> list[float]:
    place = RATES.index(rate)
    return [RATES[one] for one in (place, place + 1, place - 1) if 0 <= one < len(RATES)]


def measure(job: Job, file: Path, workers: int | None) -> tuple[list[Curve], list[Curve]]:
    """Return the curves of the topologies, and those of the complete graphs by size."""
    low, high = replace(job, learning_rate=LOW_START), replace(job, learning_rate=HIGH_START)
    chains = [
        [replace(low, spec=spec) for spec in SPARSE],
        [replace(high, spec=spec) for spec in DENSE],
        [replace(low, num_nodes=size) for size in CALIBRATION],
    ]
    sparse, dense, smaller = sweep(partial(search, file), chains, workers=workers)
    return [*sparse, *dense], [replace(sparse[0], num_nodes=1), *smaller, dense[-1]]


def rank_correlation(losses: Sequence[float], values: Sequence[float]) -> float:
    """Return Spearman's correlation between low losses and large values."""
    return float(spearmanr([-loss for loss in losses], values).statistic)


def rates_table(topologies: Sequence[Topology]) -> Table:
    """Return the theoretical rates on random isotropic quadratics, without training."""
    table = Table(
        title=f"Random isotropic quadratics, {WORKERS} workers, noise ratio {NOISE_RATIO:g}"
    )
    for name in ("topology", "spectral gap", f"n_W({GAMMA_OF_PAPER})", "best lr", "best rate"):
        table.add_column(name, justify="left" if name == "topology" else "right")
    for topology in topologies:
        lr = theory.best_learning_rate(topology, NOISE_RATIO)
        rate = theory.quadratic_rate(topology, NOISE_RATIO, lr)
        gap, neighbours = theory.spectral_gap(topology), neighbors_of(topology, GAMMA_OF_PAPER)
        row = (f"{gap:.4f}", f"{neighbours:.2f}", f"{lr:.4f}", f"{rate:.4f}")
        table.add_row(topology.spec, *row)
    return table


def neighbors_of(topology: Topology, gamma: float) -> float:
    """Return n_W(gamma), as the mean over the workers."""
    return theory.effective_neighbors(topology, gamma)


def prediction_table(
    topologies: Sequence[Topology], measured: Sequence[Curve], fit: theory.Calibration
) -> Table:
    """Return a table of measured and predicted losses by topology, best first."""
    title = f"Trained with {WORKERS} workers; gamma fitted: {fit.gamma:.4f}"
    table = Table(title=title)
    for name in (
        "topology",
        "best loss",
        "best lr",
        "predicted loss",
        "n_W(gamma)",
        "spectral gap",
    ):
        table.add_column(name, justify="left" if name == "topology" else "right")
    predicted = {fitted.topology: fitted.predicted for fitted in fit.topologies}
    order = sorted(zip(topologies, measured, strict=True), key=lambda pair: pair[1].best[1])
    for topology, curve in order:
        lr, loss = curve.best
        cells = (f"{loss:.4f}", f"{lr:.4f}", f"{predicted[topology]:.4f}")
        gap = theory.spectral_gap(topology)
        neighbours = neighbors_of(topology, fit.gamma)
        table.add_row(topology.spec, *cells, f"{neighbours:.2f}", f"{gap:.4f}")
    return table


def draw(
    topologies: Sequence[Topology],
    measured: Sequence[Curve],
    calibration: Sequence[Curve],
    fit: theory.Calibration,
    file: Path,
) -> None:
    """Draw four panels: rates in theory, losses in training, and both predictors."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(12, 9), layout="constrained")
    (rates, losses), (by_neighbours, by_gap) = figure.subplots(2, 2)
    grid = np.geomspace(1e-3, 1.0, 60)
    for place, (topology, curve) in enumerate(zip(topologies, measured, strict=True)):
        style = {"color": f"C{place}"}
        values = [theory.quadratic_rate(topology, NOISE_RATIO, float(lr)) for lr in grid]
        rates.plot(grid, np.maximum(values, 0), label=topology.spec, **style)
        lrs = sorted(curve.losses)
        losses.plot(lrs, [curve.losses[lr] for lr in lrs], marker=".", **style)
        loss = curve.best[1]
        points = (neighbors_of(topology, fit.gamma), theory.spectral_gap(topology))
        for axis, x in zip((by_neighbours, by_gap), points, strict=True):
            axis.scatter(x, loss, color=style["color"])
            offset = (6, -10) if place % 2 else (6, 3)  # similar graphs are adjacent in the list
            axis.annotate(topology.spec, (x, loss), offset, textcoords="offset points", fontsize=9)
    by_neighbours.plot(
        [curve.num_nodes for curve in calibration],
        [curve.best[1] for curve in calibration],
        color="grey",
        marker="|",
        zorder=0,
        label="complete graphs with this number of workers",
    )
    rates.set(xscale="log", xlabel="learning rate", ylabel="rate r")
    rates.set_title(f"Random quadratics, noise ratio {NOISE_RATIO:g}: rate in theory")
    losses.set_xscale("log", base=2)
    losses.set(xlabel="learning rate", ylabel="training loss at the end")
    losses.xaxis.set_major_formatter("{x:g}")
    losses.set_title("Neural network: measured")
    best = [curve.best[1] for curve in measured]
    margin = 0.1 * (max(best) - min(best))
    losses.set_ylim(min(best) - margin, max(best) + 3 * margin)
    by_neighbours.set(xscale="log", xlabel=f"n_W({fit.gamma:.3f})", ylabel="best training loss")
    by_neighbours.set_title("By the effective number of neighbours")
    by_gap.set(xlabel="spectral gap", ylabel="best training loss")
    by_gap.set_title("By the spectral gap")
    rates.legend(fontsize=9)
    by_neighbours.legend(fontsize=9)
    figure.savefig(file, dpi=100)


def main() -> None:
    """Train and fit, then print and draw the predictions."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--data-dir", default=str(FASHION_MNIST), help="default: %(default)s")
    parser.add_argument("--workers", type=int, help="number of processes (default: one per core)")
    parser.add_argument("--quick", action="store_true", help="8 hidden units and 30 rounds")
    parser.add_argument("--out", type=Path, default=Path("runs/beyond-spectral-gap"))
    arguments = parser.parse_args()
    began = time.monotonic()
    console = Console(width=None if sys.stdout.isatty() else 110)
    topologies = [from_spec(spec, WORKERS) for spec in (*SPARSE, *DENSE)]
    console.print(rates_table(topologies))
    arguments.out.mkdir(parents=True, exist_ok=True)
    name = arguments.out / "beyond-spectral-gap-fashion-mnist"
    job = Job(arguments.data_dir, 8, 30, 200) if arguments.quick else Job(arguments.data_dir)
    measured, calibration = measure(job, name.with_suffix(".jsonl"), arguments.workers)
    curves = {"topologies": measured, "calibration": calibration}
    name.with_suffix(".json").write_text(json.dumps(curves, indent=1, default=asdict))

    best = [curve.best[1] for curve in measured]
    predictors = {
        f"n_W({GAMMA_OF_PAPER})": [neighbors_of(one, GAMMA_OF_PAPER) for one in topologies],
        "the spectral gap": [theory.spectral_gap(one) for one in topologies],
    }
    for predictor, values in predictors.items():
        console.print(f"rank correlation with {predictor}: {rank_correlation(best, values):.2f}")
    try:
        fit = theory.fit_gamma(
            {curve.num_nodes: curve.best[1] for curve in calibration},
            list(zip(topologies, best, strict=True)),
        )
    except PlanError as error:
        sys.exit(f"Gamma cannot be fitted: {error} The losses are in {name}.json.")
    fitted = rank_correlation(best, [neighbors_of(one, fit.gamma) for one in topologies])
    console.print(f"rank correlation with n_W({fit.gamma:.3f}), the fitted gamma: {fitted:.2f}")
    console.print(prediction_table(topologies, measured, fit))
    draw(topologies, measured, calibration, fit, name.with_suffix(".png"))
    console.print(f"{time.monotonic() - began:.0f} s; see {arguments.out}")


if __name__ == "__main__":
    main()
