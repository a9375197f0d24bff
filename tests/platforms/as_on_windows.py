"""Uses the package without what Windows lacks, and writes what happened to ``outcomes.json``."""

from __future__ import annotations

import importlib
import json
import mmap
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

POSIX_MODULES = "fcntl grp pty pwd resource termios tty"
POSIX_NAMES = {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK chown fchmod fdatasync fork getegid geteuid "
    "getgid getloadavg getuid killpg pread pwrite register_at_fork sched_getaffinity setsid "
    "statvfs sysconf uname",
    mmap: "MAP_ANONYMOUS MAP_PRIVATE MAP_SHARED",
    signal: "SIGALRM SIGHUP SIGKILL SIGPIPE SIGUSR1 alarm setitimer",
    socket: "AF_UNIX",
}


def remove_posix() -> None:
    # Other packages go by sys.platform, so they need POSIX while they are imported.
    for name in ("flwr.clientapp", "flwr.serverapp", "matplotlib.figure", "typer.testing"):
        importlib.import_module(name)
    sys.modules.update(dict.fromkeys(POSIX_MODULES.split()))
    for module, names in POSIX_NAMES.items():
        for name in names.split():
            vars(module).pop(name, None)


def main() -> None:
    remove_posix()
    from typer.testing import CliRunner

    from flwr_gossip.server_free.errors import GossipError
    from flwr_gossip.strategies import Gossip
    from flwr_gossip.tools.cli.app import app
    from support.apps import play, quadratic_app, shifting_app

    def outcome(action: Callable[[], object]) -> str:
        try:
            return str(action())
        except GossipError as error:
            return f"refused: {error}"
        except Exception:
            return traceback.format_exc()

    def command(*arguments: str) -> str:
        done = CliRunner().invoke(app, arguments, catch_exceptions=False)
        return f"exit code {done.exit_code}: {done.output}"

    def train(node_config: dict[str, str], **options: str) -> str:
        grid = {"node_config": lambda node: node_config}
        return play(Gossip("ring", **options), quadratic_app(), 4, 3, grid=grid).digest

    def in_flowers_simulation() -> str:
        with (
            patch("flwr_gossip.clients.mod._in_ray_worker", return_value=True),
            patch("flwr_gossip.strategies.runtimes.selection.this_process", return_value=0),
        ):
            return train({})

    def stop() -> str:
        def stop_once(*_: int) -> None:  # a second stop would abort
            said.append("" if said else command("stop", "stopped"))

        said: list[str] = []
        client = shifting_app(stop_once)
        play(Gossip("ring", folder="stopped", rounds_per_message=1), client, 2, 9)
        assert len(said) < 18, said
        return said[0]

    peer = ("--listen", "127.0.0.1:0", "--insecure")
    actions = {
        "run": lambda: train({}, folder="run"),
        "simulate": lambda: command("simulate", str(Path(__file__).with_name("app")), "--nodes=4"),
        "report": lambda: command("report", "run"),
        "watch": lambda: command("watch", "run"),
        "models": lambda: command("models"),
        "topology": lambda: command("topology", "ring", "--nodes=4"),
        "stop": stop,
        "deployment": lambda: command("run", ".", "--local=2"),
        "peer": lambda: command("peer", *peer),
        "supernode": lambda: command("supernode", *peer),
        "client": lambda: train({"gossip-peer": "unix:peer.sock"}),
        "Flower's simulation": in_flowers_simulation,
        "checkpoint": lambda: train({}, checkpoint="checkpoint"),
    }
    outcomes = {name: outcome(action) for name, action in actions.items()}
    Path("outcomes.json").write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main()
