"""The commands ``flwr-gossip coordinator``, ``join`` and ``sites``; docstrings are their help."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Annotated

import tomlkit
import typer

from flwr_gossip.server_free.files import private_folder, write_atomic
from flwr_gossip.server_free.peers.addresses import HostPort, parse_host_port
from flwr_gossip.server_free.peers.tunnel.proxies import find_proxy
from flwr_gossip.server_free.support.logs import printable
from flwr_gossip.server_free.support.versions import flower_version, untested_flower
from flwr_gossip.tools.cli.flags import Direct, MaxMemory, parse_max_memory
from flwr_gossip.tools.cli.node_configs import read_entries
from flwr_gossip.tools.cli.peer import STOP_SIGNALS, hangup, on_stop_signal

from . import sites
from .invitations import hide_invitations, public_address, read_invitation
from .programs import flower_variables
from .units import unit

_PORT, _RELAY_PORT = 8000, 9443
_FIRST_FREE_PORT = 1024
_EXPOSES = (
    "With --direct, the other sites of a run that also have it learn this machine's IP address, "
    "and can connect to its peer through your router and firewall."
)

_ANY_APP_VARIABLE = "FLWR_GOSSIP_ANY_APP"
_CHOICE = f"""\
choose which code this site runs, with one of these flags:
  --app DIR  Run only the project in DIR, your own reviewed copy, and refuse all other code.
  --any-app  Run whatever the coordinator sends. Its operator can then read all that this user can.
             {_ANY_APP_VARIABLE}=1 does the same."""

_Systemd = Annotated[
    bool, typer.Option("--systemd", help="Print a unit for this command instead of running it.")
]


def run_coordinator(
    host: Annotated[str, typer.Argument(metavar="HOST[:PORT]")],
    names: Annotated[
        str | None,
        typer.Option("--sites", metavar="NAME,...", help="The sites to invite, if they are new."),
    ] = None,
    relay: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="The relay's address; by default HOST:9443."),
    ] = None,
    systemd: _Systemd = False,
) -> None:
    """Run the coordinator of a deployment, and invite its sites.

    HOST is the name or IP address at which the sites reach this machine; PORT is 8000 by default.
    The command runs Flower's SuperLink with TLS and node authentication, nginx and a relay. It
    writes NAME.invite for each new site into the current folder, where the runs go too.

    It runs until Ctrl-C or SIGTERM. The same command continues with the same sites.
    """
    from .coordinator import Coordinator

    if note := untested_flower():
        print(note, file=sys.stderr)
    address = public_address(host, "HOST", _PORT)
    relay_address = HostPort(address.host, _RELAY_PORT)
    if relay is not None:
        relay_address = public_address(relay, "--relay")
    invited = [] if names is None else sites.parse_names(names)
    if systemd:
        words = ["coordinator", str(address), f"--relay={relay_address}"]
        words += [f"--sites={','.join(invited)}"] if invited else []
        folder = private_folder(sites.coordinator_folder(), "the coordinator's folder")
        print(unit(words, folder, min(address.port, relay_address.port) < _FIRST_FREE_PORT))
        return
    ready = (
        f"The coordinator is ready. The sites must reach {address} and {relay_address}.\n"
        f"{_same_flower()}\n"
        "To see them: flwr-gossip sites. To train: flwr-gossip run APP."
    )
    coordinator = Coordinator(address, relay_address, invited, Path.cwd(), _echo)
    with flower_variables(), _until_signal() as stop:
        coordinator.serve(stop, partial(_echo, ready))


def join_coordinator(
    file: Annotated[Path, typer.Argument(metavar="INVITATION")],
    advertise: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Listen on this port, and tell the other sites to fetch models from this address. "
            "Without it, no port is opened, and they use --direct or the coordinator's relay.",
        ),
    ] = None,
    node_config: Annotated[
        list[str] | None,
        typer.Option(help="Further entries for the app, as in 'data=\"/srv\"', or a TOML file."),
    ] = None,
    max_memory: MaxMemory = None,
    systemd: _Systemd = False,
    direct: Direct = False,
    app: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="This site's own copy of the project. The site refuses all runs of other code.",
        ),
    ] = None,
    allow_config: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY",
            help="With --app: a key of the run config in which a run may change the text. "
            "Numbers and booleans need no such permission.",
        ),
    ] = None,
    any_app: Annotated[
        bool,
        typer.Option(
            "--any-app",
            help="Instead of --app: run whatever code the coordinator sends. "
            f"{_ANY_APP_VARIABLE}=1 does the same.",
        ),
    ] = False,
    removed_flag: Annotated[bool, typer.Option("--allow-untested-flower", hidden=True)] = False,
) -> None:
    """Take part in a deployment as the site of an invitation.

    INVITATION is the file from the coordinator. Choose the code that may run here with --app or
    --any-app.

    The command checks the versions, the clock, the certificate, any proxy and the coordinator's two
    ports. Then it runs a SuperNode and its peer, until Ctrl-C or SIGTERM. The same command
    continues with the same models.
    """
    from .site import Site, site_folder

    if removed_flag:
        raise ValueError(
            "--allow-untested-flower was removed, so leave it out. --app now starts with any "
            "release of Flower that passes its test of a foreign bundle."
        )
    if app is not None and any_app:
        raise ValueError("--app and --any-app exclude each other. Give one of them.")
    if allow_config and app is None:
        raise ValueError("--allow-config needs --app. Without that, a run may change anything.")
    if app is None and not any_app and os.environ.get(_ANY_APP_VARIABLE) != "1":
        raise ValueError(_CHOICE)
    if note := untested_flower():
        print(note, file=sys.stderr)
    file = file.expanduser().absolute()
    invitation = read_invitation(file)
    _make_private(file)
    if any((folder / ".git").exists() for folder in file.parents):
        hide_invitations(file.parent)
    address = None if advertise is None else public_address(advertise, "--advertise")
    parse_max_memory(max_memory)
    values, config_file = read_entries("--node-config", node_config or ())
    approval = None
    if app is not None:
        from .approval import Approval
        from .decisions import RECORD

        folder = app.expanduser().absolute()
        approval = Approval.of(folder, allow_config or (), values)
        approval.test_guard()
        record = f"Each approval and refusal is added to {site_folder(invitation) / RECORD}."
        for line in filter(None, [approval.describe(), approval.describe_uncovered(), record]):
            print(printable(line), file=sys.stderr)
    site = Site(invitation, address, values, max_memory, _echo, direct, approval)
    route = "through the relay, since there is neither --direct nor --advertise"
    if direct and find_proxy(parse_host_port(invitation.relay, "relay")):
        print("--direct has no effect here: a site never bypasses its proxy.", file=sys.stderr)
        route = "through the relay"
    elif direct:
        print(_EXPOSES, file=sys.stderr)
        route = "directly if they can, and otherwise through the relay"
    if systemd:
        words = ["join", str(file)]
        words += [f"--max-memory={max_memory}"] if max_memory else []
        words += [f"--advertise={address}"] if address else []
        words += ["--direct"] if direct else []
        if values and config_file is None:  # every user can read a unit
            private = site_folder(invitation) / "node-config.toml"
            write_atomic(private, [tomlkit.dumps(values).encode()])
            words.append(f"--node-config={private}")
        elif config_file is not None:
            words += [f"--node-config={name}" for name in node_config or ()]
        words.append(f"--app={approval.folder}" if approval else "--any-app")
        words += [f"--allow-config={key}" for key in allow_config or ()]
        has_low_port = address is not None and address.port < _FIRST_FREE_PORT
        print(unit(words, site_folder(invitation), has_low_port))
        return
    if address:
        route = f"from {address}"
    online = f"{invitation.name} is online. The other sites fetch its models {route}."
    with flower_variables(), _until_signal() as stop:
        site.serve(stop, partial(_echo, online))


def show_sites(
    add: Annotated[
        str | None,
        typer.Option(metavar="NAME,...", help="Invite further sites; this disturbs no run."),
    ] = None,
) -> None:
    """List the sites of this machine's coordinator, or invite another.

    A site is invited, online, offline or revoked. One that has crashed counts as online for up to
    a minute. Its version, route, time for a local update and last error come from the latest runs.
    """
    names = [] if add is None else sites.parse_names(add)
    folder = sites.running_coordinator()
    with flower_variables():
        if names:
            _echo(sites.describe(sites.invite(folder, names, Path.cwd())))
            _echo(_same_flower())
        else:
            _echo(sites.site_table(folder))


def revoke_site(name: str) -> None:
    """Do the work of ``flwr-gossip remove NAME --revoke``."""
    with flower_variables():
        sites.revoke(sites.running_coordinator(), name)
    _echo(f"The invitation of {name} is revoked. The site leaves all runs, and cannot join again.")


def _same_flower() -> str:
    version = flower_version()
    text = "The sites need this machine's release of Flower"
    if "+" in version or not version[0].isdigit():  # PyPI has no such release
        return f"{text}."
    package = "flwr-nightly" if ".dev" in version else "flwr"
    return f"{text}: pip install {package}=={version}"


def _make_private(file: Path) -> None:
    if file.stat().st_mode & 0o077:
        try:
            file.chmod(0o600)
        except OSError as error:
            text = f"{file} is a secret, but other users may read it: {error.strerror}."
            print(printable(f"{text} Run chmod 600 on it."), file=sys.stderr)


@contextmanager
def _until_signal() -> Iterator[threading.Event]:
    """Yield an event that Ctrl-C, SIGTERM and, except under nohup, a closed terminal set."""
    stop, numbers = threading.Event(), [*STOP_SIGNALS, *hangup()]
    # A handler runs in the main thread, which may hold the event's lock at that moment.
    with on_stop_signal(lambda number: threading.Thread(target=stop.set).start(), numbers):
        yield stop


def _echo(text: str) -> None:
    with suppress(OSError):  # a closed terminal must not keep the programs from being ended
        sys.stdout.write(printable(text, "\n\t") + os.linesep)
        sys.stdout.flush()
