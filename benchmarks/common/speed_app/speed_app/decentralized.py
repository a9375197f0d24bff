"""The app of ``fedavg.py`` with the mod and the strategies of flwr-gossip."""

from __future__ import annotations

from flwr.app import Context
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

import flwr_gossip

from . import fedavg, task

client_app = ClientApp(mods=[flwr_gossip.gossip_mod])
client_app.train()(fedavg.train)
client_app.evaluate()(fedavg.evaluate)
server_app = ServerApp()


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run the strategy that the trial names."""
    trial = fedavg.trial_of(context)
    options = {"fraction_evaluate": 0.0, "min_available_nodes": task.SITES}
    if trial.evaluates:  # the most that a converted project can cost
        options = {"strategy": fedavg.strategy_of(trial), "average_every": 1}
    if trial.system == "gossip":
        strategy = flwr_gossip.Gossip("one-peer-exponential", **options)
    elif trial.system == "teleportation":
        strategy = flwr_gossip.Teleportation(task.SITES, "one-peer-exponential", **options)
    else:
        secure = False if trial.system == "unmasked" else None
        strategy = flwr_gossip.serverless(fedavg.strategy_of(trial), secure=secure)
    fedavg.run(strategy, grid, trial)
