"""Invites, revokes and lists the sites of a coordinator, the machine that runs the SuperLink.

Only the public key of a site stays here, in the SuperLink's database. The *record*, a file in the
coordinator's folder, has the site's name.

In the list, a site's version, route, local update and last error come from the latest runs, and so
does the slowest link. The last contact of an offline site may have been up to a minute earlier than
shown.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from unicodedata import normalize

from msgspec.structs import replace

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import flower_home, write_atomic
from flwr_gossip.server_free.runs.writer import is_held
from flwr_gossip.server_free.sites.invited import (
    CoordinatorRecord,
    InvitedSite,
    SlowestLink,
    read_record,
    read_status,
)
from flwr_gossip.server_free.support.logs import DEADLINE_ADVICE, format_list, printable, time_text
from flwr_gossip.tools.supervisor.flwr_cli import Flwr

from .certificates import CA
from .invitations import Invitation, check_name, hide_invitations, new_key, read_invitation
from .programs import locked

CONNECTION = "gossip-coordinator"
"""The name of the SuperLink in Flower's config.toml."""

RECORD = "coordinator.json"
RUNNING = "running"
"""The folder with the logs. A running coordinator keeps it locked."""

_WAIT_S = 30.0  # for another command that changes the record
_HEADER = [
    "site",
    "partition-id",
    "state",
    "Flower node id",
    "last contact",
    "version",
    "route",
    "local update",
    "last error",
]
_JUST_NOW = "< 1 min ago"
_STATES = {"registered": "invited", "unregistered": "revoked"}


def coordinator_folder() -> Path:
    """Return the folder of this user's coordinator."""
    return (flower_home() / "gossip" / "coordinator").resolve()


def has_coordinator() -> bool:
    """Return whether this user has ever started a coordinator with this Flower home."""
    return (coordinator_folder() / RECORD).exists()


def is_running() -> bool:
    """Return whether this user's coordinator is running."""
    return bool(is_held(coordinator_folder() / RUNNING))


def running_coordinator() -> Path:
    """Return the folder of the coordinator; raise ``RunError`` unless it is running."""
    if is_running():
        return coordinator_folder()
    raise RunError(
        f"no coordinator is running in {flower_home()}. Start flwr-gossip coordinator, or work as "
        "its user and with its FLWR_HOME."
    )


def parse_names(text: str) -> list[str]:
    """Return the names between commas; raise ``ValueError`` for an invalid one."""
    return [check_name(name.strip()) for name in text.split(",")]


def _folded(name: str) -> str:
    """Return one spelling for all names that some file systems take for the same."""
    return normalize("NFD", name).casefold()


def check_new(names: Sequence[str], record: CoordinatorRecord, out: Path) -> None:
    """Raise ``RunError`` unless these sites can get an invitation in the folder ``out``."""
    # Some file systems ignore the case, so that one invitation would replace another.
    taken = {_folded(name) for name, site in record.sites.items() if not site.is_revoked}
    for name in names:
        if _folded(name) in taken:
            raise RunError(
                f"the name {name} is taken. Choose another, or replace that site's invitation: "
                f"flwr-gossip remove {name} --revoke, then flwr-gossip sites --add {name}."
            )
        taken.add(_folded(name))
        file = out / f"{name}.invite"
        if os.path.lexists(file) and not _is_revoked(file, record):
            raise RunError(f"{file} exists, and would be replaced. Move it away.")
        if not os.access(out, os.W_OK):
            raise RunError(f"{file} cannot be written. Work in a folder of your own.")


def _is_revoked(file: Path, record: CoordinatorRecord) -> bool:
    revoked = {site.node_id for site in record.sites.values() if site.is_revoked}
    try:
        return read_invitation(file).node_id in revoked
    except RunError:
        return False


def invite(folder: Path, names: Sequence[str], out: Path) -> dict[Path, Invitation]:
    """Register new sites, and write their invitations into ``out``; the SuperLink must run.

    The sites get the next free partition-ids in this order. A revoked one gets its numbers again.
    """
    written = {}
    with locked(folder, _WAIT_S, "{}"):
        record = read_record(folder / RECORD)
        check_new(names, record, out)
        hide_invitations(out)
        partitions = {
            name: (site.partition, site.num_partitions) for name, site in record.sites.items()
        }
        total = len({*partitions, *names})
        for name in names:
            partitions.setdefault(name, (len(partitions), total))
        for name in names:
            key, public = new_key()
            write_atomic(folder / "new-site.pub", [public])
            node_id = Flwr(CONNECTION).register(folder / "new-site.pub")
            ca = (folder / CA).read_text("ascii")
            invitation = Invitation(
                name, *partitions[name], node_id, key, record.address, record.relay, ca
            )
            # The record comes first, so that every invitation can be revoked after a crash.
            sites = record.sites | {name: InvitedSite(*partitions[name], node_id)}
            record = replace(record, sites=sites)
            record.write(folder / RECORD)
            write_atomic(out / f"{name}.invite", [invitation.text().encode()], durable=True)
            written[out / f"{name}.invite"] = invitation
    return written


