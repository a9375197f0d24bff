"""One tiny unconverted project for six nodes, in each of Flower's styles."""

from support.script_projects import write

PROJECT = """\
[project]
name = "pull"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
[tool.flwr.app.components]
serverapp = "server:app"
clientapp = "client:app"
"""

MESSAGE_CLIENT = """\
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
app = ClientApp()

@app.train()
def train(message, context):
    node = context.node_config["partition-id"]
    (w,) = message.content["arrays"].to_numpy_ndarrays()
    metrics = MetricRecord({"num-examples": 1 + node})
    content = {"arrays": ArrayRecord([np.sin(w + node) + node]), "metrics": metrics}
    return Message(RecordDict(content), reply_to=message)
"""

MESSAGE_SERVER = """\
import numpy as np
from flwr.app import ArrayRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
app = ServerApp()

@app.main()
def main(grid, context):
    strategy = FedAvg(fraction_train=0.5, fraction_evaluate=0.0)
    strategy.start(grid, ArrayRecord([np.arange(2.0)]), 3)
"""

CLIENT = """\
import sys
import flwr as fl
import numpy as np

class Client(fl.client.NumPyClient):
    def __init__(self, node):
        self.node = int(node)

    def get_parameters(self, config):
        return [np.arange(2.0)]

    def fit(self, parameters, config):
        return [np.sin(parameters[0] + self.node) + self.node], 1 + self.node, {}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1, {}
"""
CLIENT_APP = f"""{CLIENT}
app = fl.client.ClientApp(lambda context: Client(context.node_config["partition-id"]).to_client())
"""

SERVER = """\
import flwr as fl
strategy = fl.server.strategy.FedAvg(fraction_fit=0.5)
config = fl.server.ServerConfig(num_rounds=3)
"""

SERVER_FN = """\
def server_fn(context):
    return fl.server.ServerAppComponents(strategy=strategy, config=config)
app = fl.server.ServerApp(server_fn=server_fn)
"""

WORKFLOW = """\
from flwr.server.workflow import DefaultWorkflow
app = fl.server.ServerApp()

@app.main()
def main(grid, context):
    DefaultWorkflow()(grid, fl.server.LegacyContext(context, config, strategy=strategy))
"""

SIMULATION = """\
def client_fn(cid):
    return Client(cid).to_client()
fl.simulation.start_simulation(client_fn=client_fn, num_clients=6, strategy=strategy, config=config)
"""

RUN_SIMULATION = """\
def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()
fl.simulation.run_simulation(app, fl.client.ClientApp(client_fn), 6)
"""


def app_with(server, client=CLIENT_APP):
    return {"pyproject.toml": PROJECT, "server.py": server, "client.py": client}


STYLES = {
    "Message API": app_with(MESSAGE_SERVER, MESSAGE_CLIENT),
    "server_fn": app_with(SERVER + SERVER_FN),
    "workflow": app_with(SERVER + WORKFLOW),
    "start_server": {
        "server.py": SERVER + "fl.server.start_server(strategy=strategy, config=config)\n",
        "client.py": CLIENT + "fl.client.start_client(client=Client(sys.argv[1]).to_client())\n",
    },
    "start_simulation": {"server.py": SERVER + CLIENT + SIMULATION},
    "run_simulation": {"server.py": SERVER + CLIENT + SERVER_FN + RUN_SIMULATION},
}


def styled_project(folder, style, *replacements):
    files = dict(STYLES[style])
    for old, new in replacements:
        files["server.py"] = files["server.py"].replace(old, new)
    return write(folder / "app", files)
