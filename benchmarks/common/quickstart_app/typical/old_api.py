"""The same with a ``server_fn``, whose strategy saves the model in each round."""

from flwr.client import ClientApp, NumPyClient
from flwr.common import Context, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

from . import task


class Client(NumPyClient):
    """Trains and evaluates the model."""

    def __init__(self, context):
        self.own_context = context

    def fit(self, parameters, config):
        """Train the model."""
        return *task.train(parameters, self.own_context), {}

    def evaluate(self, parameters, config):
        """Evaluate the model."""
        return task.loss(parameters), 20, {}


class Saving(FedAvg):
    """Saves the mean of each round."""

    def __init__(self, context, **options):
        super().__init__(**options)
        self.context = context

    def aggregate_fit(self, server_round, results, failures):
        """Average the models, and save the result."""
        parameters, metrics = super().aggregate_fit(server_round, results, failures)
        if parameters is not None:
            task.save(self.context, parameters_to_ndarrays(parameters))
        return parameters, metrics


def client_fn(context: Context):
    """Return the client of a node."""
    return Client(context).to_client()


def server_fn(context: Context):
    """Return the strategy and the number of rounds."""
    config = context.run_config
    strategy = Saving(
        context,
        min_fit_clients=config["nodes"],
        min_available_clients=config["nodes"],
        initial_parameters=ndarrays_to_parameters(task.initial(context)),
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=config["rounds"]))


client_app = ClientApp(client_fn=client_fn)
server_app = ServerApp(server_fn=server_fn)
