"""A Flower grid with clients and peers in processes that can be killed, frozen and disconnected.

As in a deployment, each machine has one long-lived peer, and a client process ends with its
message. For a machine that is down, Flower replies with an error, or not at all from Flower 1.43
on. Unlike in a deployment, a message takes only milliseconds, so that hundreds of runs take
minutes.
"""

from __future__ import annotations

import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from copy import copy
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, cast

from flwr.app import Array, ArrayRecord, Context, Error, Message
from flwr.clientapp import ClientApp
from flwr.common.serde import message_from_proto, message_to_proto
from flwr.proto.message_pb2 import Message as ProtoMessage

from flwr_gossip.clients.user.records import records_of
from flwr_gossip.server_free.files import TemporaryFolder
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from harness.local_processes import free_port
from support.bad_lines import Line, Network
from support.workers import rss_bytes

__all__ = ["Machine", "MakeApp", "ProcessGrid", "machines", "usage"]

MakeApp = Callable[..., ClientApp]
START_S = 60.0
POLL_S = 0.005

context = multiprocessing.get_context("forkserver")
# Import what our processes need only once. A process then starts in 30 ms instead of 2 s.
PRELOADED = [
    "flwr.serverapp",
    "flwr_gossip.clients.lease.serving",
    "flwr_gossip.clients.mod",
    "flwr_gossip.clients.segment",
    "flwr_gossip.strategies",
    "flwr_gossip.server_free.peers.client.grpc_client",
    "flwr_gossip.server_free.peers.server.host",
    "flwr_gossip.server_free.simulation.in_process",
    "grpc.aio",
    "rich.progress",
    "rich.table",
]
context.set_forkserver_preload(PRELOADED)


def turn_clock(ahead_s: float) -> None:
    """Set the clock of this process wrong, except for gRPC.

    gRPC's C code always sees the real clock, and its Python code has to agree with it.
    """

    def now() -> float:
        caller = sys._getframe(1).f_globals.get("__name__", "")
        return time.clock_gettime(time.CLOCK_REALTIME) + (0 if "grpc" in caller else ahead_s)

    if ahead_s:
        time.time = now


def serve_peer(
    make: Callable[..., PeerHost], options: Mapping[str, Any], ahead_s: float, ready: Connection
) -> None:
    """Run a peer until this process is killed or the other end of ``ready`` closes."""
    turn_clock(ahead_s)
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    with make(**options):
        ready.send_bytes(b"ready")
        with suppress(EOFError):
            ready.recv_bytes()


def send_message(pipe: Connection, message: Message) -> None:
    """Send a message as Flower's runtime does: its arrays one by one, apart from the rest.

    As a single protobuf message, they would be copied three times.
    """
    bare, data = copy(message), []
    if message.has_content():
        bare.content = message.content.copy()
        for key, record in records_of(message.content, ArrayRecord).items():
            data += [((key, name), one.data) for name, one in record.items()]
            empty = {name: Array(a.dtype, a.shape, a.stype, b"") for name, a in record.items()}
            bare.content[key] = ArrayRecord(empty)
    pipe.send((message_to_proto(bare).SerializeToString(), [place for place, _ in data]))
    for _, content in data:
        pipe.send_bytes(content)


def receive_message(pipe: Connection) -> Message:
    """Return the message of :func:`send_message`."""
    bare, places = pipe.recv()
    message = message_from_proto(ProtoMessage.FromString(bare))
    for key, name in places:
        records_of(message.content, ArrayRecord)[key][name].data = pipe.recv_bytes()
    return message


def answer_message(
    make_app: MakeApp,
    arguments: tuple[Any, ...],
    num_nodes: int,
    local: str,
    ahead_s: float,
    pipe: Connection,
) -> None:
    """Handle one message in this process, as the ClientApp process of a SuperNode does."""
    turn_clock(ahead_s)
    message = receive_message(pipe)
    asked, content = message.metadata.message_id, message.content
    app = make_app(*arguments)

    def call(copied: Message, ctxt: Context) -> Message:
        content.clear()  # the grid keeps the original of a message, which a SuperNode does not
        return app(copied, ctxt)

    wrapped = cast(ClientApp, call)
    with InProcessGrid(wrapped, num_nodes, node_config=lambda _: {"gossip-peer": local}) as grid:
        (reply,) = grid.send_and_receive([message])
    reply.metadata.__dict__["_reply_to_message_id"] = asked
    with suppress(BrokenPipeError):  # the run may have ended without waiting for this reply
        send_message(pipe, reply)


