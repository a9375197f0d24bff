"""Subclasses of FedAvg, as projects write them."""

from flwr.serverapp.strategy import FedAvg


class OwnConfigs(FedAvg):
    """Could change the messages of each round, so that no round can be planned ahead."""

    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, arrays, config, grid)


class TrainingTwice(FedAvg):
    """Sends its own train messages before those of each round."""

    def configure_train(self, server_round, arrays, config, grid):
        grid.send_and_receive(super().configure_train(server_round, arrays, config, grid))
        return super().configure_train(server_round, arrays, config, grid)
