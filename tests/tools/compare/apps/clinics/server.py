"""Coordinate the study with FedProx. Half of the clinics train in each round, and all evaluate."""

import flwr as fl
import triage


def average_accuracy(reports):
    patients = sum(count for count, _ in reports)
    return {"accuracy": sum(count * report["accuracy"] for count, report in reports) / patients}


if __name__ == "__main__":
    strategy = fl.server.strategy.FedProx(
        proximal_mu=0.1,
        fraction_fit=0.5,
        min_available_clients=4,
        initial_parameters=fl.common.ndarrays_to_parameters(triage.new_model()),
        on_fit_config_fn=lambda server_round: {"round": server_round},
        evaluate_metrics_aggregation_fn=average_accuracy,
    )
    fl.server.start_server(
        server_address="127.0.0.1:8080",
        config=fl.server.ServerConfig(num_rounds=10),
        strategy=strategy,
    )
