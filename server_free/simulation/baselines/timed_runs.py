"""Strategies with a server, such as Flower's FedAvg, on the clock of a simulated network.

A grid with a network passes its messages through a :class:`ServerTiming`. The clients run at once,
and their replies are held back until they arrive on the clock. server_runs.py tells it when a run
starts and ends.
"""

from __future__ import annotations

import sys
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from itertools import islice
from logging import INFO, WARNING
from math import inf, nan
from threading import Event, RLock, get_ident
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Message, MessageType
from flwr.serverapp.strategy import Result

from ...errors import GossipError, NoNodesLeft, PlanError
from ...flower_internals import content_bytes, is_flowers, is_protocol_step, metrics_of, unavailable
from ...runs.devices import DeviceStates
from ...support.logs import log, warn_once
from ..network.description import add_work
from ..network.networks import Network
from ..network.server_clock import OutOfTime, RoundTrip, ServerClock
from ..warm_up import WarmUp, call_of

_TIMED = (MessageType.TRAIN, MessageType.QUERY)


class ServerTiming:
    """The messages of a grid on a :class:`.ServerClock`. ``node_ids`` are Flower's, by node.

    Attributes
    ----------
    seconds, moved_bytes
        The simulated time and the traffic when the server last got replies, or gave up on them.
    grid : InProcessGrid
        A weak proxy, since a grid that is no longer used must be finalized at once.
    is_paused : bool
        Whether a strategy of this package is running, which keeps the time itself.
    states : DeviceStates or None
        If set, it gets the work of the devices.
    withdrawn : dict of int to str
        Node id -> its message whose reply a thread of the old API has, but which never arrives.
    """

    def __init__(self, grid: Any, node_ids: range) -> None:
        self.grid = weakref.proxy(grid)
        self.network: Network = grid.network
        self.is_paused = False
        self.is_running = False
        self._pull_timeout: float | None = None
        self.states: DeviceStates | None = None
        self._node_ids = node_ids
        self._max_seconds = grid.max_seconds or inf
        self._lock = RLock()
        self._sleep_patch = ExitStack()
        self.restart()

    def restart(self, examples_key: str = "num-examples", old_thread: int | None = None) -> None:
        """Begin at time 0. ``old_thread`` is the thread of a server of Flower's old API."""
        self.seconds = 0.0
        self.moved_bytes = self._moved_bytes = 0
        self.withdrawn: dict[int, str] = {}
        self.clock = ServerClock(self.network, len(self._node_ids), self._max_seconds, self._ended)
        self._examples_key = examples_key
        self.old_thread = old_thread
        self._offered = list(self._node_ids)
        self._awaited: dict[str, tuple[Message, Message | None]] = {}
        self._ready: dict[str, Message] = {}
        self._batch: dict[int, RoundTrip] = {}  # of the old server's threads, by node
        self._has_slept = self._has_sent = self._offers_all = self._is_finished = False
        self._warned: set[str] = set()
        self._warm_up = WarmUp()

    def node_ids(self) -> list[int]:
        """Return the nodes that are online, at least one. An evaluation may use all."""
        if self._in_pool():  # the old API also polls in the background, at any real time
            return list(self._offered)
        self.settle()
        callers = (frame.f_code.co_name for frame in _callers(20))
        if self._offers_all or "configure_evaluate" in callers:
            self._offered = list(self._node_ids)
        else:
            self.clock.await_nodes(1)
            online = np.flatnonzero(self.clock.online(self.clock.now))
            self._offered = (online + self._node_ids.start).tolist()
        if len(self._offered) < len(self._node_ids):
            self._simulate_sleep()
        return list(self._offered)

    def push(
        self, messages: list[Message], run: Callable[[list[Message]], dict[str, Message]]
    ) -> None:
        """Send messages. ``run`` calls the clients, and returns the replies by message id."""
        timed = [one for one in messages if kind_of(one) in _TIMED]
        nodes = [self._node_of(one) for one in timed]
        with self._lock:
            self._sleep_patch.close()
            if not (self._in_pool() and timed) or not self._batch.keys().isdisjoint(nodes):
                self.settle()
            lost_down, lost_up = self.clock.lost(np.array(nodes, np.int64))
        unsent = {_id(one) for one, is_lost in zip(timed, lost_down, strict=True) if is_lost}
        replies = run([one for one in messages if _id(one) not in unsent])
        contents = {id(one.content): one.content for one in timed}  # usually one for all
        sizes = {key: content_bytes(content) for key, content in contents.items()}
        with self._lock:
            exchanges = [
                self._exchange(one, sizes[id(one.content)], replies.pop(_id(one), None))
                for one in timed
            ]
            self._ready |= replies  # evaluations cost nothing
            if self._in_pool():
                # Each thread needs its reply before the others have sent. See settle().
                for one, is_lost in zip(exchanges, lost_up, strict=True):
                    message, reply = self._awaited[one.id]
                    if reply is None or is_lost:
                        reply = unavailable(message, "the message or its reply was lost")
                    self._ready[one.id] = reply
                    self._batch[one.node] = one
            elif exchanges:
                self._has_slept = self._offers_all = self._is_finished = False
                self._has_sent = True
                self._send(exchanges)

    def wait(self, ids: Iterable[str], timeout: float | None) -> None:
        """Let time pass until these messages have replies, or drop them after ``timeout``."""
        missing = [one for one in ids if one in self._awaited]
        if not missing or self._in_pool():
            return
        if timeout is None:  # the old API states its round_timeout only in the message
            timeout = self._awaited[missing[0]][0].metadata.ttl if self.old_thread else inf

        def is_done() -> bool:
            while missing and missing[-1] not in self._awaited:
                missing.pop()
            return not missing

        self.clock.run_until(self.clock.now + timeout, is_done)
        if late := [self._awaited.pop(one) for one in missing if one in self._awaited]:
            text = "%d replies missed the strategy's timeout of %g simulated seconds."
            warn_once(self._warned, "timeout", text, len(late), timeout)
        self._note_time()

    def pull(self, ids: Sequence[str] | None) -> list[Message]:
        """Return the replies that have arrived; if there are none, wait for the next."""
        wanted = [*self._ready, *self._awaited] if ids is None else ids
        if self._pull_timeout is not None:
            self._wait_or_fail(wanted, self._pull_timeout)
        if not self._in_pool() and not self._awaited.keys().isdisjoint(wanted):
            known = set(wanted)
            self.clock.run_until(inf, lambda: not self._ready.keys().isdisjoint(known))
            self._note_time()
            if not self._awaited.keys().isdisjoint(wanted):
                self._simulate_sleep()
        return [self._ready.pop(one) for one in wanted if one in self._ready]

    @contextmanager
    def pull_timeout(self, seconds: float | None) -> Iterator[None]:
        """Let each pull in the block wait for all its replies, at most ``seconds``, unless None.

        A loop that polls measures its timeout in real time, in which a simulation hardly advances.
        """
        before, self._pull_timeout = self._pull_timeout, seconds
        try:
            yield
        finally:
            self._pull_timeout = before

    def _wait_or_fail(self, ids: Sequence[str], timeout: float) -> None:
        sent = {one: self._awaited[one][0] for one in ids if one in self._awaited}
        self.wait(sent, timeout)
        for one in sent.keys() - self._ready.keys():
            self._ready[one] = unavailable(sent[one], "it was too late")

    def settle(self, can_withdraw: bool = False) -> None:
        """Play the messages that the threads of an old server have sent, as if sent at once."""
        batch, self._batch = list(self._batch.values()), {}
        if not batch:
            return
        if not can_withdraw and (self.network.availability or self._max_seconds < inf):
            text = (
                "The server calls its clients in threads of its own, so it also gets replies that "
                "offline nodes never send, or that come too late. Use Flower's fit_clients."
            )
            warn_once(self._warned, "threads", text)
        sent = {one.id: self._awaited[one.id][0] for one in batch}
        self._send(batch)
        old_thread, self.old_thread = self.old_thread, get_ident()  # any thread may get here
        try:
            self.wait(sent, None)
        finally:
            self.old_thread = old_thread
        for unused in self.withdrawn.values():  # their threads had an error already
            self._ready.pop(unused, None)
        self.withdrawn = {}
        for one in batch:
            reply = self._ready.pop(one.id, None) or unavailable(sent[one.id], "it was too late")
            if can_withdraw and reply.has_error():
                self._ready[one.id] = reply
                self.withdrawn[self._node_ids[one.node]] = one.id

    @property
    def is_waiting(self) -> bool:
        """True if the server still waits for replies."""
        return bool(self._awaited)

    def elapsed(self) -> float:
        """Return ``seconds``, with the messages that threads of the old API have sent."""
        with self._lock, suppress(OutOfTime):
            self.settle()
        return self.seconds

    def finish(self, needs_round: bool = False) -> None:
        """Log the simulated time, unless that was done; raise if a needed round did not fit."""
        self._sleep_patch.close()
        if self._is_finished:
            return
        self._is_finished = True
        if self.clock.is_out_of_time:
            if needs_round and not self.seconds:
                raise PlanError(
                    f"max_seconds is {self._max_seconds!r}, but the first round takes longer; "
                    "allowed is at least the time of one round."
                )
            text = "The next round does not fit into %g simulated seconds, so the run ends here."
            log(INFO if self.seconds else WARNING, text, self._max_seconds)
        if self.seconds:
            log(INFO, "Simulated time: %s s", f"{self.seconds:,.2f}")
        if self.clock.waited_s:
            text = (
                "The server waited %s simulated seconds for more nodes to come online, while "
                "Gossip goes on with those that are. To compare them, lower the strategy's minimum "
                "numbers of nodes, such as min_available_nodes and min_train_nodes."
            )
            log(WARNING, text, f"{self.clock.waited_s:,.0f}")

    def restore_sleep(self) -> None:
        """Give ``sleep`` back to a caller that has polled, but has not slept since."""
        self._sleep_patch.close()

    def _in_pool(self) -> bool:
        return self.old_thread not in (None, get_ident())

    def _note_time(self) -> None:
        self.seconds = self.clock.now
        self.moved_bytes = self._moved_bytes

    def _node_of(self, message: Message) -> int:
        if (node_id := message.metadata.dst_node_id) not in self._node_ids:
            raise PlanError(f"a message goes to {node_id}, which is not in grid.get_node_ids().")
        return node_id - self._node_ids.start

    def _exchange(self, message: Message, size: int, reply: Message | None) -> RoundTrip:
        self._awaited[_id(message)] = message, reply
        is_step = is_protocol_step(message, in_old_run=self.old_thread is not None)
        trains = kind_of(message) == MessageType.TRAIN and not is_step
        exchange = RoundTrip(_id(message), self._node_of(message), size, trains)
        if reply is not None and reply.has_content():
            exchange.reply_bytes = content_bytes(reply.content)
            metrics = metrics_of(reply.content)
            examples = metrics.get(self._examples_key, metrics.get("num_examples"))  # the old API's
            exchange.examples = (
                examples if isinstance(examples, int | float) else nan if trains else 0
            )
        return exchange

    def _send(self, exchanges: list[RoundTrip]) -> None:
        if self.network.compute_per == "measured":
            calls = {one.id: call_of(self._awaited[one.id][1]) for one in exchanges if one.trains}
            seconds = self._warm_up.discounted(calls)
            for one in exchanges:
                one.measured_s = seconds.get(one.id, 0.0)
        self.clock.send(exchanges)

    def _ended(self, exchange: RoundTrip) -> None:
        self._moved_bytes += sum(transfer.sent for transfer in exchange.transfers)
        if self.states:
            add_work(self.states, [exchange.job] if exchange.job else [], exchange.transfers)
        if exchange.id in self._awaited:  # else the server has stopped waiting
            message, reply = self._awaited.pop(exchange.id)
            if reply is None or exchange.failure:
                reply = unavailable(message, exchange.failure)
            self._ready[exchange.id] = reply

    def _await_more_nodes(self) -> None:
        try:
            self.clock.await_nodes(len(self._offered) + 1)
        except (NoNodesLeft, OutOfTime):
            if self.is_running or (self._has_sent and not self._is_finished):
                raise
            # Before its start, an app may wait until all nodes have connected.
            log(WARNING, "The app waits for more nodes than come online at once; it is shown all.")
            self.restart()
            self._offers_all = True

    def _simulate_sleep(self) -> None:
        """If the caller now sleeps until it polls again, let simulated time pass instead."""
        self._sleep_patch.close()
        poller = next((one for one in _callers(6) if "sleep" in one.f_code.co_names), None)
        if poller is None:
            return
        real_sleep = time.sleep
        expected = id(poller), poller.f_code  # the frame itself would keep the grid alive

        def sleep(seconds: float) -> None:
            caller = sys._getframe(1)
            if (id(caller), caller.f_code) != expected:
                return real_sleep(seconds)
            self._sleep_patch.close()
            if self._has_slept and not self._awaited:  # it waits for nodes, and needs more
                return self._await_more_nodes()
            self._has_slept = True
            return self.clock.run_until(self.clock.now + seconds)

        names = poller.f_globals if poller.f_globals.get("sleep") is real_sleep else vars(time)
        self._sleep_patch.callback(names.update, sleep=real_sleep)
        names["sleep"] = sleep


