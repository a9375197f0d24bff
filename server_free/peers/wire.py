"""The wire format of peers and clients: converts to and from peer.proto, and sets up gRPC methods.

The ``from_*`` functions decode messages, and validate what comes from other machines.

Protobuf would copy the bytes of a model several times. So the methods that carry models send their
chunks as raw gRPC messages, between protobuf messages. The generated code cannot do that, so this
module builds these methods' client stubs (``raw_*``) and server handlers (``serve_*``).
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice
from typing import Any, TypeVar

import grpc
from google.protobuf.message import DecodeError, Message

from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.arrays.serialization import (
    CHUNK_BYTES,
    MAX_DIMENSIONS,
    Chunk,
    EncodedModel,
    check_specs,
)
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

from . import peer_pb2 as pb
from .auth import NONCE_BYTES, fingerprint, make_nonce, make_token
from .peer_pb2_grpc import (
    LocalPeerServicer,
    PeerServicer,
    add_LocalPeerServicer_to_server,
    add_PeerServicer_to_server,
)
from .persistent_calls import answering_each
from .types import (
    MAX_NAMED,
    MAX_REASON,
    MAX_TENSORS,
    MISSING_KINDS,
    WIRE_VERSION,
    Kind,
    ModelId,
    NotComing,
    NotReady,
    PeerInfo,
    RunContext,
    TlsFiles,
)

MAX_MESSAGE_BYTES = 16 << 20
"""Chunks are far smaller; this leaves room for the header of a model with 100,000 tensors."""
MIN_CHUNK_BYTES = 1 << 10
MAX_KNOWN_HEADER_BYTES = 32 << 10
"""Larger headers are not cached, so that other machines cannot fill the memory with them."""
LOOKAHEAD_BYTES = 4 << 20
"""Flow control: how much a sender may send ahead of the reader.

That allows up to 42 MB/s at a round trip of 100 ms, as does Linux's default send buffer for TCP.
"""
CHANNEL_OPTIONS = (
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.http2.lookahead_bytes", LOOKAHEAD_BYTES),
)
KEEPALIVE_MS = 20_000
"""Both ends ping an idle connection this often, so that a NAT or a proxy keeps it open."""
KEEPALIVE_TIMEOUT_MS = 400_000
"""The time to answer a ping.

A ping queues behind up to ``LOOKAHEAD_BYTES`` of a model, which take 160 s on the slowest link that
the default deadline allows. So pings only clean up after a power failure. Readers notice a dead
connection much sooner: see :mod:`.client.redial`.
"""


def keepalive_options() -> tuple[tuple[str, int], ...]:
    """Return the gRPC options for both ends of a connection between machines."""
    return (
        ("grpc.keepalive_time_ms", KEEPALIVE_MS),
        ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        # With keepalive, gRPC also limits the time for any ping, by default to a minute.
        ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),  # no limit
        # By default, a server hangs up on a client that pings more often than every five minutes.
        ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 4),
    )


def to_id(id: ModelId) -> pb.ModelId:
    """Return the message for the id of a model."""
    kind = "" if id.kind == Kind.HALF_STEP else id.kind.value
    return pb.ModelId(round=id.round, slot=id.slot, node=id.node, kind=kind)


def from_id(id: pb.ModelId) -> ModelId:
    """Return the id in a message; raises ``ValueError`` if it is invalid."""
    return ModelId(id.round, id.slot, id.node, Kind(sanitize(id.kind or Kind.HALF_STEP)))


def from_tensors(
    header: pb.Header, max_bytes: int, max_tensors: int = MAX_TENSORS
) -> tuple[TensorSpec, ...]:
    """Return the tensor specs in a header; raises ``WireError`` if invalid or over the limits."""
    if len(header.tensors) > max_tensors:
        raise WireError(f"the model has {len(header.tensors)} tensors, at most {max_tensors} go")
    if header.nbytes > max_bytes or header.ByteSize() > MAX_KNOWN_HEADER_BYTES:
        return _validate_tensors(header, max_bytes)
    layout = pb.Header(nbytes=header.nbytes, tensors=header.tensors)
    return _cached_tensors(layout.SerializeToString())


@lru_cache(maxsize=32)
def _cached_tensors(layout: bytes) -> tuple[TensorSpec, ...]:
    """Return the validated specs in a header; cached, since every round brings the same ones."""
    header = pb.Header.FromString(layout)
    return _validate_tensors(header, header.nbytes)


def _validate_tensors(header: pb.Header, max_bytes: int) -> tuple[TensorSpec, ...]:
    if any(len(tensor.shape) > MAX_DIMENSIONS for tensor in header.tensors):
        raise WireError(f"a tensor of the model has more than {MAX_DIMENSIONS} dimensions")
    tensors = tuple(TensorSpec(t.name, tuple(t.shape), t.dtype) for t in header.tensors)
    check_specs(tensors, header.nbytes, max_bytes)
    return tensors


@lru_cache(maxsize=8)
def _header(tensors: tuple[TensorSpec, ...], nbytes: int, chunk_bytes: int) -> pb.Header:
    """Return a header without checksums and metadata; cached, so callers must not change it.

    The models of a run have the same tensors, and building thousands of specs takes time.
    """
    specs = (pb.Tensor(name=t.name, dtype=t.dtype, shape=t.shape) for t in tensors)
    return pb.Header(nbytes=nbytes, tensors=specs, chunk_bytes=chunk_bytes)


# ----- fetch


def fetch_request(
    context: RunContext,
    id: ModelId,
    silence_s: float,
    challenge: bytes = b"",
    oldest: int = 0,
    room: int = 0,
    was_fast: bool = False,
) -> pb.FetchRequest:
    """Return a request with a new nonce and the token for the peer's ``challenge``.

    If ``oldest`` is positive, the slot's newest model will do if it is from that round or later. If
    ``room`` is positive, the peer sends only the header of a model with more bytes. With
    ``was_fast``, it begins with large messages.
    """
    key, nonce = context.key, make_nonce()
    return pb.FetchRequest(
        protocol=WIRE_VERSION,
        training=context.training,
        id=to_id(id),
        requester=context.node,
        segment=context.segment,
        silence_s=silence_s,
        run=fingerprint(key),
        nonce=nonce,
        token=make_token(key, context.training, id, context.node, nonce, challenge),
        challenge=challenge,
        oldest=oldest,
        room=room,
        was_fast=was_fast,
        members_version=context.members.version,
    )


@dataclass(frozen=True, slots=True)
class ModelHeader:
    """The validated header of a model, whose chunks follow; ``state`` is the holder's status."""

    tensors: tuple[TensorSpec, ...]
    nbytes: int
    chunk_bytes: int
    checksums: Sequence[int]
    metadata: Mapping[str, str]
    state: NotReady
    direct: bool = False  # the holder says that a direct connection has replaced the tunnel


