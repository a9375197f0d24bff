"""Start SuperLinks and SuperNodes on loopback; used by ``local_flower``."""

from __future__ import annotations

import json
import os
import ssl
import sys
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from urllib.error import URLError

from flwr_gossip.server_free.support.offline_ray import offline_ray_variables
from harness.local_processes import (
    LocalError,
    Program,
    free_port,
    private_folder,
    program_path,
    read,
    start,
)

Value = str | int | float | bool

READY_S = 180.0
STARTS = 3  # attempts to start a server, each on another port, as another program may take one

FLOWER = tuple(map(int, version("flwr").split(".")[:2]))
# Flower 1.38 and 1.39 have separate ports for SuperNodes and for `flwr run`.
ONE_PORT = FLOWER >= (1, 40)

QUIET = {
    "FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION": "1",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
    "FLWR_TELEMETRY_ENABLED": "0",
    "HF_HUB_OFFLINE": "1",
    "RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0",  # without it Ray prints a warning
    "RAY_USAGE_STATS_ENABLED": "0",
    "PYTHONUNBUFFERED": "1",
}


class PortTaken(LocalError):
    """Another program took the port between its choice and its use."""


@dataclass(frozen=True, slots=True)
class Certificates:
    """PEM files of a SuperLink with TLS, valid for 127.0.0.1."""

    certfile: str
    keyfile: str
    ca_certfile: str


@dataclass(frozen=True, slots=True)
class SuperLink:
    """A running SuperLink; ``num_supernodes`` is None unless it simulates its SuperNodes."""

    address: str
    home: Path
    log: Path
    num_supernodes: int | None = None
    certificates: Certificates | None = None

    @property
    def fleet_address(self) -> str:
        """The address that SuperNodes connect to."""
        host, _, port = self.address.rpartition(":")
        return f"{host}:{_fleet_port(int(port))}"


@contextmanager
def simulation_superlink(num_supernodes: int) -> Iterator[SuperLink]:
    """Run a SuperLink that simulates ``num_supernodes`` nodes with Ray, one core per client."""
    with private_folder() as home:
        program, port = _start(
            "superlink", lambda port: _superlink_command(port, "--simulation"), home / "superlink"
        )
        with program:
            yield SuperLink(f"127.0.0.1:{port}", home, program.log, num_supernodes)


@contextmanager
def superlink(
    certificates: Certificates | None = None,
    host: str = "127.0.0.1",
    program: Sequence[str] = (),
) -> Iterator[SuperLink]:
    """Run a SuperLink for a deployment, with TLS if there are certificates; see `supernode`.

    It listens on ``host``; this module connects to it on 127.0.0.1 in any case. ``program``
    replaces the command ``flower-superlink``.
    """
    with private_folder() as home:

        def command(port: int) -> list[str]:
            options = ["--host", host]
            if not ONE_PORT:
                options += ["--fleet-api-address", f"{host}:{_fleet_port(port)}"]
            return _superlink_command(port, *options, certificates=certificates, program=program)

        server, port = _start("superlink", command, home / "superlink", certificates=certificates)
        with server:
            yield SuperLink(f"127.0.0.1:{port}", home, server.log, certificates=certificates)


@contextmanager
def supernode(
    link: SuperLink,
    node_config: Mapping[str, Value],
    *,
    name: str,
    peer: bool = False,
    peer_options: Sequence[str] = (),
) -> Iterator[Program]:
    """Run a SuperNode until the block ends; it is registered with the SuperLink when it begins.

    Parameters
    ----------
    link : SuperLink
        The SuperLink to register with.
    node_config : Mapping[str, Value]
        For most apps ``partition-id`` and ``num-partitions``. Strings without double quotes.
    name : str
        The name of its log and home folder, unique for this SuperLink.
    peer : bool (default: False)
        Also run a peer (``flwr-gossip supernode``), on a free port.
    peer_options : Sequence[str] (default: ())
        Further options of ``flwr-gossip supernode``. Without certificates the peer has no TLS.
    """
    program = [program_path("flower-supernode")]
    if peer:
        listen = ["--listen", "127.0.0.1:0"]
        if not any(option.startswith("--ssl-") for option in peer_options):
            listen.append("--insecure")
        program = [program_path("flwr-gossip"), "supernode", *listen, *peer_options, "--"]
    security = ["--insecure"]
    if link.certificates is not None:
        security = ["--root-certificates", link.certificates.ca_certfile]

    def command(port: int) -> list[str]:
        options = [*security, "--superlink", link.fleet_address, "--port", str(port)]
        return [*program, *options, "--node-config", pairs(node_config)]

    node, _ = _start(name, command, link.home / name, ready_text="SuperNode ID:")
    with node:
        yield node


