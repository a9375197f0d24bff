"""The published digits run of DasKlearn, another simulator of decentralized learning.

Its settings and results: https://github.com/sacs-epfl/decentralized-learning-simulator. Eight nodes
on a ring train a small network on scikit-learn's digits for 3 simulated seconds. A local step takes
9 ms, a message 2 ms and the time for 9,755 bytes at 100 MB/s.
"""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from flwr_gossip.server_free.simulation import Network, NodeData, SimulationResult, simulate
from flwr_gossip.strategies import Gossip

pytestmark = pytest.mark.slow  # needs torch


N, MESSAGE_BYTES = 8, 9_755
NETWORK = Network(
    compute_s=0.009,
    latency_s=0.001,
    upload_bytes_per_s=1e8,
    download_bytes_per_s=1e8,
    overhead_bytes=MESSAGE_BYTES - 4 * 2_410,
)


def trained(alpha: float | None, seed: int) -> SimulationResult:
    # Imported here, since they take a second in each process that only collects this file.
    import datasets
    from flwr_datasets.partitioner import DirichletPartitioner, IidPartitioner, Partitioner
    from sklearn.datasets import load_digits

    partitioner: Partitioner = IidPartitioner(N)
    if alpha is not None:
        partitioner = DirichletPartitioner(N, "label", alpha, min_partition_size=1, seed=seed)
    digits = load_digits()
    images, labels = (digits.data / 16).astype(np.float32), digits.target
    order = np.random.default_rng(seed).permutation(len(labels))
    of_digit = [order[labels[order] == digit] for digit in range(10)]
    test = np.concatenate([indices[: len(indices) // 4] for indices in of_digit])
    rest = np.setdiff1d(order, test)
    partitioner.dataset = datasets.Dataset.from_dict({"label": labels[rest], "index": rest})
    parts = [np.array(partitioner.load_partition(node)["index"]) for node in range(N)]
    assert len(test) == 445 and sum(map(len, parts)) == len(rest)
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    return simulate(
        model,
        cross_entropy,
        NodeData.from_partition(images, labels, parts),
        Gossip("ring"),
        num_rounds=1000,
        max_seconds=3.0,
        learning_rate=0.05,
        batch_size=32,
        seed=seed,
        test_data=(images[test], labels[test]),
        network=NETWORK,
        progress=False,
    )


@pytest.mark.parametrize(
    ("alpha", "mean", "deviation"), [(None, 0.870, 0.036), (0.3, 0.793, 0.021)]
)
def test_the_published_counts_and_accuracies(
    alpha: float | None, mean: float, deviation: float
) -> None:
    accuracies = []
    for seed in range(3):
        result = trained(alpha, seed)
        assert len(result.history) == 267
        assert sum(usage.rounds for usage in result.nodes.values()) == 2_136
        # The published traffic, 41.8 MB, is that of one exchange more.
        sent = sum(record["bytes"] for record in result.history)
        assert sent == 267 * 2 * N * MESSAGE_BYTES
        accuracies.append(result.history[-1]["test_accuracy"])
    assert np.mean(accuracies) == pytest.approx(mean, abs=deviation)
