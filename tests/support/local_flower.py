"""Run Flower apps on private SuperLinks and SuperNodes on this machine.

    with simulation_superlink(num_supernodes=16) as link:
        output = run_app("examples/quickstart", link, {"strategy": "gossip"}, timeout_s=120)

    with superlink() as link, supernode(link, {"partition-id": 0}, name="node-0"):
        output = run_app("my-app", link)

By default, ``flwr run`` uses a fixed port and a SuperLink that all runs of the user share. Here
each SuperLink has a free port on 127.0.0.1 and a Flower home in a temporary folder. So several can
run at once, and the user's own settings stay untouched. Telemetry, the update check and the
installation of the app's dependencies are turned off: the app uses the packages of this Python.
Logs are written to the temporary folder, and errors show the end of the relevant one. All waits
have a deadline.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.local_processes import (
    COLOUR,
    POLL_S,
    LocalError,
    Program,
    program_path,
    read,
    start,
    tail,
)
from support.local_servers import (
    Certificates,
    SuperLink,
    Value,
    environment,
    pairs,
    simulation_superlink,
    superlink,
    supernode,
    supernodes,
)

__all__ = [
    "Certificates",
    "LocalError",
    "Program",
    "RunOutput",
    "SuperLink",
    "Value",
    "register",
    "run_app",
    "run_home",
    "simulation_superlink",
    "superlink",
    "supernode",
    "supernodes",
]

CONNECTION = "private"  # the name of the SuperLink in the config.toml of `flwr run`
COMMAND_S = 60.0  # for a flwr command that only queries the SuperLink
LOG_BEGINS = "Starting logstream"  # the last line of flwr's own before the ServerApp's output


@dataclass(frozen=True, slots=True)
class RunOutput:
    """The result of a run. The SuperLink counts the bytes, but not in a simulation."""

    status: str  # "finished:completed", "finished:failed" or "finished:stopped"
    text: str  # output and log of the ServerApp
    seconds: float
    bytes_from_nodes: int
    bytes_to_nodes: int

    @property
    def completed(self) -> bool:
        """True if the ServerApp ran to its end."""
        return self.status == "finished:completed"


def run_app(
    app: Path | str,
    link: SuperLink,
    run_config: Mapping[str, Value] | None = None,
    federation_config: Mapping[str, Value] | None = None,
    *,
    timeout_s: float = 600.0,
    on_line: Callable[[str], None] | None = None,
    check: bool = True,
) -> RunOutput:
    """Run a Flower app to its end: ``flwr run APP CONNECTION --stream``.

    Parameters
    ----------
    app : Path | str
        The folder of the app's pyproject.toml.
    link : SuperLink
        Where to run it.
    run_config : Mapping[str, Value], optional
        Overrides of keys of the app's ``[tool.flwr.app.config]``.
    federation_config : Mapping[str, Value], optional
        Overrides of the simulation's options, such as ``client-resources-num-cpus``.
    timeout_s : float (default: 600.0)
        Seconds after which the run is stopped.
    on_line : Callable[[str], None], optional
        Called with each line of the ServerApp's output, without colours.
    check : bool (default: True)
        Raise `LocalError` with the end of the output if the run did not complete.

    Raises
    ------
    LocalError
        If the run did not start, took longer than ``timeout_s``, or failed and ``check`` is set.
    """
    began = time.monotonic()
    home = run_home(link)
    command = [program_path("flwr"), "run", str(Path(app).resolve()), CONNECTION, "--stream"]
    if run_config:
        command += ["--run-config", str(_write_toml(home / "run-config.toml", run_config))]
    if options := _federation(link) | dict(federation_config or {}):
        command += ["--federation-config", pairs(options)]
    with start("run", command, home, environment(home)) as program:
        try:
            text = _follow(program, timeout_s, on_line)
            info = _run_info(home, program)
            # If the SuperLink fails to read the log, as when its database is busy, the stream ends
            # as if the run had.
            while not info["status"].startswith("finished"):
                left_s = began + timeout_s - time.monotonic()
                text = _follow_again(home, _run_id(program), text, left_s, on_line)
                info = _run_info(home, program)
        except BaseException:
            _stop_run(home, program)
            raise
    traffic = info["network-traffic"]
    seconds = time.monotonic() - began
    output = RunOutput(
        info["status"], text, seconds, traffic["inbound-bytes"], traffic["outbound-bytes"]
    )
    if check and not output.completed:
        ended = f"the run of {app} ended as {output.status}: {info['status-details']}"
        raise LocalError(f"{ended}\n{tail(program.log)}\n{tail(link.log)}")
    return output


def register(link: SuperLink, public_key: Path) -> int:
    """Register a SuperNode with ``flwr supernode register``, and return its Flower node id."""
    text = _ask(run_home(link), "supernode", "register", str(public_key), CONNECTION)
    found = re.search(r"SuperNode (\d+) registered", text)
    if found is None:
        raise LocalError(f"{public_key} was not registered: {text}")
    return int(found[1])


def run_home(link: SuperLink) -> Path:
    """Create a Flower home whose config.toml has the address of the SuperLink for `flwr`."""
    home = link.home / f"run-{time.monotonic_ns()}"
    home.mkdir()
    values: dict[str, Value] = {"address": link.address, "insecure": link.certificates is None}
    if link.certificates is not None:
        values["root-certificates"] = link.certificates.ca_certfile
    connection = _toml(values)
    (home / "config.toml").write_text(f"[superlink.{CONNECTION}]\n{connection}\n")
    return home


def _federation(link: SuperLink) -> dict[str, Value]:
    if link.num_supernodes is None:
        return {}
    return {"num-supernodes": link.num_supernodes, "client-resources-num-cpus": 1}


def _follow(program: Program, timeout_s: float, on_line: Callable[[str], None] | None) -> str:
    """Pass the program's output on line by line until it ends, and return all of it."""
    deadline = time.monotonic() + timeout_s
    text = rest = ""
    with program.log.open(errors="replace") as log:
        while True:
            running = program.running  # checked first, so that no last line is missed
            *lines, rest = (rest + COLOUR.sub("", log.read())).split("\n")
            for line in lines:
                text += line + "\n"
                if on_line is not None:
                    on_line(line)
            if not running:
                return text + rest
            if time.monotonic() > deadline:
                late = f"{program.name} was stopped after {timeout_s:g} s"
                raise LocalError(f"{late}.\n{tail(program.log)}")
            time.sleep(POLL_S)


