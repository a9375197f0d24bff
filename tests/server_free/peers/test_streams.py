"""Both ends of a gRPC stream when the other one is silent, gone or wrong; without a network."""

import asyncio
import math
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import grpc
import pytest

from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import persistent_calls as lasting
from flwr_gossip.server_free.peers import wire
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server import limits
from flwr_gossip.server_free.peers.server.local_service import LocalService
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import MAX_NAMED, MAX_REASON, Missing, ModelId, RunContext
from support.scripted_peers import Call
from support.skipped_time import never, now, skipping_time


class Stream:
    """Returns each request after a second."""

    is_cancelled = False

    async def write(self, request):
        self.request = request

    async def read(self):
        return await asyncio.sleep(1, self.request)

    def cancel(self):
        self.is_cancelled = True

    def done(self):
        return self.is_cancelled


def failure(code):
    return grpc.aio.AioRpcError(code, grpc.aio.Metadata(), grpc.aio.Metadata())


@pytest.mark.parametrize(
    "error", [None, asyncio.InvalidStateError, failure(grpc.StatusCode.INTERNAL)]
)
@skipping_time
async def test_a_stream_that_the_peer_has_ended_is_replaced(error):
    old = Stream()
    call = lasting.PersistentCalls(iter([old, Stream()]).__next__)
    assert await call(1) == 1
    old.write, old.read = AsyncMock(side_effect=error), AsyncMock(return_value=grpc.aio.EOF)
    assert await call(2) == 2


@skipping_time
async def test_few_streams_are_kept_and_none_after_a_timeout_or_the_end():
    streams = [Stream() for _ in range(lasting.MAX_KEPT + 3)]
    call = lasting.PersistentCalls(iter(streams).__next__)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(call(0), 0.5)
    await asyncio.gather(*map(call, range(lasting.MAX_KEPT + 1)))
    assert sum(stream.done() for stream in streams) == 2
    call.close()
    await call(0)
    assert all(stream.done() for stream in streams)


@pytest.mark.parametrize("reads", [True, False])
@skipping_time
async def test_a_peer_ends_a_stream_whose_caller_stops_asking_or_reading(reads):
    async def requests():
        yield 1
        await never()

    context = Stream() if reads else SimpleNamespace(write=never)
    await lasting.answering_each(AsyncMock())(requests(), context)
    assert now() == (lasting.IDLE_S if reads else lasting.WRITE_TIMEOUT_S)


@pytest.mark.parametrize("kind", ["unary", "stream"])
@skipping_time
async def test_a_bad_request_gets_a_status_and_never_the_text_of_a_bug(kind):
    async def method(request, context):
        if kind == "stream":
            await anext(request)
        raise KeyError("private")

    handler = getattr(grpc, f"{kind}_unary_rpc_method_handler")(method, pb.FetchRequest.FromString)
    interceptor = limits.ErrorInterceptor(limits.ERRORS, 10.0)
    guarded = await interceptor.intercept_service(AsyncMock(return_value=handler), Mock())
    for read, status in [
        (lambda: asyncio.sleep(0, b"\xff"), "INVALID_ARGUMENT"),
        (lambda: asyncio.sleep(0, grpc.aio.EOF), "INVALID_ARGUMENT"),
        (lambda: asyncio.sleep(9, b""), "INTERNAL"),
        (lambda: asyncio.sleep(11, b""), "RESOURCE_EXHAUSTED"),
    ]:
        abort = Mock(side_effect=grpc.aio.AbortError)
        with pytest.raises(grpc.aio.AbortError):
            await guarded.stream_unary(None, SimpleNamespace(read=read, abort=abort))
        code, text = abort.call_args.args
        assert code.name == status and "private" not in text


@skipping_time
async def test_one_wait_too_many_ends_the_oldest():
    async def wait():
        with pytest.raises(TimeoutError):
            async with waits.at_most(9):
                await never()
        return now()

    waits = lasting.BoundedWaits(2)
    assert await asyncio.gather(wait(), wait(), wait()) == [0, 9, 9]


