"""The setup for one request of the ServerApp: its plan, the peer client, and the exchange."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from logging import WARNING
from typing import Any

import msgspec
from flwr.app import ArrayRecord, ConfigRecord, Context, Message

from ..server_free.algorithms import State, Tensors
from ..server_free.compression import Codec, Compressor, Direct
from ..server_free.compression.choco import Choco
from ..server_free.errors import ModError
from ..server_free.flower_internals import from_record
from ..server_free.logs import log
from ..server_free.messages import (
    INITIAL_RECORD,
    RECORD,
    EvaluationRequest,
    Measured,
    Request,
    SegmentRequest,
)
from ..server_free.models import Model, parse_signature
from ..server_free.peers.client.connect import PeerClient, connect
from ..server_free.peers.types import INITIAL, FetchTimeouts, RunContext, Traffic
from ..server_free.plans import Plan
from ..server_free.reachability import Probed, Relayed
from .exchange import Exchange, Mixed, ModelValidator
from .exchange.fetcher import initial_arrays
from .records import record_of, records_of, split

PADDING_BYTES = 1 << 20
"""Allowance for what a serialized model has between its arrays, which are aligned to 8 bytes."""


@dataclass(frozen=True, slots=True)
class Session:
    """The objects that a client needs while it handles one request.

    ``probed`` is the result of the probe that the request asked for, as text for the report.
    """

    plan: Plan
    link: PeerClient
    timeouts: FetchTimeouts
    validator: ModelValidator
    exchange: Exchange
    travelling: tuple[str, ...]
    probed: str

    def take_state(self, mixed: Mixed) -> tuple[State, dict[str, Model]]:
        """Return the state of a slot and the records that travel, and empty ``mixed.model``.

        The arrays are then freed as soon as the caller drops the result.
        """
        algorithm = self.plan.algorithm
        model, beside = split(mixed.model, [*self.travelling, *algorithm.mixed, *algorithm.own])
        mixed.model.clear()
        state = algorithm.init(Tensors(model))
        parts = [
            {name: Tensors(beside.pop(name, first)) for name, first in part.items()}
            for part in (state.mixed, state.own)
        ]
        return State(state.model, *parts), beside

    def mixed_model(self, slot: int, round: int) -> Model:
        """Return the model that is evaluated or collected after the mixing of ``round``."""
        state, _ = self.take_state(self.exchange.mix(slot, round))
        model: Model = self.plan.algorithm.model(state)
        return model


@contextmanager
def open_session(request: Request, msg: Message, ctxt: Context) -> Iterator[Session]:
    """Connect to this client's peer for one request.

    If the message carries the initial arrays, they are published first.
    """
    plan, lost = _parse_shared(request.plan, request.lost)
    timeouts = FetchTimeouts(
        request.silence_s, request.start_s, request.ceiling_s, transfer_s=request.ceiling_s
    )
    segment = (
        request
        if isinstance(request, SegmentRequest) and request.last >= request.first
        else None  # this client only reads
    )
    context = RunContext(
        training=request.training,
        key=request.key,
        node=request.node,
        segment=segment.segment if segment else "",
        addresses=tuple(request.addresses),
        first=segment.first if segment else 0,
        last=segment.last if segment else 0,
        known=lost,
        final=_last_round(request) >= plan.num_rounds,
        cut=msgspec.json.decode(request.cut, type=dict[int, str]),
        unread_by=frozenset(request.unread_by),
        relayed=msgspec.json.decode(request.relayed, type=tuple[Relayed, ...]),
        resumed=request.resumed,
        run_no=request.run_no,
        checkpoint=request.checkpoint,
        **_largest(request, plan),
    )
    # Other nodes wait silence_s for a peer that restarts, so its own client waits as long.
    with connect(own_peer(request, ctxt), context, return_s=request.silence_s) as link:
        initial = record_of(msg.content, INITIAL_RECORD, ArrayRecord)
        if initial is not None:
            link.publish(INITIAL, from_record(initial), ())
        del initial  # else this frame would keep the arrays in memory until the segment ends
        compressor = _compressor(request, partial(initial_arrays, link, timeouts))
        validator = ModelValidator(parse_signature(request.signature), compressor)
        # In a simulation all nodes share one terminal, and the ServerApp logs what is missing.
        log_context = "" if request.local else f"run={ctxt.run_id} training={request.training}"
        exchange = Exchange(
            plan,
            request.node,
            link,
            timeouts,
            validator,
            log_context=log_context,
            max_staleness=request.max_staleness,
            model_bytes=request.model_bytes if request.in_parts else 0,
        )
        travelling = tuple(request.travelling)
        yield Session(plan, link, timeouts, validator, exchange, travelling, _probe(link, request))


def _probe(link: PeerClient, request: Request) -> str:
    """Try to reach the peers that the request names; return the result for the report."""
    nodes = request.probe
    if not nodes:
        return ""
    unreachable = link.probe(nodes)
    for one in unreachable:
        log(WARNING, "gossip_mod: %s", one)
    reached = set(nodes) - {one.holder for one in unreachable}
    return Probed(tuple(sorted(reached)), tuple(unreachable)).dump()


@lru_cache(maxsize=4)
def _parse_shared(plan: str, lost: str) -> tuple[Plan, Mapping[int, str]]:
    """Parse fields that are the same for all nodes; those in one process do so only once."""
    return Plan.from_json(plan), msgspec.json.decode(lost, type=dict[int, str])


def _largest(request: Request, plan: Plan) -> dict[str, int]:
    """Return the limits of :class:`RunContext` for the models of other nodes; none if not known.

    A slot's model may come with further arrays of its algorithm, each as large as the model. The
    size of the user's own records is not known.
    """
    if request.travelling:
        return {}
    parts = 2 + len(plan.algorithm.mixed) + len(plan.algorithm.own)
    max_bytes = parts * request.model_bytes + PADDING_BYTES
    return {"max_bytes": max_bytes, "max_tensors": parts * request.model_tensors}


def _last_round(request: Request) -> int:
    if isinstance(request, SegmentRequest):
        return request.last
    return request.round if isinstance(request, EvaluationRequest) else 0


def measured(request: Request, mixing: Traffic, **seconds: Any) -> str:
    """Return the measurements for the report, or "" if the request does not ask for them."""
    if not request.measures:
        return ""
    memory = 0
    if not request.local:  # in a simulation, a process works for several nodes
        import resource  # missing on Windows, where simulations may work

        unit = 1 if sys.platform == "darwin" else 1024
        memory = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return Measured(
        links=dict(mixing.links),
        fetches=mixing.fetches,
        bytes_fetched=mixing.bytes_fetched,
        memory=memory,
        **seconds,
    ).dump()


def user_config(request: Request, msg: Message) -> ConfigRecord:
    """Return the ConfigRecord that the user passed to ``strategy.start``."""
    records = records_of(msg.content, ConfigRecord)
    if request.config_key in records:
        return records[request.config_key]
    others = [record for key, record in records.items() if key != RECORD]
    return others[0] if others else ConfigRecord()


def config_in(round: int, config: ConfigRecord) -> ConfigRecord:
    """Return a copy of the user's config with the round; the user's function may modify it."""
    copied = config.copy()
    for key, value in config.items():
        if isinstance(value, list):
            copied[key] = value.copy()
    copied["server-round"] = round
    return copied


def _compressor(request: Request, initial: Callable[[], Model]) -> Compressor:
    """Return the compressor for the models of this run."""
    codec = Codec(request.codec)
    if codec.feeds_back and codec.quantizer is not None:
        return Choco(codec.quantizer, initial)
    return Direct(codec.quantizer, request.seed)


def own_peer(request: Request, ctxt: Context) -> str:
    """Return the local address of this client's peer."""
    local = request.local or str(ctxt.node_config.get("gossip-peer", ""))
    if not local:
        raise ModError(
            f"node {request.node} has no field gossip-peer in its node-config; start its SuperNode "
            "with 'flwr-gossip supernode', or add --node-config 'gossip-peer=\"unix:PATH\"' with "
            "the local address that 'flwr-gossip peer' prints."
        )
    return local