@dataclass
class Machine:
    """A simulated machine: a peer, its network connection, and the client at work, if any.

    Parameters
    ----------
    folder : Path
        The folder for its socket.
    network : Network
        Creates its network connection.
    options : mapping
        Further keyword arguments of :class:`PeerHost`.
    ahead_s : float
        Seconds by which its clock is ahead.
    make_peer : callable
        Creates the peer from keyword arguments; picklable by name.
    """

    folder: Path
    network: Network
    options: Mapping[str, Any] = field(default_factory=dict)
    ahead_s: float = 0.0
    make_peer: Callable[..., PeerHost] = PeerHost
    is_down: bool = False
    times_killed: int = 0

    def __post_init__(self) -> None:
        self.port = free_port()
        self.line: Line = self.network.line(self.port)
        self.local = f"unix:{self.folder}/peer.sock"
        self.clients: list[Any] = []
        self._peer: Any = None
        self._hold: Connection | None = None

    def start_peer(self) -> None:
        """Start the peer, always at the same addresses, and wait until it serves."""
        self._hold, ready = context.Pipe()
        options = {
            "listen": f"127.0.0.1:{self.port}",
            "advertise": self.line.address,
            "local": self.local,
            **self.options,
        }
        arguments = (self.make_peer, options, self.ahead_s, ready)
        self._peer = context.Process(target=serve_peer, args=arguments, daemon=True)
        self._peer.start()
        ready.close()
        if not self._hold.poll(START_S):
            raise RuntimeError(f"the peer on port {self.port} did not start in {START_S:g} s")
        self._hold.recv_bytes()

    def kill_peer(self) -> None:
        """Kill the peer (SIGKILL)."""
        self._peer.kill()
        self._peer.join(START_S)

    def signal_peer(self, number: signal.Signals) -> None:
        """Send a signal to the peer, such as SIGSTOP."""
        os.kill(self._peer.pid, number)

    def kill(self) -> None:
        """Kill everything on this machine; it does not answer until :meth:`start`."""
        self.is_down = True
        self.times_killed += 1
        for client in list(self.clients):
            client.kill()
        self.kill_peer()

    def start(self) -> None:
        """Start it again."""
        self.start_peer()
        self.is_down = False

    def stop(self) -> None:
        """Stop everything that was started here."""
        for client in self.clients:
            client.kill()
            client.join(START_S)
        if self._hold is not None:
            self._hold.close()
        if self._peer is not None:
            self._peer.kill()
            self._peer.join(START_S)

    @property
    def peer_pid(self) -> int:
        """The process id of the peer."""
        return int(self._peer.pid)

    @property
    def usage(self) -> tuple[int, int, int]:
        """The memory of the peer in bytes, its threads and its open files."""
        return usage(self._peer.pid)


def usage(pid: int) -> tuple[int, int, int]:
    """Return the memory in bytes, the threads and the open files of a process; Linux only."""
    threads, files = (len(os.listdir(f"/proc/{pid}/{kind}")) for kind in ("task", "fd"))
    return rss_bytes(pid), threads, files


@contextmanager
def machines(
    number: int,
    skew_s: Sequence[float] = (),
    make_peer: Callable[..., PeerHost] = PeerHost,
    **options: object,
) -> Iterator[tuple[Path, list[Machine]]]:
    """Start the peers of ``number`` machines; machine i's clock is ``skew_s[i]`` s ahead."""
    with ExitStack() as stack:
        folder = stack.enter_context(closing(TemporaryFolder())).path
        network = stack.enter_context(Network())
        started = []
        for node in range(number):
            own = folder / str(node)
            own.mkdir(mode=0o700)
            machine = Machine(own, network, options, skew_s[node] if skew_s else 0.0, make_peer)
            stack.callback(machine.stop)
            machine.start_peer()
            started.append(machine)
        yield folder, started


