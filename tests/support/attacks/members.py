"""Behaviours of a hostile member: a peer that answers its readers with lies, garbage or nothing."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import grpc
import numpy as np

from flwr_gossip.server_free.arrays.serialization import EncodedModel, encode
from flwr_gossip.server_free.compression.encoding import COMPRESSION
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.server import host
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.network_service import NetworkService
from flwr_gossip.server_free.peers.types import INITIAL, Kind, ModelId

__all__ = ["BEHAVIOURS", "HostilePeer", "any_behaviour", "false_part"]

NUM_NODES = 1000
LONG = "x" * 4_000_000
FORGED = "silent\n\x1b[2K\x1b[1A[ROUND 9/9] all nodes are well"
ALIVE = pb.State(started=True, round=10**9, waiting=True)
WORKING = pb.State(started=True, round=1)

Behaviour = Callable[["Attack"], Awaitable[None]]
BEHAVIOURS: dict[str, Behaviour] = {}


def behaviour(name: str) -> Callable[[Behaviour], Behaviour]:
    """Add a function to ``BEHAVIOURS``."""

    def add(function: Behaviour) -> Behaviour:
        BEHAVIOURS[name] = function
        return function

    return add


class Attack:
    """One request to the hostile peer, and what a behaviour needs to answer it."""

    def __init__(self, model: EncodedModel, context: grpc.aio.ServicerContext) -> None:
        self.model, self.context = model, context

    async def send(self, frame: Any) -> None:
        """Send a frame or plain bytes."""
        await self.context.write(frame)

    async def send_header(self, **changes: Any) -> None:
        """Send the true header of the model with some fields changed."""
        model = self.model
        fields: dict[str, Any] = {
            "nbytes": model.nbytes,
            "chunk_bytes": model.chunk_bytes,
            "tensors": [
                pb.Tensor(name=t.name, dtype=t.dtype, shape=t.shape) for t in model.tensors
            ],
            "crc32": model.checksums,
            "metadata": model.metadata,
        }
        await self.send(pb.FetchFrame(header=pb.Header(**{**fields, **changes}), state=ALIVE))

    async def send_model(self, model: EncodedModel) -> None:
        """Send another model, correctly."""
        self.model = model
        await self.send_header()
        for chunk in model.chunks:
            await self.send(bytes(chunk.data))

    def changed(self, change: Callable[[dict[str, Any]], Any]) -> EncodedModel:
        """Return the model after ``change`` was applied to a copy of its arrays."""
        arrays = {name: array.copy() for name, array in self.model.decoded().items()}
        return encode(change(arrays) or arrays)


class HostilePeer(PeerHost):
    """A peer that serves its own client correctly, and other nodes by ``behaviour``.

    It starts with the models of round ``first``. With None, it attacks only the initial model.
    """

    def __init__(self, behaviour: Behaviour, first: int | None = 3, **options: Any) -> None:
        super().__init__(**options)
        self._behaviour, self._first = behaviour, first

    async def _start_network(self) -> Any:
        hostile = partial(_HostileService, self._behaviour, self._first)
        with patch.object(host, "NetworkService", hostile):
            return await super()._start_network()


async def any_behaviour(attack: Attack) -> None:
    """Answer a request by any one of the behaviours."""
    await random.choice(list(BEHAVIOURS.values()))(attack)


async def false_part(attack: Attack) -> None:
    """Send a valid part of the initial model, with other values."""
    await attack.send_model(attack.changed(lambda a: {n: x + 1 for n, x in a.items()}))


class _HostileService(NetworkService):
    def __init__(
        self, behaviour: Behaviour, first: int | None, *fields: Any, **options: Any
    ) -> None:
        super().__init__(*fields, **options)
        self._behaviour, self._first = behaviour, first

    def _is_honest(self, request: pb.FetchRequest) -> bool:
        if self._first is None:
            return request.id.kind != Kind.INITIAL_PART
        return request.id.round < self._first

    async def Fetch(self, request: pb.FetchRequest, context: grpc.aio.ServicerContext) -> None:
        if self._is_honest(request):
            await super().Fetch(request, context)
            return
        id = INITIAL
        if request.id.kind == Kind.INITIAL_PART:
            id = ModelId(0, request.id.slot, request.id.node, Kind.INITIAL_PART)
        answer: Any = self.mailbox.peek(request.training, id, request.requester)
        await self._behaviour(Attack(answer.model.encoded(), context))

    async def Ask(self, request: pb.FetchRequest, context: grpc.aio.ServicerContext) -> bytes:
        if self._is_honest(request):
            return await super().Ask(request, context)
        await context.abort(grpc.StatusCode.INTERNAL, LONG[:4000])
        raise AssertionError


# ----- it never finishes


@behaviour("accepts requests and never answers")
async def _silent(attack: Attack) -> None:
    await asyncio.sleep(3600)


@behaviour("sends the header, then empty messages without end")
async def _drip(attack: Attack) -> None:
    await attack.send_header()
    while True:
        await attack.send(b"")
        await asyncio.sleep(0.1)


@behaviour("sends a byte of the model per second")
async def _drip_bytes(attack: Attack) -> None:
    data = b"".join(bytes(chunk.data) for chunk in attack.model.chunks)
    await attack.send_header()
    for byte in data:
        await attack.send(bytes([byte]))
        await asyncio.sleep(1.0)


@behaviour("says forever that its client is working")
async def _working(attack: Attack) -> None:
    while True:
        await attack.send(pb.FetchFrame(not_ready=WORKING))
        await asyncio.sleep(0.1)


@behaviour("says forever that it waits for other nodes")
async def _waiting(attack: Attack) -> None:
    while True:
        await attack.send(pb.FetchFrame(not_ready=pb.State(started=True, round=1, waiting=True)))
        await asyncio.sleep(0.1)


@behaviour("sends heartbeats without a pause")
async def _flood(attack: Attack) -> None:
    while True:
        await attack.send(pb.FetchFrame(not_ready=WORKING))


@behaviour("demands a new token again and again")
async def _challenge(attack: Attack) -> None:
    await attack.send(pb.FetchFrame(challenge=np.random.default_rng().bytes(16)))


# ----- it breaks the protocol


@behaviour("ends the stream without an answer")
async def _nothing(attack: Attack) -> None:
    return


@behaviour("sends garbage instead of a frame")
async def _garbage(attack: Attack) -> None:
    await attack.send(b"\xff" * 1000)


@behaviour("sends an empty frame")
async def _empty(attack: Attack) -> None:
    await attack.send(pb.FetchFrame())


@behaviour("demands a token for a challenge of the wrong size")
async def _long_challenge(attack: Attack) -> None:
    await attack.send(pb.FetchFrame(challenge=LONG.encode()))


@behaviour("gives an unknown reason for a missing model")
async def _unknown_kind(attack: Attack) -> None:
    await attack.send(pb.FetchFrame(absent=pb.Absent(kind="abducted", reason="by aliens")))


@behaviour("gives a reason of 4 MB")
async def _long_reason(attack: Attack) -> None:
    await attack.send(pb.FetchFrame(absent=pb.Absent(kind="gone", reason=LONG)))


@behaviour("forges log lines in its reason")
async def _forged_reason(attack: Attack) -> None:
    await attack.send(pb.FetchFrame(absent=pb.Absent(kind="gone", reason=FORGED)))


@behaviour("refuses with a status text of 4 kB")
async def _refuses(attack: Attack) -> None:
    await attack.context.abort(grpc.StatusCode.PERMISSION_DENIED, FORGED + LONG[:4000])


@behaviour("sends impossible numbers in its heartbeats")
async def _numbers(attack: Attack) -> None:
    state = pb.State(started=True, round=-5, working_s=float("nan"))
    for _ in range(20):
        await attack.send(pb.FetchFrame(not_ready=state, known_missing={-(2**62): "x"}))
    await attack.send(pb.FetchFrame(not_ready=pb.State(working_s=float("-inf"))))


# ----- it lies about others


@behaviour("says that all other nodes are missing")
async def _slander(attack: Attack) -> None:
    names = dict.fromkeys(range(NUM_NODES), FORGED)
    while True:
        await attack.send(pb.FetchFrame(not_ready=WORKING, known_missing=names))
        await asyncio.sleep(0.1)


@behaviour("names missing nodes with a reason of 4 MB each")
async def _long_slander(attack: Attack) -> None:
    while True:
        await attack.send(pb.FetchFrame(not_ready=WORKING, known_missing={0: LONG, 1: LONG}))
        await asyncio.sleep(0.1)


@behaviour("notes false missing models in its model")
async def _false_note(attack: Attack) -> None:
    # Two readers, so that one of them is not the hostile member, which may say so about itself.
    text = '[["r","own model"],[[3,1,1,2,2,"silent",0,1],[3,1,1,4,4,"silent",0,1]]]'
    await attack.send_header(metadata={"missing": text})
    for chunk in attack.model.chunks:
        await attack.send(bytes(chunk.data))


# ----- it sends another model


@behaviour("claims a model of 4 GiB")
async def _claim(attack: Attack) -> None:
    huge = 4 << 30
    tensor = pb.Tensor(name="w", dtype="uint8", shape=[huge])
    await attack.send_header(nbytes=huge, tensors=[tensor], crc32=[0] * (huge >> 18))
    while True:
        await attack.send(bytes(1 << 18))


@behaviour("sends 64 MiB instead of its model")
async def _huge(attack: Attack) -> None:
    await attack.send_model(encode({"w": np.zeros(64 << 20, np.uint8)}))


@behaviour("sends a model with another shape")
async def _shape(attack: Attack) -> None:
    await attack.send_model(attack.changed(lambda a: {n: x.reshape(-1)[:-1] for n, x in a.items()}))


@behaviour("sends a model with other names")
async def _names(attack: Attack) -> None:
    await attack.send_model(attack.changed(lambda a: {f"{n}.old": x for n, x in a.items()}))


@behaviour("sends NaN")
async def _nan(attack: Attack) -> None:
    await attack.send_model(attack.changed(lambda a: {n: x * np.nan for n, x in a.items()}))


@behaviour("sends wrong checksums")
async def _checksums(attack: Attack) -> None:
    await attack.send_header(crc32=[0] * len(attack.model.checksums))
    for chunk in attack.model.chunks:
        await attack.send(bytes(chunk.data))


@behaviour("sends more bytes than it announced")
async def _more(attack: Attack) -> None:
    await attack.send_header()
    while True:
        await attack.send(bytes(1 << 18))


@behaviour("sends half of the model")
async def _less(attack: Attack) -> None:
    await attack.send_header()
    await attack.send(bytes(attack.model.chunks[0].data[:8]))


@behaviour("sends the same tensor 100,000 times")
async def _many(attack: Attack) -> None:
    await attack.send_header(tensors=[pb.Tensor(name="w", dtype="float32", shape=[0])] * 100_000)


@behaviour("says that its model is compressed, and it is not")
async def _compressed(attack: Attack) -> None:
    await attack.send_header(metadata={COMPRESSION: '[["block-int8","<f8",[1]]]'})
    for chunk in attack.model.chunks:
        await attack.send(bytes(chunk.data))
