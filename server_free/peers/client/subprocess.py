"""An RPC proxy that runs the gRPC peer client in a child process, so that transfers survive forks.

gRPC does not survive a fork, so :mod:`.grpc_client` disconnects before each one. That is not an
option if transfers overlap with training, whose data loader may fork in every epoch. Here gRPC runs
in a child that never forks, and the ClientApp's process only reads and writes Unix sockets.
:class:`PeerClientProcess` is the parent's side, and :func:`main` the child's.

Each call gets a socket of its own, so that calls of several threads do not block each other.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from typing import Any

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.models import (
    Model,
    ReadOnlyModel,
    Signature,
    raw_metadata_of,
    read_only,
    signature,
)
from flwr_gossip.server_free.arrays.serialization import DTYPES
from flwr_gossip.server_free.errors import (
    MailboxFull,
    ModelError,
    PeerError,
    PeerUnreachable,
    WireError,
    one_line,
)
from flwr_gossip.server_free.peers.types import (
    FetchTimeouts,
    Missing,
    ModelId,
    PeerInfo,
    RunContext,
    Traffic,
)
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.support.child_imports import main_command

from .grpc_client import GrpcPeerClient
from .interface import NO_DESTINATIONS, Destinations, Notices, PeerClient
from .resource_cache import ResourceCache

POLL_S = 0.2
_GIVE_UP_S = 5.0

_ARGUMENTS: Mapping[str, Any] = {
    "connect": tuple[str, RunContext, float, float, bool],
    "publish": tuple[ModelId, list[int], list[ModelId], bool],
    "fetch_each": tuple[list[ModelId], FetchTimeouts, int],
    "begin_training": tuple[()],
    "report_missing": tuple[dict[int, str]],
    "probe": tuple[list[int]],
    "close": tuple[str | None],
}
_ERRORS = (MailboxFull, PeerUnreachable, WireError, ModelError, PeerError)
"""The errors that are re-raised with their class in the parent; others become ``PeerError``."""


class _Reply(msgspec.Struct):
    """The result of a call, or one answer of a fetch, and the state of the client after it."""

    state: tuple[PeerInfo, Traffic, dict[int, str]] | None = None
    result: Missing | list[Unreachable] | None = None
    error: tuple[int, str] | None = None
    asks_news: bool = False
    """If set, this is not a result, but a request that the parent answers with :class:`_News`."""


class _News(msgspec.Struct):
    """The latest results of the callbacks in :class:`.Notices`, which only the parent can call."""

    failed: frozenset[int] = frozenset()
    unheard: frozenset[int] = frozenset()


class _ChildProcess:
    """The parent's handle on the child process, which serves one client after another."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.control, child_end = _socket_pair()
        with child_end:
            self._process = subprocess.Popen(
                main_command(__name__, str(self._pid)),
                stdin=child_end.fileno(),
                start_new_session=True,  # after Ctrl-C, the child must still notify the peer
            )

    @property
    def is_ours(self) -> bool:
        """False in a forked worker, which must leave the child alone."""
        return os.getpid() == self._pid

    @property
    def is_alive(self) -> bool:
        """True until the child has ended."""
        return self._process.poll() is None

    def close(self) -> None:
        """End the child."""
        if self.is_ours:
            self._process.kill()
            self._process.wait()
            self.control.close()


