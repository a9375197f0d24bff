"""The record of ``flwr-gossip coordinator``: its addresses, and the sites that it has invited.

The ServerApps of its SuperLink read it, so that an app needs no edit. They take its relay, number
the nodes as a simulation does, and neither wait for a revoked site nor keep it in a run.
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from .errors import RunError
from .files import to_json, write_whole
from .migrations.formats import COORDINATOR

RECORD_VARIABLE = "FLWR_GOSSIP_COORDINATOR"
"""Has the path of the record, in the environment of the SuperLink."""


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
        write_whole(path, [to_json(self)], durable=True)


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


def identity_of(name: str) -> str:
    """Return the site with this name as a roster and a run folder name it."""
    return f"peer-name {name!r}"


def revoked_identities() -> set[str]:
    """Return the revoked sites as a roster names them."""
    return {identity_of(name) for name, site in invited_sites().items() if site.is_revoked}
