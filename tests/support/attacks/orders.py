"""A man in the middle who forges, replays and withholds orders and reports.

The peer speaks plain text, so the attacker sees and changes every frame between it and the
ServerApp. That is more than a member, a stranger or a relay can do.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import grpc

from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import peer_pb2_grpc as services
from flwr_gossip.server_free.peers.client.channels import open_channel
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.orders.events import ClientReport, Connected
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
from flwr_gossip.server_free.peers.orders.stream import Content, Stream, StreamMessage
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel.connection import race

NODE = 3
SIZES = (1000, 0, 300_000, 10, 70_000, 1000)
"""Of the orders, and of the reports on them."""
WAIT_S = 120.0


@dataclass(slots=True)
class Tap:
    """One direction: the frames that the attacker has seen, the newest one last."""

    carries_orders: bool
    rng: random.Random
    opposite: list[bytes]
    seen: list[bytes] = field(default_factory=list)


Tamper = Callable[[Tap], Sequence[bytes]]
"""Returns the frames that are passed on in place of the newest one."""


def changes(tap: Tap) -> Sequence[bytes]:
    """Send copies with one changed bit first."""
    frame = tap.seen[-1]
    copies = []
    for place in (*tap.rng.sample(range(len(frame)), 3), 7, 23):  # the last two: its numbers
        copies.append(frame[:place] + bytes([frame[place] ^ 2]) + frame[place + 1 :])
    return [*copies, frame]


def forges(tap: Tap) -> Sequence[bytes]:
    """Send a well-formed message first, with the key of the attacker's own invitation."""
    own = Stream(tap.rng.randbytes(32), 1000, gives_orders=tap.carries_orders)
    for number in range(1, 9):
        own.put(StreamMessage(Content.FINAL, number, b"forged"))
    return [*iter(own.next_frame, None), tap.seen[-1]]


def replays(tap: Tap) -> Sequence[bytes]:
    """Send earlier frames again, and the newest one twice."""
    return [*tap.rng.choices(tap.seen, k=3), tap.seen[-1], tap.seen[-1], tap.seen[0]]


def reflects(tap: Tap) -> Sequence[bytes]:
    """Send small frames of the other direction back."""
    return [*(one for one in tap.opposite[-3:] if len(one) < 2000), tap.seen[-1]]


def withholds(tap: Tap) -> Sequence[bytes]:
    """Drop a frame in four."""
    return [tap.seen[-1]] if len(tap.seen) > 1 and tap.rng.random() > 0.25 else []


def swaps(tap: Tap) -> Sequence[bytes]:
    """Send a frame in five after its successor."""
    return {1: [], 2: tap.seen[:-3:-1]}.get(len(tap.seen) % 5, tap.seen[-1:])


def cuts(tap: Tap) -> Sequence[bytes]:
    """End the call now and then."""
    if len(tap.seen) % 7 == 3:
        raise ConnectionError
    return tap.seen[-1:]


_TAMPERS: dict[str, Tamper] = {
    "changes": changes,
    "forges": forges,
    "replays": replays,
    "reflects": reflects,
    "withholds": withholds,
    "swaps": swaps,
    "cuts off": cuts,
}
MIDDLEMEN: dict[str, tuple[Tamper, bool]] = {
    f"{verb} {what}": (tamper, what == "orders")
    for verb, tamper in _TAMPERS.items()
    for what in ("orders", "reports")
}
"""Name -> the attack, and whether it is on the orders."""


class Middleman(services.OrdersServicer, services.PeerServicer):
    """Passes for the peer at ``address``, and tampers with one direction."""

    def __init__(self, address: str, tamper: Tamper, on_orders: bool, seed: int = 0) -> None:
        self._address = address
        self._tamper = tamper
        self._on_orders = on_orders
        rng = random.Random(seed)
        self.orders = Tap(True, rng, opposite=[])
        self.reports = Tap(False, rng, opposite=self.orders.seen, seen=self.orders.opposite)
        self.calls: list[pb.DeskCall] = []
        self.num_tampered = 0

    @contextmanager
    def listening(self) -> Iterator[PeerAddress]:
        """Serve on loopback, and yield the address."""

        async def start() -> tuple[Any, int]:
            server = grpc.aio.server()
            services.add_OrdersServicer_to_server(self, server)
            services.add_PeerServicer_to_server(self, server)
            port = server.add_insecure_port("127.0.0.1:0")
            await server.start()
            return server, port

        loop = LoopThread.acquire()
        server, port = loop.run(start())
        try:
            yield PeerAddress(f"127.0.0.1:{port}")
        finally:
            loop.run(server.stop(0))
            loop.release()

    async def Probe(self, request: pb.ProbeRequest, context: Any) -> pb.ProbeReply:
        """Answer as any peer does."""
        return pb.ProbeReply()

    async def Call(self, requests: AsyncIterator[pb.Envelope], context: Any) -> None:
        """Pass a call on."""
        with suppress(ConnectionError, grpc.aio.BaseError, grpc.RpcError):
            async with open_channel(self._address) as channel:
                call = services.OrdersStub(channel).Call()
                await race(
                    self._copy(requests, call, self.orders), self._copy(call, context, self.reports)
                )

    async def _copy(self, source: AsyncIterator[pb.Envelope], sink: Any, tap: Tap) -> None:
        async for envelope in source:
            if envelope.HasField("call"):
                self.calls.append(envelope.call)
            if not envelope.sealed:
                await sink.write(envelope)
                continue
            tap.seen.append(envelope.sealed)
            frames: Sequence[bytes] = [envelope.sealed]
            if tap.carries_orders == self._on_orders:
                self.num_tampered += 1
                frames = self._tamper(tap)
            for frame in frames:
                await sink.write(pb.Envelope(sealed=frame))


def problems_with(behaviour: str, seed: int) -> list[str]:
    """Exchange orders and reports under an attack, and return what is wrong with them."""
    rng = random.Random(seed)
    orders = [(number, rng.randbytes(size)) for number, size in enumerate(SIZES, 1)]
    reports = []
    for number, data in orders:
        reports += [
            ClientReport(NODE, number, data[:99], False),
            ClientReport(NODE, number, data[::-1], True),
        ]
    with ExitStack() as stack:
        host = stack.enter_context(PeerHost())
        attacker = Middleman(host.address, *MIDDLEMEN[behaviour], seed)
        address = stack.enter_context(attacker.listening())
        lines = stack.enter_context(OrderConnections(make_key(), silence_s=WAIT_S))
        desk = stack.enter_context(OrderInbox(host.local_address, lines.invite(NODE, address)))
        taken = []
        events = [lines.receive(WAIT_S)]
        for number, data in orders:
            lines.send(NODE, data)
            taken.append(desk.next(WAIT_S))
            desk.report(number, data[:99], is_final=False)
            desk.report(number, data[::-1])
            events += [lines.receive(WAIT_S), lines.receive(WAIT_S)]
        has_more = desk.next(0.0) or lines.receive(0.0)
    heard = b"".join((*attacker.orders.seen, *attacker.reports.seen))
    secrets = [report.data[:32] for report in reports if len(report.data) >= 32]
    checks = {
        "the client got other orders": taken != orders,
        "the ServerApp got other reports": events != [Connected(NODE), *reports],
        "something arrived that nobody had sent": has_more,
        "the attacker could read along": any(secret in heard for secret in secrets),
        "the attack did not take place": attacker.num_tampered < len(orders),
    }
    return [problem for problem, is_true in checks.items() if is_true]
