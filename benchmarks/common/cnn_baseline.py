"""The server that ``converted.py`` puts into its app for a fair comparison of traffic."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvgM, Result

from flwr_gossip.server_free.plans import auto_period


class Baseline(FedAvgM):
    """FedAvg, or with ``server_momentum`` FedAvgM, whose nodes evaluate at most ten times."""

    def start(self, *, num_rounds: int, **arguments: Any) -> Result:
        """Note the number of rounds, and train."""
        self.num_rounds = num_rounds
        return super().start(num_rounds=num_rounds, **arguments)

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Request an evaluation in the same rounds as ``average_every="auto"``."""
        if server_round % auto_period(self.num_rounds) and server_round < self.num_rounds:
            return []
        return super().configure_evaluate(server_round, arrays, config, grid)
