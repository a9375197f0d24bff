"""The baseline of ``make demo``: Flower's FedAvg on the same clients.

It runs under ``flwr-gossip simulate``, which counts its messages and writes its run folders.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from flwr.app import ArrayRecord, ConfigRecord, Context, Message
from flwr.serverapp import Grid, ServerApp, strategy

from harness import demo_app
from harness.demo_commands import started
from harness.local_processes import LocalError, private_folder, tail

COMPONENTS = f"""\
[tool.flwr.app.components]
serverapp = "{__name__}:server_app"
clientapp = "{__name__}:client_app"
"""

client_app = demo_app.client_app(mods=[])
server_app = ServerApp()


class FedAvg(strategy.FedAvg):
    """Flower's FedAvg, with as few evaluations as the others, so that its traffic is comparable."""

    def __init__(self, share: float, rounds: int) -> None:
        super().__init__(fraction_train=share)
        self.rounds = rounds

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Request an evaluation only in the rounds that are due."""
        if not demo_app.is_evaluated(server_round, self.rounds):
            return []
        return super().configure_evaluate(server_round, arrays, config, grid)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Train with all nodes, and then with a few in each round."""
    config = {name: int(value) for name, value in context.run_config.items()}
    num_nodes = len(list(grid.get_node_ids()))
    for num_active in (num_nodes, config["active"]):
        random.seed(config["seed"])  # FedAvg samples its nodes with it
        rounds = config["updates"] // num_active
        fedavg = FedAvg(num_active / num_nodes, rounds)
        demo_app.start(fedavg, grid, rounds, config["seed"])


@contextmanager
def in_background(num_nodes: int, config: Mapping[str, int], runs: Path) -> Iterator[None]:
    """Train during the block and wait at its end; the two run folders go into ``runs``."""
    with private_folder() as app:
        settings = "".join(f"{name} = {value}\n" for name, value in config.items())
        (app / "pyproject.toml").write_text(f"{COMPONENTS}[tool.flwr.app.config]\n{settings}")
        (app / "harness").symlink_to(Path(__file__).resolve().parent)
        arguments = ["simulate", str(app), f"--nodes={num_nodes}"]
        with started(arguments, 1, {"FLWR_GOSSIP_RUNS": str(runs)}) as (simulation,):
            yield
            simulation.process.join()
            if simulation.process.exitcode:
                raise LocalError(tail(simulation.log))
