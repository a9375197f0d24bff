"""Runs commands of ``flwr-gossip`` for ``make demo``, reusing the demo's imports.

On Linux, background commands are forks of the demo, which saves over a second for each. A fork is
safe only before this process has threads or uses gRPC, so start them first.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from importlib.metadata import distribution
from io import StringIO
from multiprocessing.process import BaseProcess
from pathlib import Path
from threading import Thread

from harness.local_processes import HOME_VARIABLE, LocalError, private_folder, wait_until

START_METHOD = "fork" if sys.platform == "linux" else "spawn"
STOP_S = 30.0

_command_line = distribution("flwr-gossip").entry_points["flwr-gossip"].load()


@dataclass(frozen=True, slots=True)
class Command:
    """A running command, and the file with its output."""

    process: BaseProcess
    log: Path


@contextmanager
def started(
    arguments: Sequence[str], number: int, variables: Mapping[str, str]
) -> Iterator[list[Command]]:
    """Start ``number`` copies of a command, and stop them at the end of the block."""
    context = multiprocessing.get_context(START_METHOD)
    commands: list[Command] = []
    with private_folder() as home:
        try:
            for index in range(number):
                log = home / f"{arguments[0]}-{index}.log"
                process = context.Process(target=_run, args=(arguments, log, variables))
                process.start()
                commands.append(Command(process, log))
            yield commands
        finally:
            _stop([command.process for command in commands])


def run_here(arguments: Sequence[str]) -> None:
    """Run a command in this process, and show only its errors."""
    with redirect_stdout(StringIO()):
        code = _command_line(list(arguments), standalone_mode=False)
    if code:
        raise LocalError(f"flwr-gossip {arguments[0]} ended with code {code}")


def _stop(processes: Sequence[BaseProcess]) -> None:
    for process in processes:  # all at once, since each takes a moment to end
        process.terminate()
    wait_until(lambda: not any(process.is_alive() for process in processes), STOP_S)
    for process in processes:
        process.kill()
        process.join()


def _run(arguments: Sequence[str], log: Path, variables: Mapping[str, str]) -> None:
    gc.freeze()  # a collection would copy all of the demo's memory
    os.setsid()  # after Ctrl-C, the demo stops its clients before their peers
    os.environ.update({**variables, HOME_VARIABLE: str(log.parent)})
    with log.open("wb") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    Thread(target=_end_with_demo, daemon=True).start()
    _command_line(list(arguments), prog_name="flwr-gossip")


def _end_with_demo() -> None:
    multiprocessing.parent_process().join()
    os.kill(os.getpid(), signal.SIGTERM)