def _callers(most: int) -> Iterator[FrameType]:
    return (frame for frame, _ in islice(walk_stack(sys._getframe(2)), most))


def _id(message: Message) -> str:
    return message.metadata.message_id


def kind_of(message: Message) -> str:
    """Return "train" also for the message type "train.my_function"."""
    return message.metadata.message_type.split(".")[0]


# ----- the start and the end of a run

_old_grid: ContextVar[Any] = ContextVar("old_grid", default=None)


def timing_of(grid: object) -> ServerTiming | None:
    """Return the timing of a grid with a network, unless it is paused."""
    # The user's own grid may wrap ours.
    is_ours = _attribute(grid, "_timing", False) is not False
    for one in (grid,) if is_ours else _attribute(grid, "__dict__", {}).values():
        if isinstance(timing := _attribute(one, "_timing"), ServerTiming):
            return None if timing.is_paused else timing
    return None


def _attribute(owner: object, name: str, default: Any = None) -> Any:
    try:
        return getattr(owner, name)
    except Exception:  # the __getattr__ of a user's object may raise anything, such as KeyError
        return default


@contextmanager
def paused_timing(grid: object) -> Iterator[None]:
    """Let the grid deliver all messages at once during the block, as without a network."""
    with ExitStack() as stack:
        if timing := timing_of(grid):
            timing.restart()
            stack.enter_context(patch.object(timing, "is_paused", True))
        yield


