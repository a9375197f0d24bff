"""The quadratics of ``tests/support/apps.py`` as a Flower app."""

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from flwr_gossip.strategies import Gossip
from support.apps import initial, quadratic_app

client = quadratic_app()
server = ServerApp()


@server.main()
def main(grid: Grid, context: Context) -> None:
    Gossip("ring", evaluate_every=1).start(grid, initial(), int(context.run_config["rounds"]))
