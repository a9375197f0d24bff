"""The setup for one request of the ServerApp: its plan, the peer client, and the exchange."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from logging import WARNING
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict

from ..server_free.algorithms import State, Tensors
from ..server_free.algorithms.weights_only import ClientAlgorithm, for_clients
from ..server_free.arrays.models import Model
from ..server_free.errors import ModError, PeerError
from ..server_free.flower_internals import from_record
from ..server_free.messages import (
    INITIAL_RECORD,
    RECORD,
    Findings,
    Measured,
    Report,
    Request,
    RunSetup,
    SegmentRequest,
    WorkRequest,
    missing_to_table,
)
from ..server_free.peers.client.auto import AUTO, NO_PEER, ensure_peer
from ..server_free.peers.client.connect import PeerClient, connect, describe
from ..server_free.peers.types import INITIAL, PeerInfo, RunContext, Traffic
from ..server_free.plans import Plan
from ..server_free.reachability import Probed
from ..server_free.support.logs import log
from ..server_free.support.platforms import process_bytes
from .exchange import Exchange, Mixed, Notes
from .records import record_of, records_of, split

PADDING_BYTES = 1 << 20
"""Allowance for what a serialized model has between its arrays, which are aligned to 8 bytes."""


@dataclass(frozen=True, slots=True)
class Session:
    """The objects that a client needs while it handles one request.

    If it ``overlaps``, another thread may use the ``link`` during a training.
    """

    plan: Plan
    link: PeerClient
    exchange: Exchange
    algorithm: ClientAlgorithm
    travelling: tuple[str, ...]
    overlaps: bool = False

    def take_state(self, mixed: Mixed) -> tuple[State, dict[str, Model]]:
        """Return the state of a slot and the records that travel, and empty ``mixed.model``.

        The arrays are then freed as soon as the caller drops the result.
        """
        algorithm = self.plan.algorithm
        model, beside = split(mixed.model, [*self.travelling, *algorithm.mixed, *algorithm.own])
        mixed.model.clear()
        state = self.algorithm.init(model)
        parts = [
            {name: Tensors({**first, **beside.pop(name, {})}) for name, first in part.items()}
            for part in (state.mixed, state.own)
        ]
        return State(state.model, *parts), beside

    def mixed_model(self, slot: int, round: int) -> tuple[Model, Notes, Findings]:
        """Return the model that is evaluated or collected after the mixing of ``round``."""
        mixed = self.exchange.mix(slot, round)
        state, _ = self.take_state(mixed)
        model, findings = self.algorithm.model(state)
        return model, mixed.notes, mixed.findings | findings


@contextmanager
def open_session(
    request: WorkRequest, msg: Message, ctxt: Context, report: Report
) -> Iterator[Session]:
    """Connect to this client's peer for one request.

    If the message carries the initial arrays, they are published first. The ``report`` gets the
    probes, the traffic and the missing models, also if the work fails.
    """
    run, plan = request.run, request.run.plan
    segment = (
        request
        if isinstance(request, SegmentRequest) and request.last >= request.first
        else None  # this client only reads
    )
    context = RunContext(
        training=run.training,
        key=run.key,
        node=request.node,
        segment=segment.segment if segment else "",
        addresses=run.addresses,
        first=segment.first if segment else 0,
        last=segment.last if segment else 0,
        known=run.lost,
        final=request.last >= plan.num_rounds,
        cut=request.cut,
        unread_by=frozenset(request.unread_by),
        relayed=request.relayed,
        relays=request.relays,
        resumed=run.resumed,
        run_no=run.run_no,
        checkpoint=request.checkpoint,
        num_slots=plan.num_slots,
        members=run.members,
        readers=_readers_before(segment) if segment else frozenset(),
        **_largest(run),
    )
    local = own_peer(request, ctxt)
    # Nodes on one peer have no transfers to hide. They mix first, with the same result.
    is_remote = not (run.local or local.startswith("memory:"))
    overlaps = is_remote and segment is not None and plan.algorithm.overlaps
    # Other nodes wait silence_s for a peer that restarts, so its own client waits as long.
    with connect(local, context, return_s=run.options.silence_s, overlaps=overlaps) as link:
        _check_unchanged(request, link.info)
        initial = record_of(msg.content, INITIAL_RECORD, ArrayRecord)
        if initial is not None:
            link.publish(INITIAL, from_record(initial), ())
        del initial  # else this frame would keep the arrays in memory until the segment ends
        # In a simulation all nodes share one terminal, and the ServerApp logs what is missing.
        log_context = "" if run.local else f"run={ctxt.run_id} training={run.training}"
        exchange = Exchange(
            plan, link, run.signature, run.options, log_context, bool(run.local), request.arrived
        )
        algorithm = for_clients(plan.algorithm, run.options.roles)
        if request.probe:
            report.probed = _probe(link, request.probe)
        try:
            yield Session(plan, link, exchange, algorithm, run.options.travelling, overlaps)
        finally:
            traffic = exchange.traffic
            report.bytes_fetched = traffic.bytes_fetched
            report.bytes_relayed = traffic.bytes_relayed
            report.relayed = dict(traffic.relayed)
            report.indirect = traffic.indirect
            if isinstance(request, SegmentRequest):
                report.bytes_published = traffic.bytes_published
            report.missing_models = missing_to_table(exchange.missing)
    if not run.local:
        with suppress(PeerError):  # the work is done, and must not fail for a measurement
            report.measured = Measured(
                memory=getattr(link, "peak_bytes", 0),  # of the client's child process
                peer_memory=describe(local, timeout_s=2.0).memory,
            )


def _readers_before(segment: SegmentRequest) -> frozenset[int]:
    """Return the nodes that read this node's last models of the segment before, if that is certain.

    A simulated network may deliver old models at any time. A node with a server optimizer may go
    back several rounds.
    """
    run = segment.run
    reads_more = run.plan.algorithm.steps_after_mixing
    if run.local or segment.first == 1 or reads_more:
        return frozenset()
    return frozenset({segment.node, *run.plan.readers(segment.node, segment.first - 1)})


def _check_unchanged(request: Request, info: PeerInfo) -> None:
    """Raise ``ModError`` if the others know another peer of this node, so that it joins again.

    A site can restart between two messages, and keep its Flower node id.
    """
    run, node = request.run, request.node
    if not run.local and info.address != run.addresses[node]:
        raise ModError(
            f"its peer was restarted with another address, and is now at {info.address}. "
            "The node is asked to join again."
        )


def _probe(link: PeerClient, nodes: list[int]) -> Probed:
    """Try to reach the peers of ``nodes``, and log those that cannot be reached."""
    unreachable = link.probe(nodes)
    for one in unreachable:
        log(WARNING, "gossip_mod: %s", one)
    reached = set(nodes) - {one.holder for one in unreachable}
    return Probed(tuple(sorted(reached)), tuple(unreachable))


def _largest(run: RunSetup) -> dict[str, int]:
    """Return the limits of :class:`RunContext` for the models of other nodes; none if not known.

    A slot's model may come with further arrays of its algorithm, each as large as the model. The
    size of the user's own records is not known.
    """
    if run.options.travelling:
        return {}
    parts = 2 + len(run.plan.algorithm.mixed) + len(run.plan.algorithm.own)
    max_bytes = parts * run.model_bytes + PADDING_BYTES
    return {"max_bytes": max_bytes, "max_tensors": parts * len(run.signature)}


def reply_content(report: Report, run: RunSetup, mixing: Traffic, **seconds: Any) -> RecordDict:
    """Return the content of a reply with the report, and the measurements if the run wants them."""
    if run.measures:
        report.measured = Measured(
            links=dict(mixing.links),
            fetches=mixing.fetches,
            bytes_fetched=mixing.bytes_fetched,
            memory=0 if run.local else process_bytes(peak=True) + report.measured.memory,
            peer_memory=report.measured.peer_memory,
            **seconds,
        )
    return RecordDict({RECORD: ConfigRecord(report.to_values())})


def user_config(request: Request, msg: Message) -> ConfigRecord:
    """Return the ConfigRecord that the user passed to ``strategy.start``."""
    records = records_of(msg.content, ConfigRecord)
    if request.run.config_key in records:
        return records[request.run.config_key]
    others = [record for key, record in records.items() if key != RECORD]
    return others[0] if others else ConfigRecord()


def config_in(round: int, config: Mapping[str, Any], as_sent: bool = False) -> ConfigRecord:
    """Return a copy of the user's config with the round; the user's function may modify it."""
    copied = config.copy() if isinstance(config, ConfigRecord) else ConfigRecord(dict(config))
    for key, value in config.items():
        if isinstance(value, list):
            copied[key] = value.copy()
    if not as_sent:
        copied["server-round"] = round
    return copied


def configured_peer(ctxt: Context) -> str:
    """Return the local address of the peer in the node-config, or ""; starts it if it is "auto"."""
    local = str(ctxt.node_config.get("gossip-peer", ""))
    return ensure_peer(ctxt.node_id) if local == AUTO else local


def own_peer(request: Request, ctxt: Context) -> str:
    """Return the local address of this client's peer."""
    local = request.run.local or configured_peer(ctxt)
    if not local:
        raise ModError(f"node {request.node} {NO_PEER}")
    return local