def timed(timing: ServerTiming, loop: Callable[[], Any], kind: type, **settings: Any) -> Any:
    """Return the result of a server's loop, of this ``kind``, also if the time runs out."""
    is_outermost = not timing.is_running  # else the start of a subclass has called this one
    if is_outermost:
        timing.restart(**settings)
    try:
        with patch.object(timing, "is_running", True):
            result = loop()
    except OutOfTime as stop:
        # The loop was left in a round that changed nothing yet, so its variables have the result.
        frames = [frame.f_locals for frame, _ in walk_tb(stop.__traceback__)][1:]
        found = [
            (one, names) for names in frames for one in names.values() if isinstance(one, kind)
        ]
        if not found:
            raise
        result, names = found[0]
        if isinstance(result, Result) and isinstance(names.get("arrays"), ArrayRecord):
            result.arrays = result.arrays or names["arrays"]
        if isinstance(polling := names.get("f_stop"), Event):  # a workflow's thread
            polling.set()
    seconds = timing.elapsed()
    if isinstance(result, Result) or is_flowers(result, "History"):
        vars(result)["simulated_seconds"] = seconds
    if is_outermost:
        timing.finish(needs_round=True)
    return result


def timed_old(grid: Any, strategy: Any, manager: Any, loop: Callable[[], Any], kind: type) -> Any:
    """Return the result of a loop of the old API, which runs on the grid's clock if it has one."""
    timing = timing_of(grid)
    if timing is None or getattr(strategy, "records_itself", False):
        with paused_timing(grid):
            return loop()

    def wait_for(num_clients: int, timeout: float = inf) -> bool:
        if len(manager.all()) < num_clients:
            timing.clock.await_nodes(num_clients)
        return len(manager.all()) >= num_clients  # all() also registers the nodes that have come

    token = _old_grid.set(grid)
    try:
        with patch.object(manager, "wait_for", wait_for):
            return timed(timing, loop, kind, old_thread=get_ident())
    finally:
        _old_grid.reset(token)
        timing.old_thread = None


def take_result(take: Callable[..., None], future: Any, results: Any, failures: Any) -> None:
    """Sort a client's result, which Flower does when all threads of a round have ended."""
    grid = _old_grid.get()
    if timing := timing_of(grid):
        timing.settle(can_withdraw=True)
        node_id = None if future.exception() else future.result()[0].node_id
        if node_id in timing.withdrawn:
            [reply] = grid.pull_messages([timing.withdrawn.pop(node_id)])
            failures.append(GossipError(reply.error.reason))
            return
    take(future=future, results=results, failures=failures)
