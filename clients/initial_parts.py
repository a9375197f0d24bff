"""A client's step in the scatter and all-gather broadcast of the initial model.

The client gets parts from the ServerApp or other peers, verifies their digests, and publishes them.
:mod:`..server_free.arrays.broadcast` plans the steps.
"""

from __future__ import annotations

from flwr.app import ArrayRecord, Context, RecordDict

from flwr_gossip.server_free.arrays import broadcast, parts
from flwr_gossip.server_free.arrays.models import Model, content_digest, signature
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages.reports import Measured, Report, TrafficFacts
from flwr_gossip.server_free.messages.requests import InitialRequest
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.reachability import tunnels_at_once

from .session import context_of, local_peer_address


def take_parts(request: InitialRequest, content: RecordDict, ctxt: Context) -> Report:
    """Fetch and publish the requested parts, or the initial model if all parts are requested."""
    with connect(local_peer_address(request, ctxt), context_of(request)) as peer_client:
        failure = _fetch_and_publish(request, content, peer_client)
        traffic = TrafficFacts(
            bytes_fetched=peer_client.traffic.bytes_fetched,
            relayed=dict(peer_client.traffic.relayed),
        )
        measured = Measured(rates=dict(peer_client.traffic.rates))
    return Report(failure=failure, traffic=traffic, measured=measured)


def _fetch_and_publish(
    request: InitialRequest, content: RecordDict, peer_client: PeerClient
) -> str:
    """Fetch, verify and publish the parts; return the reason for a failure, or ""."""
    run, sources = request.run, request.sources
    count = len(request.digests)
    if not 0 < count <= MAX_SUBGROUP_SIZE or not set(sources) <= set(range(count)):
        return f"the ServerApp has asked for parts that a model of {count} parts cannot have"
    all_parts = broadcast.split_model(run.signature, count)
    model = parts.empty(run.signature)
    # The sources have their parts already, so keep all waits short.
    wait_s = run.options.silence_s
    ids = [
        ModelId(0, index, source, Kind.INITIAL_PART)
        for index, source in sources.items()
        if source != broadcast.FROM_SERVER
    ]
    _open_tunnels(peer_client, {id.node for id in ids})
    timeouts = FetchTimeouts(wait_s, wait_s, wait_s, run.options.ceiling_s)
    buffers = {id: all_parts[id.slot].of(model) for id in ids}
    fetched = peer_client.fetch_each(ids, timeouts, into=buffers)
    failure = ""
    for index, source in sources.items():
        arrays: Model | Missing
        if source == broadcast.FROM_SERVER:
            sender = "the ServerApp"
            arrays = from_record(content.array_records.pop(str(index), ArrayRecord()))
        else:
            sender = f"the peer of node {source}"
            arrays = next(fetched)
        if isinstance(arrays, Missing):
            failure = arrays.reason
        elif not _write_checked(arrays, all_parts[index], request.digests[index], model):
            failure = f"{sender} has sent a part that does not match its digest"
    next(fetched, None)  # ends the fetch
    if failure:
        return failure
    if len(sources) == len(all_parts):
        peer_client.publish(INITIAL, model, ())
    else:
        for index in sources:
            id = ModelId(0, index, request.node, Kind.INITIAL_PART)
            peer_client.publish(id, all_parts[index].of(model), ())
    return ""


def _open_tunnels(peer_client: PeerClient, sources: set[int]) -> None:
    """Connect to the sources without an open port, in batches, while the links are still idle.

    These are a run's first connections. If all pairs dialled at once, the relay would answer so
    late that they would keep retrying, and none would get through.
    """
    node, relays = peer_client.context.node, peer_client.context.relays
    closed = sources.intersection(relays.closed if relays else ()) - {node}
    rotated = sorted(closed, key=lambda source: (source < node, source))
    batch_size = tunnels_at_once(len(peer_client.context.addresses))
    for start in range(0, len(rotated), batch_size):
        if peer_client.probe(rotated[start : start + batch_size]):
            return  # the server sends the model then, so more timeouts would only delay it


def _write_checked(arrays: Model, part: parts.Part, digest: str, model: Model) -> bool:
    """Copy a part into the model, and return whether its signature and digest are correct."""
    if signature(arrays) != part.signature():
        return False
    part.write(arrays, model)
    return content_digest(part.of(model)) == digest
