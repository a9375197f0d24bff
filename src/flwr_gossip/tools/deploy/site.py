"""Runs an invited site: ``flwr-gossip supernode``, which is a SuperNode with its peer."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import tomlkit

from ...server_free.errors import RunError
from ...server_free.files import flower_home, private_folder, write_whole
from ...server_free.peers.addresses import HostPort, check_can_listen
from ...server_free.runs.saved_models import sites_folder
from ..cli.peer import FIELD, find_program
from . import preflight
from .invitations import Invitation
from .programs import POLL_S, RESTART_S, Program, end_leftovers, free_port, locked

ONLINE_S = 65.0
"""Flower counts a SuperNode as online for two heartbeats of 30 s after it has last heard of it."""

_RETRY_S = 5.0
_REMINDER_S = 60.0
_JOINED = "joined"
"""A file that exists once the site has been online, so its addresses and its proxy were right."""

_ONLINE = "SuperNode ID:"
_REFUSED = "Failed to activate"
_WRONG_CLOCK = "Invalid timestamp"  # Flower 1.38 and 1.39


def site_folder(invitation: Invitation) -> Path:
    """Return the private folder of a site, which is the Flower home of its programs."""
    folder = flower_home() / "gossip" / "sites" / invitation.folder_name
    return private_folder(folder.resolve(), "the site's folder")


@dataclass(slots=True)
class _Output:
    """Holds back a SuperNode's output until it is online: a refusal gets a better explanation."""

    show: Callable[[str], None]
    is_online: bool = False
    held: list[str] = field(default_factory=list)

    def add(self, line: str) -> None:
        self.is_online = self.is_online or _ONLINE in line
        self.held.append(line)
        while self.is_online and self.held:
            self.show(self.held.pop(0))

    def has(self, text: str) -> bool:
        return any(text in line for line in self.held)


@dataclass(frozen=True, slots=True)
class Site:
    """A site whose peer the others reach at ``advertise``, or else through the relay.

    ``say`` gets this command's messages, and ``show`` the lines of the SuperNode and the app.
    """

    invitation: Invitation
    advertise: HostPort | None
    node_config: Mapping[str, object]
    max_memory: str
    say: Callable[[str], None]
    show: Callable[[str], None]

    def __post_init__(self) -> None:
        for key in ("peer-name", FIELD):
            if key in self.node_config:
                raise ValueError(f"--node-config has {key}, which the command sets. Leave it out.")

    def serve(self, stop: threading.Event, on_online: Callable[[], None]) -> None:
        """Keep the site online until ``stop``; raise ``RunError`` if it cannot join."""
        folder, name = site_folder(self.invitation), self.invitation.name
        with locked(folder, 3.0, f"{name} is running already on this machine: {{}}."):
            end_leftovers(folder)
            if self.advertise:
                check_can_listen(self.advertise.for_listening(), "--advertise")
            was_online, refused_at = False, None
            while self._passes_checks(folder, stop):
                began = time.monotonic()
                output, ending = self._run(folder, stop, on_online)
                if stop.is_set():
                    return
                if output.has(_WRONG_CLOCK):
                    raise RunError(f"the SuperLink refuses this clock. {preflight.SET_CLOCK}")
                if output.has(_REFUSED):
                    refused_at = self._note_refusal(began, refused_at)
                elif was_online or output.is_online:
                    was_online, refused_at = True, None
                    self.say(f"The SuperNode {ending.splitlines()[0]} Trying again.")
                else:
                    raise RunError(f"the SuperNode did not start. It {ending}")
                stop.wait(RESTART_S)

    def _passes_checks(self, folder: Path, stop: threading.Event) -> bool:
        """Return False after ``stop``. A site that has joined before waits for its coordinator."""
        remind_at = 0.0
        while not stop.is_set():
            try:
                preflight.check(self.invitation)
                return not stop.is_set()
            except preflight.NoAnswer as error:
                if not (folder / _JOINED).exists():
                    raise
                if time.monotonic() >= remind_at:
                    remind_at = time.monotonic() + _REMINDER_S
                    self.say(f"Trying again, since {str(error).splitlines()[0]}")
            stop.wait(_RETRY_S)
        return False

    def _run(
        self, folder: Path, stop: threading.Event, on_online: Callable[[], None]
    ) -> tuple[_Output, str]:
        """Run the SuperNode until it ends or ``stop``; return its output and how it has ended."""
        output, is_announced = _Output(self.show), False
        variables = {"FLWR_HOME": str(folder)}
        remind_at = time.monotonic() + _REMINDER_S
        with closing(Program(self._command(folder), folder, variables, output.add)) as program:
            while not (program.has_ended or stop.wait(POLL_S)):
                if output.is_online and not is_announced:
                    is_announced = True
                    (folder / _JOINED).touch()
                    on_online()
                if not output.is_online and time.monotonic() >= remind_at:
                    remind_at += _REMINDER_S
                    self.say("Still waiting for the coordinator's SuperLink.")
        return output, program.ending()

    def _note_refusal(self, began: float, first_at: float | None) -> float:
        """Return the time of the first refusal; raise ``RunError`` if waiting does not help."""
        name = self.invitation.name
        if first_at is None:
            self.say(f"Flower still counts {name} as online. Waiting up to {ONLINE_S:.0f} s.")
            return time.monotonic()
        if began - first_at > ONLINE_S:
            raise RunError(
                f"the invitation of {name} is active on another machine, or was revoked; "
                "flwr-gossip sites at the coordinator tells which. Stop the other flwr-gossip "
                "join, or ask for an invitation of your own."
            )
        return first_at

    def _command(self, folder: Path) -> list[str]:
        """Write the files of the SuperNode, and return its command."""
        invitation = self.invitation
        config = {
            "peer-name": invitation.name,
            "partition-id": invitation.partition,
            "num-partitions": invitation.num_partitions,
            **self.node_config,
        }
        texts = {"ca.pem": invitation.ca, "key": invitation.key, "node.toml": tomlkit.dumps(config)}
        for name, text in texts.items():
            write_whole(folder / name, [text.encode()])
        addresses = ["--listen=127.0.0.1:0"]
        if self.advertise:
            addresses = [f"--listen={self.advertise.for_listening()}"]
            addresses.append(f"--advertise={self.advertise}")
        return [
            *(find_program("flwr-gossip"), "supernode", *addresses),
            *(f"--store={folder / 'store'}", f"--max-memory={self.max_memory}"),
            f"--save-models={(sites_folder() / invitation.folder_name).absolute()}",
            *("--", f"--superlink={invitation.address}", f"--port={free_port()}"),
            f"--root-certificates={folder / 'ca.pem'}",
            f"--auth-supernode-private-key={folder / 'key'}",
            f"--node-config={folder / 'node.toml'}",
        ]