def _follow_again(
    home: Path, run_id: str, text: str, timeout_s: float, on_line: Callable[[str], None] | None
) -> str:
    """Follow a run's log in a new stream, pass on the lines that ``text`` lacks, and return all."""
    head, mark, known = text.partition(LOG_BEGINS)
    num_known = known.count("\n")
    num_read = 0

    def pass_on(line: str) -> None:
        nonlocal num_read
        if num_read or LOG_BEGINS in line:
            num_read += 1
        if num_read > num_known and on_line is not None:
            on_line(line)

    command = [program_path("flwr"), "log", run_id, CONNECTION, "--stream"]
    with start("log", command, home, environment(home)) as program:
        _, _, again = _follow(program, timeout_s, pass_on).partition(LOG_BEGINS)
    return head + mark + max(known, again, key=len)


def _run_id(program: Program) -> str:
    found = re.search(r"started run (\d+)", read(program.log))
    if found is None:
        raise LocalError(f"the app was not started.\n{tail(program.log)}")
    return found[1]


def _run_info(home: Path, program: Program) -> dict[str, Any]:
    """Ask the SuperLink for the status of the run."""
    text = _ask(home, "list", CONNECTION, "--run-id", _run_id(program), "--format", "json")
    info: dict[str, Any] = json.loads(text)["runs"][0]
    return info


def _stop_run(home: Path, program: Program) -> None:
    with suppress(LocalError):  # not started, ended in the meantime, or the SuperLink is gone
        _ask(home, "stop", _run_id(program), CONNECTION)


def _ask(home: Path, *arguments: str) -> str:
    """Run a short `flwr` command and return its output."""
    command = [program_path("flwr"), *arguments]
    with start(f"flwr-{arguments[0]}", command, home, environment(home)) as program:
        text = _follow(program, COMMAND_S, None)
    if program.process.returncode != 0:
        raise LocalError(f"flwr {' '.join(arguments)} failed.\n{tail(program.log)}")
    return text


def _toml(values: Mapping[str, Value]) -> str:
    # A JSON string, number or bool is also valid TOML.
    return "\n".join(f"{key} = {json.dumps(value)}" for key, value in values.items())


def _write_toml(path: Path, values: Mapping[str, Value]) -> Path:
    path.write_text(_toml(values) + "\n")
    return path
