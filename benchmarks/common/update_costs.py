"""The cost of a simulated update with a client that does almost nothing: the overhead alone."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from itertools import count
from typing import Any

from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from common.in_process_app.in_process_app.client_app import SAMPLES, step
from common.in_process_app.in_process_app.task import CASES, initial
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, serverless

STRATEGIES: dict[str, Callable[[int], Any]] = {
    "FedAvg": lambda _: FedAvg(fraction_evaluate=0.0),
    "Gossip": lambda _: Gossip("ring", fraction_evaluate=0.0),
    "Gossip, complete": lambda _: Gossip("complete", fraction_evaluate=0.0),
    "Teleportation": lambda active: Teleportation(
        active, "one-peer-exponential", fraction_evaluate=0.0
    ),
    "serverless": lambda _: serverless(FedAvg(fraction_evaluate=0.0)),
    "serverless, secure=False": lambda _: serverless(FedAvg(fraction_evaluate=0.0), secure=False),
}
"""Name -> the strategy for a number of trainings in each round."""


def cpu_s(name: str, active: int, rounds: int) -> float:
    """Return the CPU seconds of an update, the ServerApp's share included."""
    times: list[float] = []

    def note() -> None:
        times.append(time.process_time())

    _run(name, active, rounds, note, note)
    return (times[1] - times[0]) / (active * rounds)


def calls(name: str, active: int) -> float:
    """Return the calls of Python and built-in functions for an update; load does not change it."""
    made = count()
    before = sys.getprofile()

    def note(frame: object, event: str, argument: object) -> None:
        if event in ("call", "c_call"):
            next(made)

    try:
        _run(name, active, 1, lambda: sys.setprofile(note), lambda: sys.setprofile(before))
    finally:
        sys.setprofile(before)
    return next(made) / active


def _run(
    name: str, active: int, rounds: int, begin: Callable[[], None], end: Callable[[], None]
) -> None:
    """Call ``begin`` and ``end`` in the first trainings of two rounds that are ``rounds`` apart.

    The first round has no mixing and the second fills the caches, so both come before.
    """
    app = ClientApp(mods=[] if name == "FedAvg" else [gossip_mod])
    events = {2 * active: begin, (2 + rounds) * active: end}
    updates = count()

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        if event := events.pop(next(updates), None):
            event()
        arrays, loss = step(msg.content["arrays"], int(context.node_config["partition-id"]))
        metrics = MetricRecord({"loss": loss, "num-examples": SAMPLES})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    nodes = 3 * active if name == "Teleportation" else active
    with InProcessGrid(app, nodes, progress=False) as grid:
        STRATEGIES[name](active).start(grid, initial(CASES["linear"]), num_rounds=rounds + 3)
    if events:
        raise RuntimeError(f"{name} has made fewer updates than planned")
