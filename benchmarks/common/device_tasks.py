"""A small MLP on devices with few classes each, and the networks on which it travels."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import cache

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from numpy.typing import NDArray

from common.learning_data import load
from flwr_gossip import gossip_mod
from flwr_gossip.server_free.simulation import LogNormal, Network

HIDDEN, BATCH, STEPS, SAMPLES, ALPHA = 64, 16, 5, 64, 0.1
RARE = 3
"""The class that only some devices may have."""

Floats = NDArray[np.float32]


@cache
def data(name: str) -> tuple[Floats, NDArray[np.int64], Floats, NDArray[np.int64]]:
    """Return the inputs, with a column of ones, and the labels: for training, and for tests."""
    if name == "digits":
        from sklearn.datasets import load_digits

        x, y = load_digits(return_X_y=True)
        order = np.random.default_rng(0).permutation(len(y))
        x, y, num_tests = x[order] / 16, y[order], 500
    else:
        found = load(name)
        x, y = (np.concatenate(both) for both in zip(found.test, found.train, strict=True))
        num_tests = len(found.test[1])
    x = np.c_[x, np.ones(len(y))].astype(np.float32)
    return x[num_tests:], y[num_tests:], x[:num_tests], y[:num_tests]


@dataclass
class Task:
    """The data of one seed. With ``holders``, only those devices have the class ``RARE``."""

    name: str
    seed: int
    holders: frozenset[int] = frozenset()
    given: defaultdict[int, list[Floats]] = field(default_factory=lambda: defaultdict(list))
    """Round -> the models that its trainings began with."""

    def __post_init__(self) -> None:
        self.x, self.y, self.test_x, self.test_y = data(self.name)
        self.size = (self.x.shape[1] + 10) * HIDDEN + 10
        self.rows = cache(self._rows)

    def _rows(self, node: int, count: int = SAMPLES) -> NDArray[np.int64]:
        rng = np.random.default_rng([self.seed, node])
        shares = rng.dirichlet(np.full(10, ALPHA)) + 1e-12
        if self.holders:
            shares[RARE] = 0.0
            shares[RARE] = shares.sum() * (node in self.holders)
        return rng.choice(len(self.y), count, p=shares[self.y] / shares[self.y].sum())

    def initial(self) -> ArrayRecord:
        """Return the first model."""
        weights = np.random.default_rng(self.seed).uniform(-1, 1, self.size) / 8
        return ArrayRecord([weights.astype(np.float32)])

    def layers(self, model: Floats) -> tuple[Floats, Floats, Floats]:
        """Return views of both layers, and of the bias of the second."""
        both = model[:-10].reshape(-1, HIDDEN)
        return both[:-10], both[-10:], model[-10:]

    def hits(self, model: Floats) -> NDArray[np.bool_]:
        """Return which test samples the model gets right."""
        first, second, bias = self.layers(model)
        scores = np.maximum(self.test_x @ first, 0) @ second.T + bias
        return scores.argmax(axis=1) == self.test_y

    def app(self, rate: float) -> ClientApp:
        """Return an app that takes five steps of SGD."""
        app = ClientApp(mods=[gossip_mod])

        @app.train()
        def train(message: Message, context: Context) -> Message:
            round = int(message.content["config"]["server-round"])
            (model,) = message.content["arrays"].to_numpy_ndarrays()
            self.given[round].append(model.copy())
            batches = self.rows(context.node_config["partition-id"]).reshape(-1, BATCH)
            for step in range(STEPS):
                self._step(model, batches[(round + step) % len(batches)], rate)
            metrics = MetricRecord({"num-examples": SAMPLES})
            content = RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics})
            return Message(content, reply_to=message)

        return app

    def _step(self, model: Floats, rows: NDArray[np.int64], rate: float) -> None:
        first, second, bias = self.layers(model)
        x = self.x[rows]
        hidden = np.maximum(x @ first, 0)
        scores = hidden @ second.T + bias
        error = np.exp(scores - scores.max(axis=1, keepdims=True))
        error /= error.sum(axis=1, keepdims=True)
        error[np.arange(BATCH), self.y[rows]] -= 1
        error *= rate / BATCH
        first -= x.T @ (error @ second * (hidden > 0))
        second -= error.T @ hidden
        bias -= error.sum(axis=0)


def network(preset: str, model_bytes: int, like_mb: float, mbits: float, seed: int) -> Network:
    """Return a preset that is slowed down, so that a small model travels like a larger one."""
    given, scale = getattr(Network, preset)(seed=seed), model_bytes / (like_mb * 1e6)
    up, down = given.upload_bytes_per_s, given.download_bytes_per_s
    return replace(
        given,
        upload_bytes_per_s=LogNormal(up.median * scale, up.sigma),
        download_bytes_per_s=LogNormal(down.median * scale, down.sigma),
        server_bytes_per_s=mbits * 125_000 * scale,
    )
