"""The files that ``flwr-gossip coordinator`` shares with the ServerApps of its SuperLink.

The coordinator's *record* has its addresses and the sites that it has invited. ServerApps read the
record, so that an app needs no changes. They use its relay, number the nodes as a simulation does,
and neither wait for a revoked site nor keep it in a run.

Next to the record, ServerApps write the status of each site for ``flwr-gossip sites``, and a marker
file for each site that was offline when a run began. The marker stays until the site reconnects, or
answers a run.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

import msgspec

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import to_json, write_atomic
from flwr_gossip.server_free.migrations.formats import COORDINATOR
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.names import identity_of, with_names

RECORD_VARIABLE = "FLWR_GOSSIP_COORDINATOR"
"""The variable in the SuperLink's environment that has the path of the record."""


class InvitedSite(msgspec.Struct, frozen=True):
    """A site's ``partition-id`` and ``num-partitions``, and the Flower node id of its key."""

    partition: int
    num_partitions: int
    node_id: int
    is_revoked: bool = False


class CoordinatorRecord(msgspec.Struct, frozen=True):
    """The addresses at which the sites reach the coordinator, and the sites by their names."""

    address: str
    relay: str
    sites: dict[str, InvitedSite] = {}
    format: int = COORDINATOR.number

    def write(self, path: Path) -> None:
        """Write the record, so that it survives a power failure."""
        write_atomic(path, [to_json(self)], durable=True)


def read_record(path: Path) -> CoordinatorRecord:
    """Return a record; raise ``RunError`` if it is missing or damaged."""
    try:
        content = msgspec.json.decode(path.read_bytes(), type=dict)
        content = COORDINATOR.upgrade(content, content.get("format"), path)
        return msgspec.convert(content, CoordinatorRecord)
    except (OSError, ValueError, msgspec.DecodeError, RecursionError) as error:
        raise RunError(f"{path} cannot be read: {error}. Restore it from a copy.") from None


def own_coordinator() -> CoordinatorRecord | None:
    """Return the current record of the coordinator that has started this process, if any."""
    path = os.environ.get(RECORD_VARIABLE)
    return read_record(Path(path)) if path else None


def invited_sites() -> dict[str, InvitedSite]:
    """Return the sites of :func:`own_coordinator`, including revoked ones."""
    record = own_coordinator()
    return record.sites if record else {}


def invited_name(node_id: int) -> str:
    """Return the name of the invited site with this Flower node id, or ""."""
    return next((name for name, site in invited_sites().items() if site.node_id == node_id), "")


class SlowestLink(msgspec.Struct, frozen=True):
    """The slowest link of a run, in the status of the site that receives over it.

    ``sender`` is a Flower node id. ``seconds`` is the time of a transfer, and ``median_s`` that of
    the run's median link.
    """

    sender: int
    seconds: float
    median_s: float


class SiteStatus(msgspec.Struct, frozen=True):
    """A site's latest status from any run. ``error_at`` is a Unix time."""

    version: str = ""
    route: str = ""
    update_s: float | None = None
    error: str = ""
    error_at: float = 0.0
    is_slow: bool = False
    slowest_link: SlowestLink | None = None


def _status_file(record_path: Path, node_id: int) -> Path:
    return record_path.with_name(f"status-{node_id}.json")


def read_status(record_path: Path, node_id: int) -> SiteStatus:
    """Return a site's status, or an empty status if its file is missing or damaged."""
    try:
        return msgspec.json.decode(_status_file(record_path, node_id).read_bytes(), type=SiteStatus)
    except (OSError, ValueError, msgspec.DecodeError, RecursionError):
        return SiteStatus()


def note_status(node_id: int, **changes: object) -> None:
    """Change fields of a site's status, if a coordinator has started this process."""
    if record_path := os.environ.get(RECORD_VARIABLE):
        status = msgspec.structs.replace(read_status(Path(record_path), node_id), **changes)
        with suppress(OSError):  # a full disk must not end the run
            write_atomic(_status_file(Path(record_path), node_id), [to_json(status)])


def note_error(node_id: int, error: str) -> None:
    """Record ``error`` as the latest error in a site's status."""
    note_status(node_id, error=sanitize(with_names(error), 500), error_at=time.time())


def forget_error(node_id: int, cause: str) -> None:
    """Clear a site's latest error if it mentions ``cause``, which has been resolved."""
    record_path = os.environ.get(RECORD_VARIABLE)
    if record_path and cause in read_status(Path(record_path), node_id).error:
        note_status(node_id, error="")


def stayed_offline() -> set[int]:
    """Return the Flower node ids of the sites that have been offline since the latest run."""
    record_path = Path(os.environ.get(RECORD_VARIABLE, ""))
    node_ids = (site.node_id for site in invited_sites().values())
    return {node_id for node_id in node_ids if _offline_mark(record_path, node_id).exists()}


def note_offline(node_ids: Collection[int]) -> None:
    """Mark these sites as offline at the beginning of a run."""
    if record_path := os.environ.get(RECORD_VARIABLE):
        for node_id in node_ids:
            with suppress(OSError):  # the next run then waits longer
                _offline_mark(Path(record_path), node_id).touch()


def note_online(node_id: int) -> None:
    """Remove the offline marker of a site that has answered.

    The coordinator does not notice a site that returns with just a heartbeat.
    """
    if record_path := os.environ.get(RECORD_VARIABLE):
        forget_offline(Path(record_path), node_id)


def forget_offline(record_path: Path, node_id: int) -> None:
    """Remove a site's offline marker, so that the next run waits for the site as usual."""
    with suppress(OSError):
        _offline_mark(record_path, node_id).unlink()


def _offline_mark(record_path: Path, node_id: int) -> Path:
    return record_path.with_name(f"offline-{node_id}")


def revoked_identities() -> set[str]:
    """Return the identities of the revoked sites, in the form that a roster uses."""
    return {identity_of(name) for name, site in invited_sites().items() if site.is_revoked}
