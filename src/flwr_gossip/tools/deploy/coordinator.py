"""Supervises the programs of ``flwr-gossip coordinator``: Flower's SuperLink, nginx and the relay.

nginx is a reverse proxy that keeps outsiders from submitting runs to the SuperLink. The relay
forwards models between sites that cannot connect directly.
"""

from __future__ import annotations

import logging
import os
import re
import shutil
import threading
import time
import tomllib
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache, partial
from importlib.resources import files
from logging.handlers import RotatingFileHandler
from pathlib import Path

import tomlkit
from packaging.specifiers import SpecifierSet

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import flower_home, private_folder, read_text, write_atomic
from flwr_gossip.server_free.peers.addresses import HostPort, check_can_listen
from flwr_gossip.server_free.sites.invited import (
    RECORD_VARIABLE,
    CoordinatorRecord,
    forget_offline,
    read_record,
)
from flwr_gossip.server_free.support.versions import flower_version
from flwr_gossip.tools.cli.peer import find_program
from flwr_gossip.tools.supervisor.flwr_cli import Flwr

from . import certificates, probes, sites
from .programs import POLL_S, Program, end_leftovers, free_port, locked, next_pause
from .watchdog import Watchdog

_START_S = 300.0
_LOG_BYTES = 10 << 20
_LAST_MARGIN = timedelta(days=30)
"""A running coordinator renews its certificate only this late, since the SuperLink must restart."""
_RENEWAL_CHECK_S = 3600.0
_ACTIVATION = re.compile(r"\[Fleet\.\w+\] (Activated|Deactivated) node_id=(\d+)")

_RUNNING = "a coordinator is running already: {}. To add a site, run: flwr-gossip sites --add NAME"
_OLD_FLOWER = (
    "a coordinator needs Flower 1.47 or newer, and this is {}, whose SuperLink lets a site pose as "
    'the ServerApp. Run pip install --upgrade "flwr>=1.47" here and at the sites, and repeat this '
    "command. The invitations and any stopped run are kept."
)
_NO_NGINX = (
    "nginx is not installed. Without it, whoever reaches the SuperLink could run any code at all "
    "sites. Install it (apt-get install nginx, dnf install nginx, or without root: conda install "
    "-c conda-forge nginx), or add its folder to PATH."
)


@dataclass(frozen=True, slots=True)
class _Server:
    """A program, and the address on which it listens once it is ready."""

    name: str
    command: Sequence[str]
    address: HostPort
    probe: Callable[[HostPort], None] = probes.ask_server


