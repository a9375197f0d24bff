"""Answers a resumed run's *survey*: how far this node has come, and which models its peer has."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from flwr_gossip.addons.resume.section import SiteProgress, StoredMean
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.session import Session
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId

from .state_keeper import StateKeeper

_MEAN_KINDS = (Kind.HALF_STEP, Kind.ORDERED, Kind.SEALED)


def progress_of(session: Session, keeper: StateKeeper) -> SiteProgress:
    """Return the node's answer."""
    inventory, options = keeper.state_store.inventory(), session.run.options
    return SiteProgress(
        has_saved=keeper.has_index,
        means=list(_means(session, sorted(inventory))) if options.masks or options.secure else [],
        trained=sorted({id.round for id in inventory if id.kind in (Kind.HALF_STEP, Kind.PART)}),
        ordered=sorted((id.round, id.slot) for id in inventory if id.kind == Kind.ORDERED),
    )


def _means(session: Session, stored: Iterable[ModelId]) -> Iterator[StoredMean]:
    """Yield the means among these models, from the checkpoint's round on."""
    peer_client = session.peer_client
    for id in stored:
        if id.kind not in _MEAN_KINDS or id.round < peer_client.context.resumed:
            continue
        (message,) = peer_client.fetch([id], FetchTimeouts())
        if isinstance(message, Missing):
            continue
        metadata = ModelMetadata.of(message, id.node, session.run.signature)
        if metadata.failure is None:
            yield StoredMean(id.round, id.slot, metadata.missing_slots or ())
