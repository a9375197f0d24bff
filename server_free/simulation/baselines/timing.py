"""Times server-based strategies, such as Flower's FedAvg, on a simulated network.

A grid with such a network delegates its calls to a :class:`ServerTiming`. The clients run
immediately, and their replies are held back until they arrive on the simulated clock.

These rules hold in both APIs, and the old API's ``History`` has ``simulated_seconds`` too:

- A train message is downloaded, trained on, and answered by an upload, each with its real size.
  Transfers share the server's link and the node's. The server adds no latency and aggregates in no
  time.
- ``message_s`` counts once for each message. Nodes poll out of step, so each spends up to 3 s of it
  before its download, and the rest after its upload.
- Evaluations cost no time and no traffic, and ``configure_evaluate`` may sample offline nodes too.
  The old API's requests for parameters and properties are free as well. A query costs its
  transfers.
- Offline nodes are not offered for training. A node that goes offline pauses its work. After 10 s
  it is given up, like a lost transfer, and the strategy gets an error reply. Its ClientApp has run
  all the same, unless the download was lost, so what it keeps in its context has changed.
- ``timeout`` and ``round_timeout`` count simulated seconds. Late replies are dropped, and the run
  folder names their nodes.
- A late node stays busy. Like a SuperNode, it fetches its next train message only after its reply,
  and skips those that have expired: after ``round_timeout``, or after 12 hours with ``timeout``. So
  with ``timeout`` it works through rounds that have long ended. Unlike a SuperNode, it evaluates
  meanwhile, and its ClientApp runs for skipped messages too.
- Waiting for a minimum of nodes takes simulated time only. A warning says how much, since Gossip
  does not wait for offline nodes. If they do not come, the run ends with ``NoNodesLeft``. An app
  that waits for them before its ``start`` is shown all nodes instead, with a warning.
- A loop of your own reads the time from ``grid.simulated_seconds``. ``pull_messages`` advances to
  the next reply, and a ``sleep`` between two polls passes on the clock. At ``max_seconds``,
  ``OutOfTime`` unwinds the loop, up to the grid's ``with`` block or out of the ServerApp. A
  ``start`` of your own returns its ``Result`` as it is then. A deadline on the real clock never
  comes, so the run warns if such a loop outlasts the ``timeout`` of its ``start``, or at once if
  that is missing or Flower's default.

A ``Server`` of the old API that calls its clients in its own threads, without Flower's
``fit_clients``, also gets replies that come too late; a warning says so. The times do not depend on
the order of threads or messages. Flower samples nodes with Python's ``random``, so call
``random.seed`` to repeat a run in which only some of them train. If no node goes offline or is
late, the same seed gives ``serverless`` the same nodes, failures and models.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from logging import WARNING
from math import inf
from threading import RLock, get_ident
from typing import Any

import numpy as np
from flwr.app import Message, MessageType

from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.flower_internals import content_bytes, unavailable
from flwr_gossip.server_free.flower_internals.polling import OWN_POLLING
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.simulation.network.description import add_work
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.server_clock import OutOfTime, RoundTrip
from flwr_gossip.server_free.support.logs import log, warn_once

from .call_stack import close_callers, is_configuring_evaluation
from .patches import replaced_sleep
from .round_trips import RoundTrips, kind_of

EXAMPLES_KEY = "num-examples"

_TIMED = (MessageType.TRAIN, MessageType.QUERY)


class ThreadBatch:
    """Times the messages of Flower's old server, which calls each client in a separate thread.

    The threads send in any order, and each needs its reply before the others have sent. So they get
    their replies immediately, and the clock of ``trips`` simulates the messages afterwards, as if
    they had been sent together. A reply that does not arrive in that simulation is *withdrawn*: it
    becomes a failure.

    ``server_thread`` is the thread of the server's loop, or None unless that is of the old API.
    ``may_fail_later`` says whether the clock can deny a reply that the network has not lost.
    """

    def __init__(self, trips: RoundTrips, server_thread: int | None, may_fail_later: bool) -> None:
        self._trips = trips
        self._server_thread = server_thread
        self._may_fail_later = may_fail_later
        self._batch: dict[int, tuple[RoundTrip, Message]] = {}  # by node
        self._withdrawn: dict[int, str] = {}  # Flower's node id -> the id of its message
        self._warned: set[str] = set()

    @property
    def in_old_run(self) -> bool:
        """True while a server of the old API runs."""
        return self._server_thread is not None

    def in_pool(self) -> bool:
        """Return True if an old-API server is running and the caller is not its loop's thread."""
        return self._server_thread not in (None, get_ident())

    def end(self) -> None:
        """End the run. From now on, any thread may use the grid as a server does."""
        self._server_thread = None

    def has_any(self, nodes: Iterable[int]) -> bool:
        """Return True if the batch has a message to one of these nodes."""
        return not self._batch.keys().isdisjoint(nodes)

    def add(self, trip: RoundTrip, message: Message, reply: Message | None) -> None:
        """Add a message, and give its thread the reply, or an error if that is None."""
        if reply is None:
            reply = unavailable(message, "the message or its reply was lost")
        self._trips.deliver({trip.id: reply})
        self._batch[trip.node] = trip, message

    def play(self, can_withdraw: bool = False) -> None:
        """Simulate the batch. With ``can_withdraw``, the caller then calls :meth:`withdraw`."""
        batch = list(self._batch.values())
        if not batch:
            return
        self._batch = {}
        if self._may_fail_later and not can_withdraw:
            text = (
                "The server calls its clients in threads of its own, so it also gets replies that "
                "offline nodes never send, or that come too late. Use Flower's fit_clients."
            )
            warn_once(self._warned, "threads", text)
        self._trips.send([trip for trip, _ in batch])
        self._trips.wait([trip.id for trip, _ in batch])
        self._trips.take(self._withdrawn.values())  # their threads had an error already
        self._withdrawn = {}
        for trip, message in batch:
            [reply] = self._trips.take([trip.id])
            if can_withdraw and reply.has_error():
                self._trips.deliver({trip.id: reply})
                self._withdrawn[message.metadata.dst_node_id] = trip.id

    def withdraw(self, node_id: int) -> str | None:
        """Return the id of the message to this node if its reply has not arrived on the clock.

        The grid then has an error reply for it.
        """
        return self._withdrawn.pop(node_id, None)