@dataclass(frozen=True, slots=True)
class Coordinator:
    """A coordinator that the sites reach at ``address`` and ``relay``.

    Parameters
    ----------
    names : sequence of str
        The sites to invite, unless they were invited before.
    out : Path
        The folder for their invitations.
    is_trial : bool (default: False)
        True if the sites are on this machine too. Their user can reach the SuperLink anyway, so
        they do without nginx, and with any release of Flower.
    """

    address: HostPort
    relay: HostPort
    names: Sequence[str]
    out: Path
    echo: Callable[[str], None]
    is_trial: bool = False

    def serve(self, stop: threading.Event, on_ready: Callable[[], None]) -> None:
        """Start all programs, invite the new sites, and supervise the programs until ``stop``."""
        if _is_flower_before("1.47") and not self.is_trial:
            raise RunError(_OLD_FLOWER.format(flower_version()))
        folder = private_folder(sites.coordinator_folder(), "the coordinator's folder")
        running = private_folder(folder / sites.RUNNING, "the coordinator's folder")
        with locked(running, 3.0, _RUNNING), ExitStack() as stack:
            end_leftovers(running)
            stack.callback(end_leftovers, running)
            record = self._record(folder)
            new = [name for name in self.names if name not in record.sites]
            sites.check_new(new, record, self.out)
            servers = self._servers(folder)
            for site in record.sites.values():  # any of them may have come meanwhile
                forget_offline(folder / sites.RECORD, site.node_id)
            if not record.sites:  # no invitation has the CA or the addresses yet
                record.write(folder / sites.RECORD)
                certificates.create_authority(folder)
            certificates.renew(folder, self.address.host, certificates.LIFETIME / 2)
            _add_connection(servers[0].address, folder / certificates.CA)

            programs: dict[str, Program] = {}
            stack.callback(_close, programs)
            for server in servers:
                programs[server.name] = self._start(server, folder)
            if not all(_is_ready(server, programs[server.name], stop) for server in servers):
                return
            if new:
                self.echo("Registering the new sites, which takes a few seconds for each.")
                self.echo(sites.describe(sites.invite(folder, new, self.out)))
            for name in self.names:
                if name not in new and record.sites[name].is_revoked:
                    self.echo(f"{name} stays revoked. To invite it: flwr-gossip sites --add {name}")
            on_ready()
            self._supervise(servers, programs, folder, stop)

    def _record(self, folder: Path) -> CoordinatorRecord:
        """Return the record of the earlier starts, or a new one."""
        record = CoordinatorRecord(str(self.address), str(self.relay))
        # If only the record is lost, a new CA would make all invitations worthless.
        is_known = sites.has_coordinator() or (folder / certificates.AUTHORITY).exists()
        stored = read_record(folder / sites.RECORD) if is_known else record
        if not stored.sites:
            if not self.names:
                raise RunError("there are no sites yet. Name them, as in --sites a,b,c.")
            return record
        if (stored.address, stored.relay) != (record.address, record.relay):
            raise RunError(
                f"the sites were invited to {stored.address} with the relay {stored.relay}, not to "
                f"{record.address} and {record.relay}. Give these addresses. To begin anew, with "
                f"new invitations, delete {folder}."
            )
        return stored

    def _servers(self, folder: Path) -> list[_Server]:
        """Return the programs to run, the SuperLink first; raise an error if one cannot run."""
        if self.address == self.relay:
            raise ValueError(f"HOST and --relay are both {self.relay}; give them different ports.")
        # Two servers can share a port, such as 443, only if each keeps to its own address.
        is_shared = self.address.port == self.relay.port
        public = self.address if is_shared else self.address.for_listening()
        relay = self.relay if is_shared else self.relay.for_listening()
        check_can_listen(public, "HOST")
        check_can_listen(relay, "--relay")

        has_one_port = not _is_flower_before("1.40")
        preferred_port = 0 if public.port + 1 == relay.port else public.port + 1
        private = HostPort("127.0.0.1", free_port(preferred_port))
        if self.is_trial and has_one_port:
            private = public
        key, ca = str(folder / certificates.SERVER), str(folder / certificates.CA)
        superlink = [
            find_program("flower-superlink"),
            *("--host", private.host, "--port", str(private.port), "--enable-supernode-auth"),
            *("--ssl-certfile", key, "--ssl-keyfile", key, "--ssl-ca-certfile", ca),
            *("--database", str(folder / "superlink.db")),
            *([] if has_one_port else ["--fleet-api-address", str(public)]),
        ]
        servers = [
            _Server("SuperLink", superlink, private, partial(probes.ask_superlink, Path(ca))),
            _Server("relay", [find_program("flwr-gossip"), "relay", f"--listen={relay}"], relay),
        ]
        if not self.is_trial:
            servers.append(_nginx(folder / sites.RUNNING / "nginx", public, private))
        return servers

    def _start(self, server: _Server, folder: Path) -> Program:
        owner = folder / sites.RUNNING / server.name
        log = _log(f"{owner}.log")
        variables = {RECORD_VARIABLE: str(folder / sites.RECORD)}
        # The others stay in the operator's folder, so that the runs are written there.
        cwd = owner if server.name == "nginx" else None
        program = Program(
            server.command, owner, variables, partial(self._on_line, log, folder), cwd
        )
        Watchdog(server.name, program, partial(server.probe, server.address), self.echo)
        return program

    def _on_line(self, log: logging.Handler, folder: Path, line: str) -> None:
        """Write a program's line to its log, and tell the operator of sites that come and go."""
        log.handle(logging.makeLogRecord({"msg": line}))
        if match := _ACTIVATION.search(line):
            forget_offline(folder / sites.RECORD, int(match[2]))
            with suppress(RunError):  # the program would block if its output were not read
                for name, site in read_record(folder / sites.RECORD).sites.items():
                    if site.node_id == int(match[2]):
                        self.echo(
                            f"{name} is {'online' if match[1] == 'Activated' else 'offline'}."
                        )

    def _supervise(
        self,
        servers: Sequence[_Server],
        programs: dict[str, Program],
        folder: Path,
        stop: threading.Event,
    ) -> None:
        checked_at = time.monotonic()
        pauses: dict[str, float] = {}
        due: dict[str, float] = {}  # one program's pause must not delay the restart of another
        while not stop.wait(POLL_S):
            if time.monotonic() - checked_at > _RENEWAL_CHECK_S:
                checked_at = time.monotonic()
                if certificates.renew(folder, self.address.host, _LAST_MARGIN):
                    self.echo("The certificate was renewed, so all programs restart.")
                    _close(programs)
                    due = dict.fromkeys(programs, 0.0)
            for server in servers:
                name = server.name
                program = programs[name]
                if name in due:
                    if time.monotonic() >= due[name]:
                        del due[name]
                        programs[name] = self._start(server, folder)
                elif program.has_ended:
                    program.close()
                    pause_s = next_pause(
                        pauses.get(name, 0.0), time.monotonic() - program.started_at
                    )
                    pauses[name] = pause_s
                    due[name] = time.monotonic() + pause_s
                    ending = program.ending()
                    self.echo(f"Starting it again in {pause_s:.0f} s: the program {name} {ending}")


