"""An in-memory replacement for the peers and gRPC transfers, for simulations and tests.

One *host* acts as the peer of all nodes. Clients read and write its *mailbox*, the container of
published models, directly. There is no network that could fail, so only the mailbox tracks missing
nodes; the clients keep no record of their own.
"""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import lru_cache, partial
from queue import Empty, SimpleQueue
from typing import Self

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.serialization import SharedModel
from flwr_gossip.server_free.errors import PeerError, PeerUnreachable
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.support.versions import plugin_version

from .auth import fingerprint
from .client.deadlines import FetchDeadline
from .client.interface import NO_DESTINATIONS, Destinations, PeerClient
from .server.mailbox import DEFAULT_MAX_BYTES, Attachment, Mailbox
from .server.store import Store
from .types import (
    INITIAL,
    WIRE_VERSION,
    Answer,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    NotComing,
    PeerInfo,
    Ready,
    RunContext,
    Traffic,
)

LIMIT_HINT = (
    "This host holds the models of all its nodes: fewer or smaller ones need less, or raise the "
    "limit with InProcessPeer(max_bytes=...)"
)

_traffic = lru_cache(maxsize=64)(Traffic)
"""Caches ``Traffic`` objects: a round reads its counters repeatedly, and most nodes' are equal."""

_hosts: dict[str, InProcessPeer] = {}
_hosts_lock = threading.Lock()


def new_address() -> str:
    """Return a unique address for an :class:`InProcessPeer`."""
    return f"memory:{uuid.uuid4().hex}"


class InProcessPeer:
    """A peer host that only this process can reach.

    Parameters
    ----------
    max_bytes : int (default: 4 GiB)
        The memory limit for all its models together.
    store : Store, optional
        Keeps the models on disk as well.
    mailbox : Mailbox, optional
        An existing mailbox to serve, instead of a new one with ``max_bytes`` and ``store``.
    address : str, optional
        The result of :func:`new_address`, for hosts in several processes that act as one.
    """

    def __init__(
        self,
        max_bytes: int = DEFAULT_MAX_BYTES,
        store: Store | None = None,
        *,
        mailbox: Mailbox | None = None,
        address: str | None = None,
    ) -> None:
        self.mailbox = mailbox or Mailbox(max_bytes, LIMIT_HINT, store)
        self.address = self.local_address = address or new_address()

    @property
    def info(self) -> PeerInfo:
        """The description of this host."""
        return PeerInfo(
            self.address,
            plugin_version(),
            WIRE_VERSION,
            tls=False,
            failed_writes=self.mailbox.trainings.disk.failed_writes,
        )

    @property
    def is_running(self) -> bool:
        """True between :meth:`start` and :meth:`stop`."""
        return self.address in _hosts

    def start(self) -> Self:
        """Load the models of the store, then make the host available in this process."""
        self.mailbox.memory.restore()
        with _hosts_lock:
            _hosts[self.address] = self
        return self

    def stop(self) -> None:
        """Make the host unavailable and wake the clients that wait for its models."""
        with _hosts_lock:
            _hosts.pop(self.address, None)
        self.mailbox.wake_all()
        self.mailbox.trainings.disk.close()

    def open(self, training: str, key: bytes, resumed: int = 0, run_no: int = 0) -> None:
        """Register ``training`` with the key of its run; see :meth:`.Mailbox.open`."""
        self.mailbox.open(training, key, resumed=resumed, run_no=run_no)

    def put_initial(self, training: str, model: Model) -> None:
        """Store ``model`` as the initial arrays of a registered training."""
        self.mailbox.put(training, INITIAL, SharedModel.of(model))

    def pin(self, training: str, ids: Collection[ModelId]) -> None:
        """Retain these models until the next call, as a simulated network delivers old ones too."""
        with self.mailbox.trainings.lock:
            self.mailbox.trainings.state(training).pin(ids)

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()


def find_host(address: str) -> InProcessPeer:
    """Return the running host at ``address``; raises ``PeerUnreachable`` if there is none."""
    with _hosts_lock:
        host = _hosts.get(address)
    if host is None:
        raise PeerUnreachable(
            f"no peer at {address} in this process. An address memory:<id> belongs to a "
            "running InProcessPeer; for another process set the node-config field gossip-peer to "
            "the address of a peer started with: flwr-gossip peer --listen HOST:PORT"
        )
    return host