class ServerTiming:
    """Answers the calls of a grid on a simulated clock. ``node_ids`` are Flower's, by node.

    Attributes
    ----------
    grid : InProcessGrid
        A weak proxy, since a grid that is no longer used must be finalized at once.
    trips : RoundTrips
        The messages and the clock of the current run.
    threads : ThreadBatch
        The messages that threads of the old API have sent in that run.
    is_paused : bool
        True while a strategy of this package is running, which keeps the time itself.
    """

    def __init__(self, grid: Any, node_ids: range) -> None:
        self.grid = weakref.proxy(grid)
        self.is_paused = False
        self._network: Network = grid.network
        self._node_ids = node_ids
        self._max_seconds = grid.max_seconds or inf
        self._is_running = False
        self._states: DeviceStates | None = None
        self._lock = RLock()
        self._sleep_patch = ExitStack()
        self._restart()

    def _restart(self, examples_key: str = EXAMPLES_KEY, old_thread: int | None = None) -> None:
        network, max_seconds = self._network, self._max_seconds
        self.trips = RoundTrips(network, self._node_ids, max_seconds, examples_key, self._track)
        # Old-API threads get their replies at once, but an outage or the time limit may void them.
        may_fail_later = bool(network.availability) or max_seconds < inf
        self.threads = ThreadBatch(self.trips, old_thread, may_fail_later)
        self._offered = list(self._node_ids)
        self._timeout_s: float = inf  # until a polling loop has outlasted it
        self._sent_at = 0.0
        self._has_slept = self._has_sent = self._offers_all = self._is_finished = False

    # ----- the start and the end of a run

    @contextmanager
    def running(
        self, examples_key: str = EXAMPLES_KEY, old_thread: int | None = None, timeout: Any = None
    ) -> Iterator[None]:
        """Time the block as one run, from 0. Inside of another such block, that run goes on.

        ``old_thread`` is the thread of a server of Flower's old API. ``timeout`` is the argument of
        the strategy's ``start``.
        """
        is_outermost = not self._is_running  # else the start of a subclass has called this one
        if is_outermost:
            self._restart(examples_key, old_thread)
            self._timeout_s = timeout if isinstance(timeout, int | float) else inf
        self._is_running = True
        try:
            yield
        finally:
            if is_outermost:
                self._is_running = False
                self.threads.end()
                self.restore_sleep()
        if is_outermost:
            self.finish(needs_round=True)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Let the grid deliver all messages at once during the block, as without a network."""
        self._restart()
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = False

    @contextmanager
    def tracked_devices(self) -> Iterator[DeviceStates]:
        """Collect the work of the devices during the block."""
        self._states = DeviceStates(len(self._node_ids), self._network.online)
        try:
            yield self._states
        finally:
            self._states = None

    def _track(self, trip: RoundTrip) -> None:
        if self._states:
            add_work(self._states, filter(None, (trip.job, *trip.transfers)))

    @property
    def seconds(self) -> float:
        """The simulated time when the server last got replies, or gave up on them."""
        return self.trips.seconds

    def elapsed(self) -> float:
        """Return ``seconds``, after simulating the pending messages of the old API's threads."""
        with self._lock, suppress(OutOfTime):
            self.threads.play()
        return self.seconds

    def finish(self, needs_round: bool = False) -> None:
        """Log the simulated time once; with ``needs_round``, raise if no round fit."""
        self.restore_sleep()
        if not self._is_finished:
            self._is_finished = True
            self.trips.log_time(needs_round)

    # ----- the calls of the grid

    def node_ids(self) -> list[int]:
        """Return the nodes that are online, at least one. An evaluation may use all."""
        if self.threads.in_pool():  # the old API also polls in the background, at any real time
            return list(self._offered)
        self.threads.play()
        if self._offers_all or is_configuring_evaluation():
            self._offered = list(self._node_ids)
        else:
            clock = self.trips.clock
            clock.await_nodes(1)
            online = np.flatnonzero(clock.online(clock.now))
            self._offered = (online + self._node_ids.start).tolist()
        if len(self._offered) < len(self._node_ids):
            self._simulate_sleep()
        return list(self._offered)

    def push(
        self, messages: list[Message], run: Callable[[list[Message]], dict[str, Message]]
    ) -> None:
        """Send messages. ``run`` calls the clients, and returns the replies by message id."""
        timed = [m for m in messages if kind_of(m) in _TIMED]
        nodes = [self.trips.node_of(m) for m in timed]
        in_pool = self.threads.in_pool()
        with self._lock:
            self.restore_sleep()
            if not (in_pool and timed) or self.threads.has_any(nodes):
                self.threads.play()
            lost_down, lost_up = self.trips.clock.lost(nodes, self.trips.clock.round)
        unsent = {_id(m) for m, is_lost in zip(timed, lost_down, strict=True) if is_lost}
        replies = run([m for m in messages if _id(m) not in unsent])
        contents = {id(m.content): m.content for m in timed}  # usually one for all
        sizes = {key: content_bytes(content) for key, content in contents.items()}
        with self._lock:
            to_send = []
            for message, is_lost in zip(timed, lost_up, strict=True):
                reply = replies.pop(_id(message), None)
                size = sizes[id(message.content)]
                trip = self.trips.hold(message, size, reply, self.threads.in_old_run)
                if in_pool:
                    self.threads.add(trip, message, None if is_lost else reply)
                else:
                    to_send.append(trip)
            self.trips.deliver(replies)  # evaluations cost nothing
            if to_send:
                self._has_slept = self._offers_all = self._is_finished = False
                self._has_sent = True
                self._sent_at = self.trips.clock.now
                self.trips.send(to_send)

    def wait(self, ids: Iterable[str], timeout: float | None) -> list[Message]:
        """Let time pass until these messages have replies, or drop them after ``timeout``.

        Returns an error for each dropped message, for the records only: the server gets no reply.
        """
        if self.threads.in_pool():
            return []
        return self.trips.wait(ids, timeout)

    def pull(self, ids: Sequence[str] | None) -> list[Message]:
        """Return the replies that have arrived; if there are none, wait for the next."""
        trips = self.trips
        awaited = trips.open_ids() if ids is None else ids
        if self.threads.in_pool():
            return trips.take(awaited)
        if trips.awaits(awaited):
            trips.wait_for_any(awaited)
            if (waited_s := trips.clock.now - self._sent_at) > self._timeout_s:
                self._timeout_s = inf
                log(WARNING, OWN_POLLING, round(waited_s, 1))
            if trips.awaits(awaited):
                self._simulate_sleep()
        return trips.take(awaited)

    # ----- a server that sleeps between two calls

    def restore_sleep(self) -> None:
        """Undo the ``sleep`` patch for a caller that has polled, but has not slept since."""
        self._sleep_patch.close()

    def _simulate_sleep(self) -> None:
        """If the caller now sleeps until it polls again, let simulated time pass instead."""
        self.restore_sleep()
        for caller in close_callers():  # the nearest stack frames
            self._sleep_patch.enter_context(replaced_sleep(caller, self._sleep))

    def _sleep(self, seconds: float) -> None:
        self.restore_sleep()
        clock = self.trips.clock
        if not self._has_slept or self.trips.awaits():
            self._has_slept = True
            clock.run_until(clock.now + seconds)
            return
        # It sleeps again and has sent nothing, so it needs more nodes.
        try:
            clock.await_nodes(len(self._offered) + 1)
        except (NoNodesLeft, OutOfTime):
            if self._is_running or (self._has_sent and not self._is_finished):
                raise
            # Before its start, an app may wait until all nodes have connected.
            log(WARNING, "The app waits for more nodes than come online at once; it is shown all.")
            self._restart()
            self._offers_all = True


def _id(message: Message) -> str:
    return message.metadata.message_id


def timing_of(grid: object) -> ServerTiming | None:
    """Return the timing of a grid with a network, unless it is paused."""
    # The user's own grid may wrap ours.
    is_ours = _attribute(grid, "_timing", False) is not False
    for candidate in (grid,) if is_ours else _attribute(grid, "__dict__", {}).values():
        if isinstance(timing := _attribute(candidate, "_timing"), ServerTiming):
            return None if timing.is_paused else timing
    return None


def _attribute(owner: object, name: str, default: Any = None) -> Any:
    try:
        return getattr(owner, name)
    except Exception:  # the __getattr__ of a user's object may raise anything, such as KeyError
        return default


def paused_timing(grid: object) -> AbstractContextManager[None]:
    """Let any grid deliver all messages at once during the block, as without a network."""
    timing = timing_of(grid)
    return timing.paused() if timing else nullcontext()
