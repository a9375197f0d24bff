"""A node's step in passing the initial model on; see :mod:`..server_free.arrays.broadcast`."""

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
    """Give the own peer the parts of a request, or the initial model if they are all its parts."""
    with connect(local_peer_address(request, ctxt), context_of(request)) as link:
        failure = _take(request, content, link)
        traffic = TrafficFacts(
            bytes_fetched=link.traffic.bytes_fetched, relayed=dict(link.traffic.relayed)
        )
        measured = Measured(rates=dict(link.traffic.rates))
    return Report(failure=failure, traffic=traffic, measured=measured)


def _take(request: InitialRequest, content: RecordDict, link: PeerClient) -> str:
    """Get, check and publish the parts; return why that has failed, or ""."""
    run, sources = request.run, request.sources
    count = len(request.digests)
    if not 0 < count <= MAX_SUBGROUP_SIZE or not set(sources) <= set(range(count)):
        return f"the ServerApp has asked for parts that a model of {count} parts cannot have"
    all_parts = broadcast.split_model(run.signature, count)
    model = parts.empty(run.signature)
    # The sources have their parts already, so one that asks for patience gets little.
    wait_s = run.options.silence_s
    wants = [
        ModelId(0, place, source, Kind.INITIAL_PART)
        for place, source in sources.items()
        if source != broadcast.FROM_SERVER
    ]
    _open_tunnels(link, {id.node for id in wants})
    timeouts = FetchTimeouts(wait_s, wait_s, wait_s, run.options.ceiling_s)
    places = {id: all_parts[id.slot].of(model) for id in wants}
    fetched = link.fetch_each(wants, timeouts, into=places)
    failure = ""
    for place, source in sources.items():
        arrays: Model | Missing
        if source == broadcast.FROM_SERVER:
            sender = "the ServerApp"
            arrays = from_record(content.array_records.pop(str(place), ArrayRecord()))
        else:
            sender = f"the peer of node {source}"
            arrays = next(fetched)
        if isinstance(arrays, Missing):
            failure = arrays.reason
        elif not _write_checked(arrays, all_parts[place], request.digests[place], model):
            failure = f"{sender} has sent a part that does not match its digest"
    next(fetched, None)  # ends the fetch
    if failure:
        return failure
    if len(sources) == len(all_parts):
        link.publish(INITIAL, model, ())
    else:
        for place in sources:
            id = ModelId(0, place, request.node, Kind.INITIAL_PART)
            link.publish(id, all_parts[place].of(model), ())
    return ""


def _open_tunnels(link: PeerClient, sources: set[int]) -> None:
    """Connect to the sources that have no port, a few at a time, while the lines are still idle.

    These are a run's first connections. If all pairs dialled at once, the relay would answer so
    late that they dial again, until none gets through.
    """
    node, relays = link.context.node, link.context.relays
    closed = sources.intersection(relays.closed if relays else ()) - {node}
    in_turn = sorted(closed, key=lambda source: (source < node, source))
    count = tunnels_at_once(len(link.context.addresses))
    for start in range(0, len(in_turn), count):
        if link.probe(in_turn[start : start + count]):
            return  # the server sends the model then, so more timeouts would only delay it


def _write_checked(arrays: Model, part: parts.Part, digest: str, model: Model) -> bool:
    """Copy a part into the model, and return whether the model then has the right bits there."""
    if signature(arrays) != part.signature():
        return False
    part.write(arrays, model)
    return content_digest(part.of(model)) == digest
