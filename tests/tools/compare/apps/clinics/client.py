"""Join the study as one clinic."""

import argparse

import flwr as fl
import numpy as np
import triage

LEARNING_RATE = 0.015
STEPS = 3
BATCH_SIZE = 32


class Clinic(fl.client.NumPyClient):
    def __init__(self, clinic, num_clinics):
        self.clinic = clinic
        self.train_set, self.test_set = triage.load_patients(clinic, num_clinics)

    def fit(self, parameters, config):
        values, groups = self.train_set
        rng = np.random.default_rng([self.clinic, config["round"]])
        model = [layer.copy() for layer in parameters]
        for _ in range(STEPS):
            batch = rng.choice(len(groups), BATCH_SIZE, replace=False)
            grads = triage.gradients(model, values[batch], groups[batch])
            for layer, start, grad in zip(model, parameters, grads, strict=True):
                layer -= LEARNING_RATE * (grad + config["proximal_mu"] * (layer - start))
        return model, len(groups), {}

    def evaluate(self, parameters, config):
        values, groups = self.test_set
        _, probs = triage.run_model(parameters, values)
        loss = -np.mean(np.log(probs[np.arange(len(groups)), groups]))
        accuracy = np.mean(probs.argmax(axis=1) == groups)
        return float(loss), len(groups), {"accuracy": float(accuracy)}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--partition-id", type=int, required=True)
    parser.add_argument("--num-partitions", type=int, required=True)
    args = parser.parse_args()

    fl.client.start_client(
        server_address="127.0.0.1:8080",
        client=Clinic(args.partition_id, args.num_partitions).to_client(),
    )
