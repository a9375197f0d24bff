"""Supervises a site for ``flwr-gossip join``: a SuperNode and its peer, which restart together.

A line of Flower's log tells that the site is online, and a later Flower may word it differently. So
if it has not come after a minute, the SuperNode's output is shown. ``join`` then leaves the
SuperNode running, while ``run --local`` gives up after two minutes plus 15 s for each site.

Once the site has been online, it keeps trying until its invitation is revoked, or the coordinator
has lost its database, which looks the same.
"""

from __future__ import annotations

import secrets
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import tomlkit

from flwr_gossip.clients.startup import startup_variables
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import flower_home, private_folder, write_atomic
from flwr_gossip.server_free.peers.addresses import HostPort, check_can_listen
from flwr_gossip.server_free.runs.saved_models import sites_folder
from flwr_gossip.server_free.sites.approved_site import (
    APPS_VARIABLE,
    DECISION_MARKER_VARIABLE,
    TRIAL_VARIABLE,
)
from flwr_gossip.tools.cli.peer import FIELD, find_program

from . import preflight, probes
from .installed_apps import set_aside_unapproved
from .invitations import Invitation
from .programs import POLL_S, RESTART_S, Program, end_leftovers, free_port, locked, next_pause
from .watchdog import Watchdog

if TYPE_CHECKING:
    from .approval import Approval

ONLINE_S = 65.0
"""Flower counts a SuperNode as online for two heartbeats of 30 s after it has last heard of it."""

_RETRY_S = 5.0
_REMINDER_S = 60.0
_JOINED = "joined"
"""A file that exists once the site has been online, so its addresses and its proxy were right."""

_PEER_READY = "peer ready:"
_ONLINE = "SuperNode ID:"
_REFUSED = "Failed to activate"
_WRONG_CLOCK = "Invalid timestamp"  # Flower 1.38 and 1.39
_PORT_TAKEN = "error while attempting to bind"  # each start of a SuperNode gets another one

_NOT_ONLINE = (
    f"Still waiting for the SuperNode's line '{_ONLINE}'. The SuperLink may not answer, or this "
    "release of Flower may use other words."
)
_STILL_ONLINE = "Flower still counts {} as online. Waiting up to {:.0f} s."
_TAKEN = (
    "the invitation of {} is active on another machine, or was revoked; flwr-gossip sites at the "
    "coordinator tells which. Stop the other flwr-gossip join, or ask for an invitation of your "
    "own."
)


def site_folder(invitation: Invitation) -> Path:
    """Return the private folder of a site, which is the Flower home of its programs."""
    folder = flower_home() / "gossip" / "sites" / invitation.folder_name
    return private_folder(folder.resolve(), "the site's folder")


@dataclass(slots=True)
class _Output:
    """Buffers a SuperNode's output until it is online or late: we explain a refusal better."""

    show: Callable[[str], None]
    marker: str = ""
    """A random token on the SuperNode's decisions to admit or refuse a run.

    If set, other lines get a prefix, since they may quote the coordinator, who could fake one.
    """
    is_online: bool = False
    peer_address: str = ""
    is_late: bool = False
    has_run_long: bool = False  # so it may be online, if Flower has reworded its line
    buffered: deque[str] = field(default_factory=lambda: deque(maxlen=1000))
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, line: str) -> None:
        with self.lock:  # the peer's lines arrive in another thread
            # Later lines are the SuperNode's too, which may quote the coordinator.
            if line.startswith(_PEER_READY) and not self.peer_address:
                self.peer_address = line.partition(" local=")[2]
            self.is_online = self.is_online or _ONLINE in line
            if self.marker:
                _, is_decision, decision = line.partition(self.marker)
                line = decision if is_decision else f"| {line}"
            self.buffered.append(line)
            if self.is_late:
                self.show(line)
            elif self.is_online:
                for buffered_line in self.buffered:
                    self.show(buffered_line)
            if self.is_online:
                self.buffered.clear()

    def reminder(self) -> str:
        """Return what the site waits for, with the lines held so far; later ones are shown."""
        with self.lock:
            text = _NOT_ONLINE if self.peer_address else "Still waiting for this site's peer."
            if self.buffered and not self.is_late:
                text = "\n    ".join([f"{text} The output so far:", *self.buffered])
            self.is_late = True
            self.has_run_long = bool(self.peer_address)
        return text

    def has(self, text: str) -> bool:
        with self.lock:
            return any(text in line for line in self.buffered)