class InProcessPeerClient(PeerClient):
    """A :class:`.PeerClient` that reads and writes the mailbox of the host at ``local``.

    If clients run sequentially, a requested model is either there already or will never come. Only
    clients that run concurrently, in threads, wait for each other.
    """

    def __init__(self, local: str, context: RunContext) -> None:
        self.context = context
        self._host = find_host(local)
        self.info, self._mailbox = self._host.info, self._host.mailbox
        self._run = fingerprint(context.key)
        self._skipped_nodes = {**context.known, **context.cut}
        self._bytes_fetched = self._bytes_published = self._num_fetches = 0
        self._closed = False
        self._mailbox.open(
            context.training,
            context.key,
            context.addresses,
            context.final,
            context.resumed,
            context.run_no,
            context.checkpoint,
            context.num_slots,
            kept_round=context.kept_round,
        )
        self._attachment: Attachment | None = None
        if context.segment:
            self._attachment = self._mailbox.attach(
                context.training,
                context.node,
                context.segment,
                context.first,
                context.last,
                run=self._run,
            )

    def publish(
        self,
        id: ModelId,
        model: Model,
        readers: Collection[int],
        replaces: Collection[ModelId] = (),
        *,
        keep: bool = False,
    ) -> None:
        """Store a copy of ``model`` in the mailbox, so the caller may change its arrays later."""
        self._check_open()
        find_host(self._host.address)  # raises PeerUnreachable if the host was stopped
        shared = SharedModel.of(model)
        self._mailbox.free(self.context.training, replaces, id, run=self._run)
        self._mailbox.put(self.context.training, id, shared, readers, keep=keep, run=self._run)
        if id.kind != Kind.STATE:
            self._bytes_published += shared.nbytes

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Read the models ``wants`` from the mailbox, and wait for any that may still come.

        The models are shared, so they need no extra memory. ``oldest``, the oldest acceptable
        round, is ignored, since in-process runs never set it.
        """
        self._check_open()
        answers: dict[int, Model | Missing] = {}
        for index, id in enumerate(wants):
            if isinstance(answer := self._read(id), Ready):
                answers[index] = self._received(id, answer)
        if len(answers) < len(wants):
            address, started_at = self._host.address, time.monotonic()
            answers |= self._wait(
                {
                    index: FetchDeadline(id, address, timeouts, started_at)
                    for index, id in enumerate(wants)
                    if index not in answers
                }
            )
        return (answers[index] for index in range(len(wants)))

    def _read(self, id: ModelId) -> Answer:
        ctx = self.context
        return self._mailbox.get(ctx.training, ctx.key, id, ctx.node, ctx.segment)

    def _received(self, id: ModelId, answer: Ready) -> Model:
        """Return the decoded model, and count it as traffic if it comes from another node."""
        if not self.context.is_own(id):
            self._bytes_fetched += answer.model.nbytes
            self._num_fetches += 1
        return answer.model.decoded()

    def _wait(self, pending: dict[int, FetchDeadline]) -> dict[int, Model | Missing]:
        """Block until each model has arrived, will not come, or has timed out; keys are indices.

        All holders are watched at once. Waiting for them in turn would miss that a later holder is
        itself blocked on other nodes, and would count that time toward its timeout.
        """
        answers: dict[int, Model | Missing] = {}
        give_up_at: dict[int, float] = {}
        changed: SimpleQueue[int] = SimpleQueue()  # nodes whose models to poll
        self._set_waiting(True)
        try:
            with ExitStack() as stack:
                for node in {deadline.id.node for deadline in pending.values()}:
                    wake = partial(changed.put, node)
                    stack.enter_context(self._mailbox.watch(self.context.training, node, wake))
                    wake()  # poll after subscribing, so that no change is missed
                while pending:
                    soonest = min(give_up_at.values(), default=0.0)
                    try:
                        nodes = {changed.get(timeout=max(0.0, soonest - time.monotonic()))}
                    except Empty:
                        nodes = {deadline.id.node for deadline in pending.values()}
                    for index, deadline in list(pending.items()):
                        if deadline.id.node not in nodes:
                            continue
                        answer = self._poll(deadline)
                        if isinstance(answer, float):
                            give_up_at[index] = answer
                        else:
                            answers[index] = answer
                            del pending[index]
                            give_up_at.pop(index, None)
            return answers
        finally:
            self._set_waiting(False)

    def _poll(self, deadline: FetchDeadline) -> Model | Missing | float:
        """Return the model, why it is missing, or the monotonic time until which to wait."""
        id, answer = deadline.id, self._read(deadline.id)
        if isinstance(answer, Ready):
            return self._received(id, answer)
        reason = self.known_missing.get(id.node)
        if reason is not None and not self.context.is_own(id):
            return deadline.already_missing(reason)
        if isinstance(answer, NotComing):
            return deadline.not_coming(answer)
        if not self._host.is_running:
            return deadline.missing("unreachable", "was stopped")
        now = time.monotonic()
        deadline.update(answer, now)
        return deadline.overdue(answer, now) or deadline.give_up_at(answer)

    def _set_waiting(self, waiting: bool) -> None:
        """Report whether this node is blocked on others, so that its readers allow it more time."""
        if self._attachment is not None:
            self._mailbox.wait(self._attachment, waiting)

    def report_missing(self, missing: Mapping[int, str]) -> None:
        """Record missing nodes in the mailbox, where all clients see them."""
        self._check_open()
        ctx = self.context
        self._mailbox.report_missing(ctx.training, ctx.segment, missing, run=self._run)

    def probe(self, nodes: Collection[int]) -> list[Unreachable]:
        """Return an empty list: there is no connection that could fail."""
        return []

    @property
    def known_missing(self) -> Mapping[int, str]:
        """Node -> reason: the nodes that the mailbox or the ServerApp considers missing."""
        reported = self._mailbox.known_missing(self.context.training, self.context.segment)
        return {**self._skipped_nodes, **reported}

    @property
    def traffic(self) -> Traffic:
        """Transfer counters up to now."""
        return _traffic(self._bytes_fetched, self._bytes_published, self._num_fetches)

    def close(self, failure: str | None = None) -> None:
        """Detach from the mailbox; further calls do nothing."""
        if not self._closed and self._attachment is not None:
            self._mailbox.detach(self._attachment, failure)
        self._closed = True

    def _check_open(self) -> None:
        if self._closed:
            raise PeerError("this peer client is closed; open another one with connect()")