def from_frame(
    frame: pb.FetchFrame, max_bytes: int, max_tensors: int = MAX_TENSORS
) -> ModelHeader | NotReady | NotComing | bytes:
    """Validate and decode a frame of the reply to a fetch; ``bytes`` are a new challenge.

    No other code sees another peer's unchecked data. Strings are truncated to one printable line,
    and lists to a size that honest peers do not exceed. Raises ``WireError`` for anything that an
    honest peer would not send, such as a model larger than ``max_bytes``.
    """
    match frame.WhichOneof("frame"):
        case "not_ready":
            return _from_state(frame.not_ready, frame.known_missing)
        case "header":
            header, tensors = frame.header, from_tensors(frame.header, max_bytes, max_tensors)
            chunk_bytes, crc32 = max(header.chunk_bytes, MIN_CHUNK_BYTES), header.crc32
            if len(crc32) != -(-header.nbytes // chunk_bytes):
                raise WireError(f"its {len(crc32)} checksums do not fit {header.nbytes} bytes")
            state = _from_state(frame.state, frame.known_missing)
            metadata = dict(header.metadata)
            return ModelHeader(
                tensors, header.nbytes, chunk_bytes, crc32, metadata, state, frame.direct
            )
        case "challenge" if len(frame.challenge) == NONCE_BYTES:
            return frame.challenge
        case "absent":
            kind, reason = frame.absent.kind, sanitize(frame.absent.reason, MAX_REASON)
            if kind in MISSING_KINDS:
                return NotComing(kind, reason)
            # A later version may know more kinds.
            return NotComing("refused", f"{sanitize(kind)}: {reason}")
        case kind:
            raise WireError(f"it sent an invalid frame of kind {kind}")


def _from_state(state: pb.State, known_missing: Mapping[int, str]) -> NotReady:
    if state.round < 0 or not 0.0 <= state.working_s < math.inf:
        raise WireError(f"it claims round {state.round} and {state.working_s} s of work")
    entries = islice(known_missing.items(), MAX_NAMED)
    missing = {node: sanitize(reason, MAX_REASON) for node, reason in entries}
    return NotReady(
        state.started,
        state.round,
        missing,
        state.waiting,
        state.working_s,
        state.busy,
    )


def _to_state(state: NotReady) -> tuple[pb.State, dict[int, str]]:
    """Return the state's message, and as many of its missing nodes as a frame may list."""
    message = pb.State(
        started=state.started,
        round=state.round,
        waiting=state.waiting,
        working_s=state.working_s,
        busy=state.busy,
    )
    return message, dict(islice(state.known_missing.items(), MAX_NAMED))


def not_ready_frame(answer: NotReady) -> pb.FetchFrame:
    """Return a heartbeat: the model is not ready yet."""
    state, known_missing = _to_state(answer)
    return pb.FetchFrame(not_ready=state, known_missing=known_missing)


def not_coming_frame(answer: NotComing) -> pb.FetchFrame:
    """Return the frame that says that a model will not come."""
    return pb.FetchFrame(absent=pb.Absent(kind=answer.kind, reason=answer.reason))


def header_frame(model: EncodedModel, holder: NotReady, direct: bool = False) -> pb.FetchFrame:
    """Return the first frame of a model; its chunks follow as plain bytes."""
    header = _header(model.tensors, model.nbytes, model.chunk_bytes)
    state, known_missing = _to_state(holder)
    frame = pb.FetchFrame(header=header, known_missing=known_missing, state=state, direct=direct)
    frame.header.crc32.extend(model.checksums)
    frame.header.metadata.update(model.metadata)
    return frame


def chunks_of(
    message: bytes | memoryview, chunk_bytes: int, checksums: Iterator[int]
) -> Iterator[Chunk]:
    """Yield the chunks in a message of bytes, each with the next of the ``checksums``.

    Raises
    ------
    WireError
        If there are more chunks than checksums, or none: empty messages could go on forever.
    """
    view = memoryview(message)
    if not view:
        raise WireError("it sent an empty message instead of a chunk")
    for start in range(0, len(view), chunk_bytes):
        checksum = next(checksums, None)
        if checksum is None:
            raise WireError("more chunks arrived than its header states")
        is_one_chunk = len(view) <= chunk_bytes
        yield Chunk(message if is_one_chunk else view[start : start + chunk_bytes], checksum)


# ----- publish


def publish_header(
    context: RunContext,
    id: ModelId,
    tensors: tuple[TensorSpec, ...],
    nbytes: int,
    metadata: Mapping[str, str],
    readers: Iterable[int],
    keep: bool = False,
    replaces: Iterable[ModelId] = (),
) -> pb.PublishHeader:
    """Return the header with which a client publishes a model to its peer, without checksums."""
    header = pb.PublishHeader(
        training=context.training,
        id=to_id(id),
        readers=sorted(readers),
        header=_header(tensors, nbytes, CHUNK_BYTES),
        keep=keep,
        replaces=[to_id(old_id) for old_id in replaces],
        run=fingerprint(context.key),
    )
    header.header.metadata.update(metadata)
    return header


def publish_checksums(crc32: Iterable[int]) -> pb.PublishFrame:
    """Return the last frame of a publication, with the CRC-32 of each chunk."""
    return pb.PublishFrame(checksums=pb.Checksums(crc32=crc32))


# ----- describe


def to_description(info: PeerInfo) -> pb.DescribeReply:
    """Return the message in which a peer describes itself to its local client."""
    files = info.tls_files or TlsFiles("", "")
    return pb.DescribeReply(
        address=info.address,
        version=info.version,
        protocol=info.protocol,
        tls=info.tls,
        save_models=info.save_models,
        failed_writes=info.failed_writes,
        closed=info.closed,
        direct=info.direct,
        has_store=info.has_store,
        max_bytes=info.max_bytes,
        authority=info.authority,
        certificate=info.certificate,
        certfile=files.certfile,
        keyfile=files.keyfile,
        ca_certfile=files.ca_certfile or "",
    )


def from_description(reply: pb.DescribeReply) -> PeerInfo:
    """Return the peer's description of itself."""
    files = None
    if reply.tls:
        self_made = bool(reply.certificate)
        files = TlsFiles(reply.certfile, reply.keyfile, reply.ca_certfile or None, self_made)
    return PeerInfo(
        reply.address,
        reply.version,
        reply.protocol,
        reply.tls,
        files,
        reply.save_models,
        reply.failed_writes,
        certificate=reply.certificate,
        closed=reply.closed,
        direct=reply.direct,
        has_store=reply.has_store,
        max_bytes=reply.max_bytes,
        authority=reply.authority,
    )


M = TypeVar("M", bound=Message)
PEER = pb.DESCRIPTOR.services_by_name["Peer"].full_name
PACKED_ALIGN = 16
SIZE = struct.Struct("<I")
LOCAL_PEER = pb.DESCRIPTOR.services_by_name["LocalPeer"].full_name


def status_text(code: grpc.StatusCode, details: str) -> str:
    """Return the status of a failed call in words, followed by its ``details``."""
    return f"{code.name.lower().replace('_', ' ')}: {details}"


def parse(message_type: type[M], message: bytes) -> M:
    """Parse a message of peer.proto; raises ``WireError`` if the bytes are invalid."""
    try:
        parsed: M = message_type()
        parsed.ParseFromString(message)
    except DecodeError:
        raise WireError(f"{len(message)} bytes are not a valid {message_type.__name__}") from None
    return parsed


def pack(message: Message, *data: bytes | memoryview) -> bytes:
    """Join a message of peer.proto and plain bytes into one gRPC message.

    Format: the size of ``message`` (4 bytes, little-endian), ``message``, padding, ``data``. The
    data begin at a multiple of 16, so that arrays that view them are aligned.
    """
    header = message.SerializeToString()
    padding = bytes(-(SIZE.size + len(header)) % PACKED_ALIGN) if data else b""
    return b"".join((SIZE.pack(len(header)), header, padding, *data))


def unpack(message_type: type[M], packed: bytes) -> tuple[M, memoryview]:
    """Reverse :func:`pack` without copying the bytes; raises ``WireError`` if that fails."""
    if len(packed) < SIZE.size:
        raise WireError(f"{len(packed)} bytes are too few for a packed {message_type.__name__}")
    end = SIZE.size + SIZE.unpack_from(packed)[0]
    if end > len(packed):
        raise WireError(
            f"a {message_type.__name__} of {end} bytes was stated in {len(packed)} bytes"
        )
    start = end + -end % PACKED_ALIGN
    return parse(message_type, packed[SIZE.size : end]), memoryview(packed)[start:]


def raw_fetch(channel: Any) -> Callable[..., Any]:
    """Return a stub for Fetch that yields raw bytes."""
    path, to_bytes = f"/{PEER}/Fetch", pb.FetchRequest.SerializeToString
    method: Callable[..., Any] = channel.unary_stream(path, request_serializer=to_bytes)
    return method


def raw_ask(channel: Any) -> Callable[..., Any]:
    """Return a stub for Ask, which fetches small models; it yields results of :func:`pack`."""
    to_bytes = pb.FetchRequest.SerializeToString
    method: Callable[..., Any] = channel.stream_stream(f"/{PEER}/Ask", request_serializer=to_bytes)
    return method


def raw_publish(channel: Any) -> Callable[..., Any]:
    """Return a stub for Publish that accepts protobuf messages and raw bytes."""
    method: Callable[..., Any] = channel.stream_unary(
        f"/{LOCAL_PEER}/Publish",
        request_serializer=_to_bytes,
        response_deserializer=pb.PublishReply.FromString,
    )
    return method


def raw_publish_whole(channel: Any) -> Callable[..., Any]:
    """Return a stub for PublishWhole (small models) that accepts results of :func:`pack`."""
    method: Callable[..., Any] = channel.stream_stream(
        f"/{LOCAL_PEER}/PublishWhole", response_deserializer=pb.PublishReply.FromString
    )
    return method


class _OverridingServer:
    """Wraps a server to replace some of the handlers that the generated code registers."""

    def __init__(self, server: Any, overrides: dict[str, Any]) -> None:
        self._server, self._overrides = server, overrides

    def add_generic_rpc_handlers(self, handlers: Any) -> None:
        """Do nothing: the generated code then passes the same handlers to the method below."""

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        """Register the handlers with the overrides."""
        merged = handlers | self._overrides
        self._server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(service, merged),)
        )


