"""The command ``flwr-gossip stop``."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.pending import read_pending
from flwr_gossip.server_free.runs.reader import STOP
from flwr_gossip.server_free.support.logs import time_text
from flwr_gossip.server_free.support.shells import shell_line

from .run_commands import _echo, active_run


def stop_run(run: Annotated[Path | None, typer.Argument(metavar="[RUN]")] = None) -> None:
    """End a run early, with the global model saved.

    RUN is the folder that a run prints when it starts. It can be left out if only one run is active
    in ./runs, or in $FLWR_GOSSIP_RUNS if that is set.

    In a deployment, the nodes stop within two rounds, or three quick ones, if the ServerApp can
    call their peers. Otherwise they finish the rounds that they were given; the command says how
    long that takes. Then the run ends as after its last round: all nodes get the final model, and
    it is evaluated and saved.

    Works with serverless, Gossip and Teleportation, but not with num_active="auto". From another
    machine than the ServerApp's, use flwr stop.
    """
    folder, config = active_run(run)
    name = config.strategy.get("name")
    if config.runtime == "vectorized":
        name = "a vectorized simulation"
    elif config.plan_json and name != "TeleportationSearch":
        name = None
    if name:
        raise RunError(
            f"{name} cannot end early, only serverless, Gossip and Teleportation can. To abort "
            f"the run in {folder}, press Ctrl-C where it was started."
        )
    (folder / STOP).touch()
    when = "the rounds in progress, usually within a minute or two"
    if pending := read_pending(folder):
        remaining_s = pending.seconds_left(time.time())
        expected = f"in about {time_text(remaining_s)}" if remaining_s > 0 else "which is overdue"
        when = f"round {pending.last}, {expected}"
    if config.runtime == "deployment":
        when = (
            f"two more rounds at most. If the ServerApp cannot call the peers, it ends after {when}"
        )
    _echo(
        f"The run in {folder} ends after {when}. The final model is then evaluated and saved there."
    )
    _echo(f"To wait for it: {shell_line(['flwr-gossip', 'watch', folder])}")