@contextmanager
def supernodes(link: SuperLink, number: int, *, peers: bool = False) -> Iterator[list[Program]]:
    """Run ``number`` SuperNodes with partition ids from 0, and a peer for each if ``peers``."""
    stacks = [ExitStack() for _ in range(number)]

    def start_one(node: int) -> Program:
        config = {"partition-id": node, "num-partitions": number}
        return stacks[node].enter_context(supernode(link, config, name=f"node-{node}", peer=peers))

    # All at once, since those that run use the processor while they wait for the others.
    try:
        with ThreadPoolExecutor() as pool:
            nodes = list(pool.map(start_one, range(number)))
        yield nodes
    finally:
        with ThreadPoolExecutor() as pool:
            list(pool.map(ExitStack.close, stacks))


def _fleet_port(port: int) -> int:
    """Return the port for SuperNodes of the SuperLink on ``port``."""
    return port if ONE_PORT else port - 10_000


def _superlink_command(
    port: int,
    *options: str,
    certificates: Certificates | None = None,
    program: Sequence[str] = (),
) -> list[str]:
    program, security = program or [program_path("flower-superlink")], ["--insecure"]
    if certificates is not None:
        security = ["--ssl-certfile", certificates.certfile, "--ssl-keyfile", certificates.keyfile]
        security += ["--ssl-ca-certfile", certificates.ca_certfile]
    return [*program, *security, "--port", str(port), *options]


def _start(
    name: str,
    command: Callable[[int], Sequence[str]],
    home: Path,
    ready_text: str = "",
    certificates: Certificates | None = None,
) -> tuple[Program, int]:
    """Start a server on a free port; try another port if that one was taken in the meantime."""
    for _ in range(STARTS - 1):
        with suppress(PortTaken):
            return _start_once(name, command, home, ready_text, certificates)
    return _start_once(name, command, home, ready_text, certificates)


def _start_once(
    name: str,
    command: Callable[[int], Sequence[str]],
    home: Path,
    ready_text: str,
    certificates: Certificates | None,
) -> tuple[Program, int]:
    port = free_port()
    program = start(name, command(port), home, environment(home))

    def ready() -> bool:
        return _healthy(port, certificates) and ready_text in read(program.log)

    try:
        program.wait_ready(ready, READY_S)
    except BaseException as error:
        program.stop()
        if "already in use" in read(program.log):
            raise PortTaken(f"port {port} was taken: {error}") from error
        raise
    return program, port


def _healthy(port: int, certificates: Certificates | None) -> bool:
    """Return whether Flower's health route answers, with TLS if there are certificates."""
    scheme, context = "http", None
    if certificates is not None:
        scheme, context = "https", ssl.create_default_context(cafile=certificates.ca_certfile)
    url = f"{scheme}://127.0.0.1:{port}/health"
    try:
        with urllib.request.urlopen(url, timeout=1.0, context=context) as answer:
            return bool(answer.status == 200)
    except (URLError, OSError):
        return False


def environment(home: Path) -> dict[str, str]:
    """Return the environment of a Flower program whose home is ``home``.

    Variables of `QUIET` that are set in this process keep their values.
    """
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", "")])
    folders = {"HF_HOME": home / "hf"}
    if len(str(home)) < 40:  # the paths of sockets have at most 107 bytes
        folders |= {"RAY_TMPDIR": home / "ray", "TMPDIR": home / "tmp"}
        folders["TMPDIR"].mkdir(parents=True, exist_ok=True)
    return {
        **QUIET,
        **os.environ,
        **offline_ray_variables(),
        **{name: str(folder) for name, folder in folders.items()},
        "PATH": path,
    }


def pairs(values: Mapping[str, Value]) -> str:
    """Return ``key=value`` pairs in the format of Flower's command lines."""
    return " ".join(f"{key}={json.dumps(value)}" for key, value in values.items())