class PeerClientProcess(PeerClient):
    """A :class:`.GrpcPeerClient` in a child process, which ends with this client or process.

    With the cache ``spares``, the child is kept for the next client instead. Any thread may call
    :meth:`close`; calls in flight then raise ``PeerError``.
    """

    def __init__(
        self,
        local: str,
        context: RunContext,
        *,
        timeout_s: float,
        return_s: float,
        spares: ResourceCache | None = None,
        notices: Notices | None = None,
    ) -> None:
        self.context = context
        self._cache = spares
        self._notices = notices
        self._lock = threading.Lock()  # guards the next two
        self._num_unanswered = 0  # includes abandoned calls, on which the child may still work
        self._is_closed = False
        self._child = _spare_child(spares) or _ChildProcess()
        try:
            self._call("connect", local, context, timeout_s, return_s, notices is not None)
        except BaseException:
            self._child.close()
            raise

    def publish(
        self,
        id: ModelId,
        model: Model,
        readers: Collection[int],
        replaces: Collection[ModelId] = (),
        *,
        keep: bool = False,
    ) -> None:
        """Send ``model`` to the local peer and wait for the acknowledgement."""
        self._call("publish", id, list(readers), list(replaces), keep, model=model)

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Fetch all ``wants`` concurrently and yield the answers in their order."""
        return self._results("fetch_each", (wants, timeouts, oldest), len(wants))

    def begin_training(self) -> None:
        """Empty the cache of published messages."""
        self._call("begin_training")

    def report_missing(self, missing: Mapping[int, str]) -> None:
        """Report missing nodes to the local peer."""
        self._call("report_missing", missing)

    def probe(self, nodes: Collection[int]) -> list[Unreachable]:
        """Probe all ``nodes`` concurrently."""
        return list(self._call("probe", list(nodes)))

    @property
    def known_missing(self) -> Mapping[int, str]:
        """Node -> reason: the nodes that were missing at the latest reply."""
        return self._missing

    @property
    def traffic(self) -> Traffic:
        """Transfer counters up to the latest reply."""
        return self._traffic

    def close(self, failure: str | None = None) -> None:
        """Detach from the local peer, and end or cache the child; further calls do nothing."""
        if not self._child.is_ours:
            return
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        if was_closed:
            return
        try:
            with suppress(PeerError):
                self._call("close", failure)
        finally:
            # Ending the child is what ends the calls of other threads.
            if self._cache is None or failure is not None or self._num_unanswered:
                self._child.close()
            else:
                self._cache.put(self._child)

    def _call(self, name: str, *arguments: object, model: Model | None = None) -> Any:
        (result,) = self._results(name, arguments, 1, model)
        return result

    def _results(
        self, name: str, arguments: object, count: int, model: Model | None = None
    ) -> Iterator[Any]:
        """Call the child's method ``name`` on a new socket, and yield its ``count`` results."""
        with self._lock:
            if self._is_closed and name != "close":  # the child may serve another client by now
                raise PeerError("this peer client is closed; open another one with connect()")
            self._num_unanswered += count
        parent_end, child_end = _socket_pair()
        try:
            with parent_end:
                with child_end:
                    socket.send_fds(self._child.control, [b"."], [child_end.fileno()])
                _send(parent_end, (name, arguments), model)
                for remaining in reversed(range(count)):
                    try:
                        yield self._unwrap_reply(*self._next_reply(parent_end))
                    except GeneratorExit:
                        self._cancel_fetch(parent_end, remaining)
                        raise
                    if remaining:
                        parent_end.sendall(b".")  # asks for the next one
        except (OSError, EOFError) as error:
            raise PeerError(
                f"the process that exchanges this node's models has ended ({one_line(error)}). If "
                "it was killed, check the machine's memory. Only overlap and training code that "
                "forks need this process."
            ) from None

    def _cancel_fetch(self, sock: socket.socket, remaining: int) -> None:
        """End a fetch whose further answers are not needed, so that the child can be used again."""
        if remaining and self._child.is_ours:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_WR)
                sock.settimeout(_GIVE_UP_S)
                sock.recv(1)  # the child closes its end when it has cancelled the rest
                with self._lock:
                    self._num_unanswered -= remaining

    def _next_reply(self, sock: socket.socket) -> tuple[_Reply, Model | None]:
        reply, model = _receive(sock, _Reply)
        while reply.asks_news and (notices := self._notices):
            _send(sock, _News(frozenset(notices.failed()), frozenset(notices.unheard())))
            reply, model = _receive(sock, _Reply)
        return reply, model

    def _unwrap_reply(self, reply: _Reply, model: Model | None) -> Any:
        with self._lock:
            self._num_unanswered -= 1
        if reply.state:
            self.info, self._traffic, self._missing = reply.state
        if reply.error:
            raise _ERRORS[reply.error[0]](reply.error[1])
        return reply.result if model is None else model