@dataclass(frozen=True, slots=True)
class Site:
    """A site whose peer the others reach at ``advertise``, or else through the relay.

    ``echo`` gets this command's messages, and the lines of the SuperNode and the app.
    ``direct`` is the peer's flag ``--direct``. With an ``approval``, the site runs only that app.
    A site of ``run --local`` has ``is_trial``, and sends the texts of the app's errors.
    """

    invitation: Invitation
    advertise: HostPort | None
    node_config: Mapping[str, object]
    max_memory: str | None
    echo: Callable[[str], None]
    direct: bool = False
    approval: Approval | None = None
    is_trial: bool = False

    def __post_init__(self) -> None:
        for key in ("peer-name", FIELD):
            if key in self.node_config:
                raise ValueError(f"--node-config has {key}, which the command sets. Leave it out.")

    def serve(self, stop: threading.Event, on_online: Callable[[], None]) -> None:
        """Keep the site online until ``stop``; raise ``RunError`` if it cannot join.

        Once the site has been online, only a revocation ends this. Any other fault may be the
        coordinator's, and nobody should have to log in here after its repair.
        """
        folder, name = site_folder(self.invitation), self.invitation.name
        with locked(folder, 3.0, f"{name} is running already on this machine: {{}}."):
            end_leftovers(folder)
            approved = self.approval.bundle.hash if self.approval else ""
            set_aside_unapproved(folder, approved, self.echo)
            if self.advertise:
                check_can_listen(self.advertise.for_listening(), "--advertise")
            was_online, refused_at = False, None
            pause_s = 0.0
            while self._passes_checks(folder, stop, was_online):
                started_at = time.monotonic()
                output, part, ending = self._run(folder, stop, on_online)
                if stop.is_set():
                    return
                was_online = was_online or output.is_online
                if output.has(_REFUSED):
                    if refused_at is None:
                        refused_at = time.monotonic()
                        self.echo(_STILL_ONLINE.format(name, ONLINE_S))
                    if started_at - refused_at <= ONLINE_S:
                        stop.wait(RESTART_S)
                        continue
                    failure = _TAKEN.format(name)
                    may_retry = was_online
                elif output.has(_WRONG_CLOCK):
                    failure = f"the SuperLink refuses this clock. {preflight.SET_CLOCK}"
                    may_retry = was_online
                else:
                    refused_at = None
                    failure = f"the {part} did not start. It {ending}"
                    if output.is_online or output.has_run_long:  # its last lines were shown
                        was_online = True
                        failure = f"the {part} {ending.splitlines()[0]}"
                    may_retry = was_online or (folder / _JOINED).exists() or output.has(_PORT_TAKEN)
                if not may_retry:
                    raise RunError(failure)
                pause_s = next_pause(pause_s, time.monotonic() - started_at)
                self.echo(f"Starting again in {pause_s:.0f} s: {failure}")
                stop.wait(pause_s)

    def _passes_checks(self, folder: Path, stop: threading.Event, was_online: bool) -> bool:
        """Run the checks; False after ``stop``. A returning site waits for its coordinator."""
        remind_at = 0.0
        while not stop.is_set():
            try:
                preflight.check(self.invitation)
                return not stop.is_set()
            except preflight.Revoked:
                raise
            except RunError as error:
                is_outage = isinstance(error, preflight.NoAnswer) and (folder / _JOINED).exists()
                if not (was_online or is_outage):
                    raise
                if time.monotonic() >= remind_at:
                    remind_at = time.monotonic() + _REMINDER_S
                    self.echo(f"Trying again, since {str(error).splitlines()[0]}")
            stop.wait(_RETRY_S)
        return False

    def _run(
        self, folder: Path, stop: threading.Event, on_online: Callable[[], None]
    ) -> tuple[_Output, str, str]:
        """Run until ``stop`` or a program exits; return output, program name and exit report."""
        apps, marker = (str(folder / "apps"), secrets.token_hex()) if self.approval else ("", "")
        output, is_announced = _Output(self.echo, marker), False
        variables = {
            "FLWR_HOME": str(folder),
            APPS_VARIABLE: apps,
            DECISION_MARKER_VARIABLE: marker,
            TRIAL_VARIABLE: "1" if self.is_trial else "",
            **startup_variables(),
        }
        remind_at = time.monotonic() + _REMINDER_S

        def start(name: str, command: list[str], probe: Callable[[], None]) -> Program:
            program = Program(command, folder / name, variables, output.add)
            Watchdog(name, program, probe, self.echo)
            return stack.enter_context(closing(program))

        with ExitStack() as stack:
            peer = start(
                "peer", self._peer_command(folder), lambda: probes.ask_peer(output.peer_address)
            )
            node = None
            while not (peer.has_ended or (node and node.has_ended) or stop.wait(POLL_S)):
                if output.peer_address and not node:
                    api = HostPort("127.0.0.1", free_port())
                    command = self._command(folder, output.peer_address, api.port)
                    node = start("SuperNode", command, partial(probes.ask_server, api))
                if output.is_online and not is_announced:
                    is_announced = True
                    (folder / _JOINED).touch()
                    on_online()
                if not output.is_online and time.monotonic() >= remind_at:
                    remind_at += _REMINDER_S
                    self.echo(output.reminder())
            part, ended = ("SuperNode", node) if node and node.has_ended else ("peer", peer)
        return output, part, ended.ending()

    def _peer_command(self, folder: Path) -> list[str]:
        addresses = ["--listen=127.0.0.1:0"]
        if self.advertise:
            addresses = [f"--listen={self.advertise.for_listening()}"]
            addresses.append(f"--advertise={self.advertise}")
        if self.direct:
            addresses.append("--direct")
        return [
            *(find_program("flwr-gossip"), "peer", *addresses),
            *([f"--max-memory={self.max_memory}"] if self.max_memory else []),
            f"--store={folder / 'store'}",
            f"--save-models={(sites_folder() / self.invitation.folder_name).absolute()}",
        ]

    def _command(self, folder: Path, peer_address: str, port: int) -> list[str]:
        """Write the files of the SuperNode, and return its command."""
        invitation = self.invitation
        config = {
            FIELD: peer_address,
            "peer-name": invitation.name,
            "partition-id": invitation.partition,
            "num-partitions": invitation.num_partitions,
            **self.node_config,
        }
        texts = {"ca.pem": invitation.ca, "key": invitation.key, "node.toml": tomlkit.dumps(config)}
        for name, text in texts.items():
            write_atomic(folder / name, [text.encode()])
        return [
            *(sys.executable, "-P", "-m", f"{__package__}.supernode_main"),
            find_program("flower-supernode"),
            *(f"--superlink={invitation.address}", f"--port={port}"),
            f"--root-certificates={folder / 'ca.pem'}",
            f"--auth-supernode-private-key={folder / 'key'}",
            f"--node-config={folder / 'node.toml'}",
            *([self.approval.write(folder)] if self.approval else []),
        ]