def serve_peer(service: PeerServicer, server: Any) -> None:
    """Register ``service``; its Fetch writes messages and plain bytes, its Ask returns bytes.

    Ask is called for each request of its stream.
    """
    handler = answering_each(service.Ask)
    ask = grpc.stream_stream_rpc_method_handler(handler, pb.FetchRequest.FromString)
    fetch = grpc.unary_stream_rpc_method_handler(
        service.Fetch, pb.FetchRequest.FromString, _to_bytes
    )
    overrides = {"Fetch": fetch, "Ask": ask}
    add_PeerServicer_to_server(service, _OverridingServer(server, overrides))


def serve_local_peer(service: LocalPeerServicer, server: Any) -> None:
    """Register ``service``; its Publish and PublishWhole receive plain bytes.

    PublishWhole is called for each request of its stream.
    """
    to_bytes = pb.PublishReply.SerializeToString
    handler = answering_each(service.PublishWhole)
    overrides = {
        "Publish": grpc.stream_unary_rpc_method_handler(service.Publish, None, to_bytes),
        "PublishWhole": grpc.stream_stream_rpc_method_handler(handler, None, to_bytes),
    }
    add_LocalPeerServicer_to_server(service, _OverridingServer(server, overrides))


def _to_bytes(message: bytes | Message) -> bytes:
    return message if isinstance(message, bytes) else message.SerializeToString()