def describe(written: dict[Path, Invitation]) -> str:
    """Return what the operator must know about new invitations."""
    lines = [
        f"    {file}  (partition-id {invitation.partition})\n"
        for file, invitation in written.items()
    ]
    return (
        f"Wrote these invitations:\n{''.join(lines)}Each is a secret. Send it to its site over a "
        "private channel, and then delete it here. The site runs:\n"
        "    flwr-gossip join FILE --app DIR --direct\n"
        "DIR is its own copy of the project; with --any-app instead, it runs any code from here. "
        "--direct is recommended if the site's rules allow it. Without it or an open port, the "
        "site's models pass this machine."
    )


def revoke(folder: Path, name: str) -> None:
    """Make the SuperLink refuse the key of a site, and all runs go on without it."""
    with locked(folder, _WAIT_S, "{}"):
        record = read_record(folder / RECORD)
        site = record.sites.get(name)
        if site is None:
            raise RunError(
                f"SITE is {name!r}, but the sites are {format_list([*record.sites], 20)}."
            )
        flwr = Flwr(CONNECTION)
        node = flwr.nodes().get(site.node_id)
        if node and node.status != "unregistered":
            flwr.unregister(site.node_id)
        sites = record.sites | {name: replace(site, is_revoked=True)}
        replace(record, sites=sites).write(folder / RECORD)


def site_table(folder: Path) -> str:
    """Return a line for each site, and for each SuperNode that was registered by hand."""
    sites = read_record(folder / RECORD).sites
    nodes = Flwr(CONNECTION).nodes()
    rows = [_HEADER]
    slow = []
    online = {}  # Flower node id -> name
    links = {}  # by the Flower node id of the receiver
    labels = {site.node_id: (name, str(site.partition)) for name, site in sites.items()}
    for node_id, registered in nodes.items():
        if registered.status != "unregistered":
            labels.setdefault(node_id, ("(by hand)", "-"))
    for node_id, (name, partition) in labels.items():
        node = nodes.get(node_id)
        state = node.status if node else "unregistered"
        # Flower tells only when it gave a node up, which is at most a minute after a heartbeat.
        contact = _JUST_NOW if state == "online" else ""
        if node and not contact:
            with suppress(ValueError):  # it has never connected
                contact = _ago(datetime.fromisoformat(node.offline_at).timestamp())
        if name in sites:
            state = _STATES.get(state, state)
        status = read_status(folder / RECORD, node_id)
        if state == "online":
            online[node_id] = name
            if status.is_slow:
                slow.append(name)
            if status.slowest_link:
                links[node_id] = status.slowest_link
        update = "" if status.update_s is None else time_text(status.update_s)
        error = status.error and f"{_ago(status.error_at)}: {status.error}"
        row = name, partition, state, node_id, contact, status.version, status.route, update, error
        rows.append([printable(cell) or "-" for cell in row])
    if all(cell in ("-", _JUST_NOW) for row in rows[1:] for cell in row[4:]):
        rows = [row[:4] for row in rows]  # before the first run, the others would add nothing
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)
    findings = [f"Slow to train: {format_list(slow)}. {DEADLINE_ADVICE}"] if slow else []
    findings += _link_lines(links, online)
    return "\n".join([table, "", *findings]) if findings else table


def _link_lines(links: Mapping[int, SlowestLink], online: Mapping[int, str]) -> list[str]:
    """Describe the slowest link of each run whose status remains, if its sender is online too."""
    return [
        f"Slowest link: from {online[link.sender]} to {online[receiver]}. A transfer takes "
        f"{time_text(link.seconds)} there, and {time_text(link.median_s)} on the median link."
        for receiver, link in links.items()
        if link.sender in online
    ]


def _ago(moment: float) -> str:
    return f"{time_text(max(0, round(time.time() - moment)))} ago"
