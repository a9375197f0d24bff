"""Federated linear regression on generated readings of air sensors."""

import argparse
from functools import cache

import flwr as fl
import numpy as np

CHANNELS = 64
GASES = 8
LEARNING_RATE = 0.04
EPOCHS = 3
TRUE_MAP = np.random.default_rng(11).normal(size=(CHANNELS, GASES)) / 8


def measure(rng, count):
    """Return the readings of one place, which has its own mean and spread in every channel."""
    mean = rng.normal(0, 0.5, CHANNELS)
    spread = rng.uniform(0.5, 1.3, CHANNELS)
    x = rng.normal(mean, spread, (count, CHANNELS))
    return x, x @ TRUE_MAP + 0.3 + rng.normal(0, 0.1, (count, GASES))


@cache
def readings(sensor):
    rng = np.random.default_rng([12, sensor])
    return measure(rng, rng.integers(40, 200))


@cache
def reference_readings():
    rng = np.random.default_rng(13)
    xs, ys = zip(*(measure(rng, 20) for _ in range(50)), strict=True)
    return np.concatenate(xs), np.concatenate(ys)


class Sensor(fl.client.NumPyClient):
    def __init__(self, sensor):
        self.x, self.y = readings(sensor)

    def fit(self, parameters, config):
        w, b = parameters
        for _ in range(EPOCHS):
            error = self.x @ w + b - self.y
            w = w - LEARNING_RATE * self.x.T @ error / len(error)
            b = b - LEARNING_RATE * error.mean(axis=0)
        return [w, b], len(self.x), {}


def client_fn(context):
    return Sensor(int(context.node_config["partition-id"])).to_client()


def evaluate(server_round, parameters, config):
    w, b = parameters
    x, y = reference_readings()
    return float(np.mean((x @ w + b - y) ** 2)), {}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--num-clients", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=12)
    args = parser.parse_args()

    zeros = [np.zeros((CHANNELS, GASES)), np.zeros(GASES)]
    strategy = fl.server.strategy.FedAvg(
        fraction_fit=1.0,
        fraction_evaluate=0.0,
        min_available_clients=args.num_clients,
        initial_parameters=fl.common.ndarrays_to_parameters(zeros),
        evaluate_fn=evaluate,
    )
    history = fl.simulation.start_simulation(
        client_fn=client_fn,
        num_clients=args.num_clients,
        config=fl.server.ServerConfig(num_rounds=args.rounds),
        strategy=strategy,
    )
    print(f"Final mean squared error: {history.losses_centralized[-1][1]:.4f}")


if __name__ == "__main__":
    main()
