"""A peer client in a child process, whose transfers go on while this process forks.

gRPC does not survive a fork, so :mod:`.grpc_client` disconnects before each one. That is no option
if models travel during a training, whose data loader may fork in every epoch. Here gRPC runs in a
process that never forks, and this one only reads and writes Unix sockets.

Each call gets a socket of its own, so that calls of several threads do not wait for each other.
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
from dataclasses import replace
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
from flwr_gossip.server_free.connectivity.quorum import PauseState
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
    SegmentEnded,
    Traffic,
)
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.support.child_imports import main_command
from flwr_gossip.server_free.support.platforms import process_bytes

from .grpc_client import GrpcPeerClient
from .interface import NO_DESTINATIONS, Destinations, Pausing, PeerClient
from .resource_cache import ResourceCache

POLL_S = 0.2
_GIVE_UP_S = 5.0

_ARGUMENTS: Mapping[str, Any] = {
    "connect": tuple[str, RunContext, float, float, frozenset[int] | None],
    "publish": tuple[ModelId, list[int], list[ModelId], bool],
    "fetch_each": tuple[list[ModelId], FetchTimeouts, int],
    "begin": tuple[int],
    "report_missing": tuple[dict[int, str]],
    "probe": tuple[list[int]],
    "close": tuple[str | None],
}
_ERRORS = (SegmentEnded, MailboxFull, PeerUnreachable, WireError, ModelError, PeerError)
"""The errors that keep their class; all others become the last one."""


class _Reply(msgspec.Struct):
    """The result of a call, or one answer of a fetch, and the state of the client after it."""

    state: tuple[int, PeerInfo, Traffic, dict[int, str]] | None = None
    peak_bytes: int = 0
    result: Missing | list[Unreachable] | None = None
    error: tuple[int, str] | None = None
    pause: tuple[PauseState | None] | None = None
    """If it is set, this is no result, but a call of ``on_pause`` that the parent answers."""
    asks_news: bool = False
    """The same for a question, which the parent answers with :class:`_News`."""


class _News(msgspec.Struct):
    """The latest values of the functions in :class:`.Pausing`, which only the parent can call."""

    failed: frozenset[int] = frozenset()
    unheard: frozenset[int] = frozenset()
    is_hung_up: bool = False


class _ChildProcess:
    """The child, which serves one client after the other."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self.control, theirs = _socket_pair()
        with theirs:
            self._process = subprocess.Popen(
                main_command(__name__, str(self._pid)),
                stdin=theirs.fileno(),
                start_new_session=True,  # after Ctrl-C it still has to tell the peer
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

    With ``spares``, the child is left to the next client instead. Any thread may call
    :meth:`close`. The calls that are under way then raise ``PeerError``. After that, ``peak_bytes``
    is the most memory that the child has had.
    """

    peak_bytes = 0

    def __init__(
        self,
        local: str,
        context: RunContext,
        *,
        timeout_s: float,
        return_s: float,
        spares: ResourceCache | None = None,
        pausing: Pausing | None = None,
    ) -> None:
        self.context = context
        self._spares = spares
        self._pausing = pausing
        self._lock = threading.Lock()  # guards the next two
        self._num_unanswered = 0  # also calls that were given up, on which the child may still work
        self._is_closed = False
        self._child = _spare_child(spares) or _ChildProcess()
        try:
            voters = pausing.voters if pausing else None
            self._call("connect", local, context, timeout_s, return_s, voters)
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
        """Send ``model`` to the own peer and wait for the acknowledgement."""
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

    def begin(self, round: int) -> None:
        """Announce a round to the own peer."""
        self._call("begin", round)

    def report_missing(self, missing: Mapping[int, str]) -> None:
        """Report missing nodes to the own peer."""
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
        """Detach from the own peer and give up the child; further calls do nothing."""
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
            if self._spares is None or failure is not None or self._num_unanswered:
                self._child.close()
            else:
                self._spares.put(self._child)

    def _call(self, name: str, *arguments: object, model: Model | None = None) -> Any:
        (result,) = self._results(name, arguments, 1, model)
        return result

    def _results(
        self, name: str, arguments: object, count: int, model: Model | None = None
    ) -> Iterator[Any]:
        with self._lock:
            if self._is_closed and name != "close":  # the child may serve another client by now
                raise PeerError("this peer client is closed; open another one with connect()")
            self._num_unanswered += count
        mine, theirs = _socket_pair()
        try:
            with mine:
                with theirs:
                    socket.send_fds(self._child.control, [b"."], [theirs.fileno()])
                _send(mine, (name, arguments), model)
                for left in reversed(range(count)):
                    try:
                        yield self._result(*self._next_reply(mine))
                    except GeneratorExit:
                        self._give_up(mine, left)
                        raise
                    if left:
                        mine.sendall(b".")  # asks for the next one
        except (OSError, EOFError) as error:
            raise PeerError(
                f"the process that exchanges this node's models has ended ({one_line(error)}). If "
                "it was killed, check the machine's memory. Only overlap and training code that "
                "forks need this process."
            ) from None

    def _give_up(self, line: socket.socket, num_left: int) -> None:
        """End a fetch whose further answers are not needed, so that the child can be used again."""
        if num_left and self._child.is_ours:
            with suppress(OSError):
                line.shutdown(socket.SHUT_WR)
                line.settimeout(_GIVE_UP_S)
                line.recv(1)  # the child closes its end when it has cancelled the rest
                with self._lock:
                    self._num_unanswered -= num_left

    def _next_reply(self, line: socket.socket) -> tuple[_Reply, Model | None]:
        reply, model = _receive(line, _Reply)
        while (reply.pause or reply.asks_news) and (pausing := self._pausing):
            if reply.pause:
                _send(line, sorted(pausing.on_pause(*reply.pause)))
            else:
                failed, unheard = frozenset(pausing.failed()), frozenset(pausing.unheard())
                _send(line, _News(failed, unheard, pausing.is_hung_up()))
            reply, model = _receive(line, _Reply)
        return reply, model

    def _result(self, reply: _Reply, model: Model | None) -> Any:
        with self._lock:
            self._num_unanswered -= 1
        if reply.state:
            last, self.info, self._traffic, self._missing = reply.state
            self.context = replace(self.context, last=min(last, self.context.last))
        self.peak_bytes = reply.peak_bytes or self.peak_bytes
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
    for one in pair:
        one.setblocking(True)
    return pair


def _send(line: socket.socket, content: object, model: Model | None = None) -> None:
    about = None if model is None else (signature(model), dict(raw_metadata_of(model)))
    header = msgspec.msgpack.encode((content, about), enc_hook=dict)
    line.sendall(len(header).to_bytes(8) + header)
    for array in (model or {}).values():
        if array.size:  # the reader may have all it needs and be gone; even an empty write fails
            line.sendall(np.ascontiguousarray(array, DTYPES[array.dtype.name]).reshape(-1).data)


def _receive(line: socket.socket, kind: Any) -> tuple[Any, Model | None]:
    size = int.from_bytes(_filled(line, np.empty(8, np.uint8)).tobytes())
    header = _filled(line, np.empty(size, np.uint8)).data
    form: Any = tuple[kind, tuple[Signature, dict[str, str]] | None]
    content, about = msgspec.msgpack.decode(header, type=form)
    if about is None:
        return content, None
    arrays = {one.name: _filled(line, np.empty(one.shape, DTYPES[one.dtype])) for one in about[0]}
    model = ReadOnlyModel(arrays)
    model.metadata = about[1]
    return content, model


def _filled(line: socket.socket, array: np.ndarray) -> np.ndarray:
    """Return the array with the next bytes from the socket, read-only."""
    rest = array.reshape(-1).view(np.uint8).data
    while rest:
        if not (size := line.recv_into(rest, 0, socket.MSG_WAITALL)):
            raise EOFError("its socket was closed")
        rest = rest[size:]
    return read_only(array)


class _Child:
    """Answers the calls, each in a thread."""

    link: GrpcPeerClient
    is_closed = False

    def __init__(self) -> None:
        self._spares = ResourceCache()
        self._news = _News()
        self._may_pause = False
        self._line: ContextVar[socket.socket] = ContextVar("line")  # of each thread's call

    def answer(self, line: socket.socket) -> None:
        self._line.set(line)
        with line, suppress(OSError, EOFError):  # the parent no longer wants the answer
            try:
                for result in self._results(line):
                    link = self.link
                    state = link.context.last, link.info, link.traffic, dict(link.known_missing)
                    if isinstance(result, Mapping):
                        _send(line, _Reply(state), result)
                    else:
                        peak = process_bytes(peak=True) if self.is_closed else 0
                        _send(line, _Reply(state, peak, result))
                    del result  # before the next model is received
            except Exception as error:
                kind = next((i for i, one in enumerate(_ERRORS) if isinstance(error, one)), -1)
                _send(line, _Reply(error=(kind, one_line(error) if kind < 0 else str(error))))

    def _on_pause(self, pause: PauseState | None) -> frozenset[int]:
        return frozenset(self._ask_parent(_Reply(pause=(pause,)), list[int]))

    def _renew_news(self) -> _News:
        """Ask the parent. This happens before each fetch, and once a second while that waits."""
        news: _News = self._ask_parent(_Reply(asks_news=True), _News)
        self._news = news
        return news

    def _ask_parent(self, question: _Reply, kind: Any) -> Any:
        _send(self._line.get(), question)
        return _receive(self._line.get(), kind)[0]

    def _pausing(self, voters: frozenset[int]) -> Pausing:
        return Pausing(
            voters,
            self._on_pause,
            unheard=lambda: self._news.unheard,
            failed=lambda: self._renew_news().failed,
            is_hung_up=lambda: self._news.is_hung_up,
        )

    def _fetch_each(
        self, line: socket.socket, wants: list[ModelId], timeouts: FetchTimeouts, oldest: int
    ) -> Iterator[Model | Missing]:
        """Yield each further answer only if the parent asks for it."""
        if self._may_pause:
            self._renew_news()
        with closing(self.link.fetch_each(wants, timeouts, oldest)) as answers:
            for left in reversed(range(len(wants))):
                answer = next(answers)
                if not left:  # the parent may close the client as soon as it has this one
                    answers.close()
                # Closing breaks the transfers under way, for which their holders are not to blame.
                if self.is_closed:
                    return
                yield answer
                del answer
                if left and not line.recv(1):
                    return

    def _results(self, line: socket.socket) -> Iterator[Any]:
        (name, encoded), model = _receive(line, tuple[str, msgspec.Raw])
        arguments = msgspec.msgpack.decode(encoded, type=_ARGUMENTS[name])
        if name == "close":
            self.is_closed = True
        if name == "fetch_each":
            yield from self._fetch_each(line, *arguments)
        elif name == "connect":
            local, context, timeout_s, return_s, voters = arguments
            self._news, self._may_pause = _News(), voters is not None
            self.link = GrpcPeerClient(
                local,
                context,
                timeout_s=timeout_s,
                return_s=return_s,
                spares=self._spares,
                pausing=None if voters is None else self._pausing(voters),
            )
            self.is_closed = False
            yield None
        elif model is not None:
            id, readers, replaces, keep = arguments
            self.link.publish(id, model, readers, replaces, keep=keep)
            yield None
        else:
            yield getattr(self.link, name)(*arguments)


def main() -> None:
    """Answer the calls whose sockets arrive on stdin, until the parent has ended."""
    control, child = socket.socket(fileno=0), _Child()
    control.settimeout(POLL_S)
    # Workers that a killed parent has forked keep its end of the socket open.
    while os.getppid() == int(sys.argv[1]):
        with suppress(TimeoutError):
            if not (files := socket.recv_fds(control, 1, 1)[1]):
                break
            line = socket.socket(fileno=files[0])
            threading.Thread(target=child.answer, args=[line], daemon=True).start()
    os._exit(1)  # without detaching, so that the peer tells the others that this node is gone