def test_frames_that_no_honest_peer_sends_are_refused():
    states = [{"round": -1}, *({"working_s": s} for s in (-1, math.inf, math.nan))]
    tensor = {"name": "w", "dtype": "float32", "shape": [1]}
    header = {"nbytes": 4, "tensors": [tensor], "crc32": [0]}
    assert wire.from_frame(pb.FetchFrame(header=header), 4).chunk_bytes == wire.MIN_CHUNK_BYTES
    for fields in [
        {},
        {"challenge": b"short"},
        {"header": header | {"crc32": []}},
        {"header": header | {"nbytes": 3}},
        *({"not_ready": state} for state in states),
        *({"header": header, "state": state} for state in states),
    ]:
        with pytest.raises(WireError):
            wire.from_frame(pb.FetchFrame(**fields), 4)
    for message in (b"", b"12345"):
        with pytest.raises(WireError):
            list(wire.chunks_of(message, 4, iter([0])))
    for packed in (b"", b"\1\0\0\0", b"\1\0\0\0\xff"):
        with pytest.raises(WireError):
            wire.unpack(pb.FetchFrame, packed)


def test_the_texts_and_lists_of_another_peer_are_cut():
    text = "\n" + "x" * 2 * MAX_REASON
    frame = pb.FetchFrame(not_ready={}, known_missing=dict.fromkeys(range(MAX_NAMED + 1), text))
    named = wire.from_frame(frame, 0).known_missing
    absent = wire.from_frame(pb.FetchFrame(absent={"kind": "new", "reason": text}), 0)
    assert (len(named), absent.kind) == (MAX_NAMED, "refused")
    for reason in {absent.reason, *named.values()}:
        assert reason.isprintable() and len(reason) < MAX_REASON + 50


@skipping_time
async def test_an_incomplete_publication_is_not_stored():
    async def stream(*messages):
        for message in messages:
            yield message

    box, run = Mailbox(), RunContext("t", b"k" * 32, 0, "s", ("a.invalid:1",))
    box.open("t", run.key)
    files = MagicMock(held_bytes=lambda: 0)
    files.create().__enter__().offset = 0
    service = LocalService(box, *[None] * 3, files)
    header = wire.publish_header(
        run, ModelId(1, 0, 0), (TensorSpec("w", (1,), "float32"),), 4, {}, ()
    )
    first = pb.PublishFrame(header=header).SerializeToString()
    last = wire.publish_checksums([0]).SerializeToString()
    for rest in ([], [b"123", last], [b"1234"], [b"1234", b""]):
        with pytest.raises(WireError):
            await service.Publish(stream(first, *rest), None)
    for checksums, data in (([], b"1234"), ([{"crc32": [0]}], b"123")):
        about = pb.Publications(headers=[header], checksums=checksums)
        with pytest.raises(WireError):
            await service.PublishWhole(wire.pack(about, data), None)
    with pytest.raises(WireError):
        await service.HandOver(stream(pb.Publications(headers=[header])), Stream())
    assert box.stored_ids("t") == ()


def test_a_call_that_takes_too_long_does_not_go_on_in_the_background():
    async def wait():
        tasks.append(asyncio.current_task())
        await never()

    tasks, loop = [], LoopThread.acquire()
    try:
        with pytest.raises(TimeoutError):
            loop.run(wait(), 0)
        loop.run(asyncio.sleep(0))
        assert all(task.cancelling() for task in tasks)
    finally:
        loop.release()


@skipping_time
async def test_a_peer_without_shared_files_offers_none():
    service = LocalService(Mailbox(), *[None] * 4)
    await service.HandOver(call := Call([pb.Publications()]), call)
    assert not call.written


@skipping_time
async def test_a_call_that_was_aborted_keeps_its_status():
    handler = grpc.unary_unary_rpc_method_handler(AsyncMock(side_effect=grpc.aio.AbortError))
    interceptor = limits.ErrorInterceptor(limits.ERRORS, 10.0)
    guarded = await interceptor.intercept_service(AsyncMock(return_value=handler), Mock())
    context = AsyncMock(read=AsyncMock(return_value=b""))
    with pytest.raises(grpc.aio.AbortError):
        await guarded.stream_unary(None, context)
    assert not context.abort.called


def test_a_model_is_missing_only_for_a_known_kind_of_reason():
    with pytest.raises(ValueError, match=r"must be one of .*'invented'"):
        Missing(ModelId(1, 0, 0), "invented", "")