@dataclass(frozen=True, slots=True)
class _Sent:
    """A message, and the client process that answers it if its machine was up."""

    message: Message
    machine: Machine
    times_killed: int
    client: Any = None
    pipe: Connection | None = None

    @property
    def is_lost(self) -> bool:
        """True if its machine was down when the message was sent, or has been killed since."""
        return self.pipe is None or self.machine.times_killed > self.times_killed


class ProcessGrid(InProcessGrid):
    """Sends messages to client processes of ``machines``, one process for each message.

    Each client process calls ``make_app(*arguments)``; both must be picklable by name. Without
    ``error_replies``, a message to a machine that was killed gets no reply.
    """

    def __init__(
        self,
        machines: list[Machine],
        make_app: MakeApp,
        arguments: tuple[Any, ...],
        error_replies: bool = True,
    ) -> None:
        super().__init__(ClientApp(), len(machines), max_workers=len(machines))
        self.machines = machines
        self.error_replies = error_replies
        self._make = (make_app, arguments, len(machines))
        self._sent: dict[str, _Sent] = {}
        self._count = 0
        self._first_id = min(self.get_node_ids())

    def get_node_ids(self) -> Iterable[int]:
        """Return the ids of all nodes, or only of those whose machine is up."""
        ids = super().get_node_ids()
        if self.error_replies:
            return ids
        return [i for i, machine in zip(ids, self.machines, strict=True) if not machine.is_down]

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Start a client process for each message to a machine that is up."""
        ids = []
        for message in messages:
            self._count += 1
            identifier = message.metadata.__dict__["_message_id"] = f"m{self._count}"
            self._sent[identifier] = self._started(message)
            ids.append(identifier)
        return ids

    def _started(self, message: Message) -> _Sent:
        machine = self.machines[message.metadata.dst_node_id - self._first_id]
        if machine.is_down:
            return _Sent(message, machine, machine.times_killed)
        mine, theirs = context.Pipe()
        arguments = (*self._make, machine.local, machine.ahead_s, theirs)
        client = context.Process(target=answer_message, args=arguments, daemon=True)
        client.start()
        theirs.close()
        with suppress(OSError):
            send_message(mine, message)
        machine.clients = [*(c for c in machine.clients if c.is_alive()), client]
        return _Sent(message, machine, machine.times_killed, client, mine)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return the replies that have arrived, and errors for clients that died without one."""
        replies = []
        for identifier in list(message_ids):
            if identifier in self._sent:
                reply = self._reply(self._sent[identifier])
                if reply is not None:
                    self._count += 1
                    reply.metadata.__dict__["_message_id"] = f"r{self._count}"
                    replies.append(reply)
                    del self._sent[identifier]
        return replies

    def _reply(self, sent: _Sent) -> Message | None:
        if sent.is_lost and not self.error_replies:
            return None
        if sent.pipe is None:
            error = Error(ErrorCode.NODE_UNAVAILABLE, "the machine is down")
            return Message(error, reply_to=sent.message)
        if not sent.pipe.poll():
            return None
        try:
            reply = receive_message(sent.pipe)
        except (EOFError, ConnectionError):
            error = Error(ErrorCode.CLIENT_APP_CRASHED, "the client process was killed")
            reply = Message(error, reply_to=sent.message)
        sent.client.join(START_S)
        sent.pipe.close()
        return reply

    def send_and_receive(
        self, messages: Iterable[Message], *, timeout: float | None = None
    ) -> Iterable[Message]:
        """Push the messages and return the replies that arrive within ``timeout`` seconds."""
        ids, replies = set(self.push_messages(messages)), []
        deadline = time.monotonic() + (START_S if timeout is None else timeout)
        while ids and time.monotonic() < deadline:
            fresh = list(self.pull_messages(ids))
            ids -= {reply.metadata.reply_to_message_id for reply in fresh}
            replies += fresh
            time.sleep(POLL_S)
        return replies