def _is_flower_before(release: str) -> bool:
    return flower_version() in SpecifierSet(f"<{release}", prereleases=True)


@cache
def _log(path: str) -> logging.Handler:
    return RotatingFileHandler(path, "a", _LOG_BYTES, 1, "utf-8")


def _close(programs: dict[str, Program]) -> None:
    for program in reversed(programs.values()):
        program.close()


def _is_ready(server: _Server, program: Program, stop: threading.Event) -> bool:
    """Wait until a server accepts connections; False after ``stop``, ``RunError`` if it fails."""
    deadline = time.monotonic() + _START_S
    while not program.has_ended and time.monotonic() < deadline:
        with suppress(OSError), probes.connect(server.address, POLL_S):
            return True
        if stop.wait(POLL_S):
            return False
    program.close()
    raise RunError(f"the program {server.name} did not start. It {program.ending()}")


def _nginx(folder: Path, public: HostPort, superlink: HostPort) -> _Server:
    """Write the configuration of nginx into a folder, and return that server."""
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin"])
    program = shutil.which("nginx", path=path)
    if program is None:
        raise RunError(_NO_NGINX)
    listen = f"{public} ipv6only=off" if public.host == "::" else str(public)
    template = (files(__package__) / "nginx.conf.tmpl").read_text("utf-8")
    text = template.replace("%listen", listen).replace("%port", str(superlink.port))
    folder.mkdir(exist_ok=True)
    write_atomic(folder / "nginx.conf", [text.encode()])
    # It starts in that folder, so no path of the user's appears in its configuration.
    return _Server("nginx", [os.path.abspath(program), "-p", ".", "-c", "nginx.conf"], public)


def _add_connection(address: HostPort, ca: Path) -> None:
    """Name the SuperLink in Flower's config.toml, and leave the rest of that file as it is."""
    path = (flower_home() / "config.toml").resolve()
    if not path.exists():
        Flwr("").create_config()  # with Flower's own entries, which flwr run needs
    connection = {"address": str(address), "root-certificates": str(ca)}
    text = read_text(path)
    try:
        expected, config = tomllib.loads(text), tomlkit.parse(text)
        for document in (expected, config):
            document.setdefault("superlink", {})[sites.CONNECTION] = connection
        text = tomlkit.dumps(config)
        if tomllib.loads(text) != expected:  # tomlkit misplaces a table among dotted keys
            raise ValueError("its connections are not tables, as in [superlink.NAME]")
    except (ValueError, TypeError) as error:
        raise RunError(f"a connection cannot be added to {path}: {error}. Correct it.") from None
    write_atomic(path, [text.encode()], durable=True, mode=path.stat().st_mode)
