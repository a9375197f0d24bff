"""The phone's side."""

import numpy as np
from flwr.client import ClientApp, NumPyClient
from flwr.common import Context

from .corpus import typed_by

WORDS_PER_ROUND = 96


def predict(table, previous):
    odds = np.exp(table[previous])
    return odds / odds.sum(axis=1, keepdims=True)


class Phone(NumPyClient):
    def __init__(self, user):
        self.user = user
        self.train_text, self.test_text = typed_by(user)

    def fit(self, parameters, config):
        table = parameters[0].copy()
        rng = np.random.default_rng([self.user, config["round"]])
        positions = rng.integers(1, len(self.train_text), size=WORDS_PER_ROUND)
        previous = self.train_text[positions - 1]

        step = -config["lr"] * predict(table, previous)
        step[np.arange(WORDS_PER_ROUND), self.train_text[positions]] += config["lr"]
        for word, row in zip(previous, step, strict=True):
            table[word] += row
        return [table], len(self.train_text), {}

    def evaluate(self, parameters, config):
        typed = self.test_text[1:]
        probs = predict(parameters[0], self.test_text[:-1])
        loss = -np.log(probs[np.arange(len(typed)), typed]).mean()
        accuracy = (probs.argmax(axis=1) == typed).mean()
        return float(loss), len(typed), {"accuracy": float(accuracy)}


def client_fn(context: Context):
    return Phone(int(context.node_config["partition-id"])).to_client()


app = ClientApp(client_fn=client_fn)