def _spare_child(spares: ResourceCache | None) -> _ChildProcess | None:
    child = spares.take(_ChildProcess) if spares else None
    if child is not None and not child.is_alive:
        child.close()
        return None
    return child


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets that block, also after ``socket.setdefaulttimeout``."""
    pair = socket.socketpair()
    for sock in pair:
        sock.setblocking(True)
    return pair


def _send(sock: socket.socket, content: object, model: Model | None = None) -> None:
    """Send a length-prefixed msgpack header, followed by the raw arrays of ``model``."""
    model_info = None if model is None else (signature(model), dict(raw_metadata_of(model)))
    header = msgspec.msgpack.encode((content, model_info), enc_hook=dict)
    sock.sendall(len(header).to_bytes(8) + header)
    for array in (model or {}).values():
        if array.size:  # the reader may have all it needs and be gone; even an empty write fails
            sock.sendall(np.ascontiguousarray(array, DTYPES[array.dtype.name]).reshape(-1).data)


def _receive(sock: socket.socket, content_type: Any) -> tuple[Any, Model | None]:
    size = int.from_bytes(_read_into(sock, np.empty(8, np.uint8)).tobytes())
    header = _read_into(sock, np.empty(size, np.uint8)).data
    header_type: Any = tuple[content_type, tuple[Signature, dict[str, str]] | None]
    content, model_info = msgspec.msgpack.decode(header, type=header_type)
    if model_info is None:
        return content, None
    arrays = {t.name: _read_into(sock, np.empty(t.shape, DTYPES[t.dtype])) for t in model_info[0]}
    model = ReadOnlyModel(arrays)
    model.metadata = model_info[1]
    return content, model


def _read_into(sock: socket.socket, array: np.ndarray) -> np.ndarray:
    """Fill ``array`` with the next bytes from the socket, and return it read-only."""
    unfilled = array.reshape(-1).view(np.uint8).data
    while unfilled:
        if not (size := sock.recv_into(unfilled, 0, socket.MSG_WAITALL)):
            raise EOFError("its socket was closed")
        unfilled = unfilled[size:]
    return read_only(array)


class _Child:
    """The server in the child process, which answers each call in a thread of its own."""

    client: GrpcPeerClient
    is_closed = False

    def __init__(self) -> None:
        self._cache = ResourceCache()
        self._news = _News()
        self._has_news = False
        self._socket: ContextVar[socket.socket] = ContextVar("line")  # of each thread's call

    def answer(self, sock: socket.socket) -> None:
        self._socket.set(sock)
        with sock, suppress(OSError, EOFError):  # the parent no longer wants the answer
            try:
                for result in self._results(sock):
                    client = self.client
                    state = client.info, client.traffic, dict(client.known_missing)
                    if isinstance(result, Mapping):
                        _send(sock, _Reply(state), result)
                    else:
                        _send(sock, _Reply(state, result))
                    del result  # before the next model is received
            except Exception as error:
                kind = next((i for i, cls in enumerate(_ERRORS) if isinstance(error, cls)), -1)
                _send(sock, _Reply(error=(kind, one_line(error) if kind < 0 else str(error))))

    def _renew_news(self) -> _News:
        """Query the parent, before each fetch and once a second while a fetch waits."""
        _send(self._socket.get(), _Reply(asks_news=True))
        self._news = _receive(self._socket.get(), _News)[0]
        return self._news

    def _fetch_each(
        self, sock: socket.socket, wants: list[ModelId], timeouts: FetchTimeouts, oldest: int
    ) -> Iterator[Model | Missing]:
        """Yield each further answer only if the parent asks for it."""
        if self._has_news:
            self._renew_news()
        with closing(self.client.fetch_each(wants, timeouts, oldest)) as answers:
            for remaining in reversed(range(len(wants))):
                answer = next(answers)
                if not remaining:  # the parent may close the client as soon as it has this answer
                    answers.close()
                # Closing breaks the transfers in flight, which must not be blamed on their holders.
                if self.is_closed:
                    return
                yield answer
                del answer
                if remaining and not sock.recv(1):
                    return

    def _results(self, sock: socket.socket) -> Iterator[Any]:
        (name, encoded), model = _receive(sock, tuple[str, msgspec.Raw])
        arguments = msgspec.msgpack.decode(encoded, type=_ARGUMENTS[name])
        if name == "close":
            self.is_closed = True
        if name == "fetch_each":
            yield from self._fetch_each(sock, *arguments)
        elif name == "connect":
            local, context, timeout_s, return_s, self._has_news = arguments
            self._news = _News()
            notices = Notices(lambda: self._news.unheard, lambda: self._renew_news().failed)
            self.client = GrpcPeerClient(
                local,
                context,
                timeout_s=timeout_s,
                return_s=return_s,
                spares=self._cache,
                notices=notices if self._has_news else None,
            )
            self.is_closed = False
            yield None
        elif model is not None:
            id, readers, replaces, keep = arguments
            self.client.publish(id, model, readers, replaces, keep=keep)
            yield None
        else:
            yield getattr(self.client, name)(*arguments)


def main() -> None:
    """Answer the calls whose sockets arrive on stdin, until the parent has ended."""
    control, child = socket.socket(fileno=0), _Child()
    control.settimeout(POLL_S)
    # Poll the parent's pid: workers that a killed parent has forked keep its socket open.
    while os.getppid() == int(sys.argv[1]):
        with suppress(TimeoutError):
            if not (files := socket.recv_fds(control, 1, 1)[1]):
                break
            sock = socket.socket(fileno=files[0])
            threading.Thread(target=child.answer, args=[sock], daemon=True).start()
    os._exit(1)  # without detaching, so that the peer reports this node as gone
