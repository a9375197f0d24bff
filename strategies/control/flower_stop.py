"""Lets a deployed run end with its model after ``flwr stop``.

Flower then refuses all calls of the ServerApp, and would end its process within five seconds; see
:mod:`...server_free.flower_internals.endings`. It leaves the ClientApps alone, so they would train
on for nobody. But their leases do not need the SuperLink, and can carry the run to an early end.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from logging import WARNING
from types import FrameType
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.flower_internals import is_flowers_handler, is_refusal
from flwr_gossip.server_free.support.logs import log

from .channel import Channel, is_own_grid
from .grid import using

_ANSWER_S = 8.0
"""How long the SuperLink's refusal may take: Flower sleeps for six seconds in the first one."""

_SHORTEN_S = 15.0
"""Seconds in which a run without leases tells the peers to end their segment."""

_LONGEST_S = 7200.0
"""Seconds in which any other run must end: two rounds with the default ``timeout``."""

_AFTERWARDS_S = 120.0
"""Seconds that the app's code after ``start`` gets, for example to save the model."""


class FlowerStop(Channel):
    """Stands in for Flower's handler of SIGINT, and for the grid once the SuperLink refuses it.

    Attributes
    ----------
    is_requested : bool
        True once the SuperLink has refused a call while a run could end early.
    """

    def __init__(self, below: Channel, flowers: Callable[[int, FrameType | None], object]) -> None:
        super().__init__(below.grid, below)
        self.is_requested = False
        self._flowers = flowers
        self._node_ids: list[int] = []
        self._parent = os.getppid()
        self._can_end: Callable[[], bool] | None = None
        self._is_asking = False
        self._gives_way = False

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle SIGINT."""
        if self._gives_way:
            self._flowers(number, frame)
        elif self.is_requested:
            return  # other threads of Flower may notice the stop too
        elif self._can_end is None or os.getppid() != self._parent:
            self._flowers(number, frame)  # after an outage the sites must not stop
        elif not self._is_asking:
            self._is_asking = True
            threading.Thread(target=self._find_cause, daemon=True).start()

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Take the place of Flower's handler during the block, and after a stop for a while."""
        flowers = signal.signal(signal.SIGINT, self)
        try:
            yield
        finally:
            if self.is_requested:
                self.give_way_after(_AFTERWARDS_S)
            elif signal.getsignal(signal.SIGINT) is self:
                signal.signal(signal.SIGINT, flowers)

    @contextmanager
    def armed(self, can_end: Callable[[], bool]) -> Iterator[None]:
        """Take a stop for a request during the block, which looks at ``is_requested``.

        ``can_end`` returns whether the run can do without the SuperLink.
        """
        self._can_end = can_end
        try:
            yield
        finally:
            self._can_end = None

    def give_way_after(self, seconds: float) -> None:
        """Let Flower end the process if that is still there after some time."""
        timer = threading.Timer(seconds, self.give_way)
        timer.daemon = True
        timer.start()

    def give_way(self) -> None:
        """Let Flower end the process."""
        self._gives_way = True
        os.kill(os.getpid(), signal.SIGINT)

    def get_node_ids(self) -> list[int]:
        """Return the nodes that are online, or that were before the stop."""
        self._node_ids = self._unless_stopped(self._below.get_node_ids, self._node_ids)
        return list(self._node_ids)

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages through Flower, which accepts none after the stop."""
        given = list(messages)
        return self._unless_stopped(lambda: self._below.push_messages(given), [None] * len(given))

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        """Return the replies that have come through Flower."""
        return self._unless_stopped(lambda: self._below.pull_messages(*args, **kwargs), [])

    @property
    def is_needed(self) -> bool:
        """True after a stop: the grid stays quiet, also for the rest of Flower's old loop."""
        return self.is_requested

    def _unless_stopped(self, call: Callable[[], Iterable[Any]], instead: list[Any]) -> list[Any]:
        if self.is_requested:
            return instead
        try:
            return list(call())
        except BaseException as error:  # Flower has one that is no Exception
            # A refusal takes seconds, in which the run may have heard of the stop and ended.
            can_end = self._can_end
            if not (is_refusal(error) and (can_end is not None or self.is_requested)):
                raise
        if can_end is not None and not self.is_requested:
            self.is_requested = True
            log(WARNING, "Flower has stopped the run. It ends after the rounds in progress.")
            self.give_way_after(_LONGEST_S if can_end() else _SHORTEN_S)
        return instead

    def _find_cause(self) -> None:
        """Give way to Flower, unless the SuperLink refuses the run. The signal does not tell."""

        def ask() -> None:
            with suppress(Exception):
                self.get_node_ids()

        call = threading.Thread(target=ask, daemon=True)
        call.start()
        call.join(_ANSWER_S)
        if not self.is_requested:
            self.give_way()


@contextmanager
def open_channel(grid: Grid) -> Iterator[None]:
    """Let runs add leases and hooks to a grid during the block.

    Its lowest layer is a :class:`FlowerStop` if Flower has started this process for the app.
    """
    flowers = signal.getsignal(signal.SIGINT)
    is_main = threading.current_thread() is threading.main_thread()
    is_deployed = not is_own_grid(grid)
    with ExitStack() as stack:
        patch = stack.enter_context(using(grid))
        # Above the leases of another thread's run, it would hide these and not protect them.
        applies = is_main and is_deployed and not patch.has_layers
        if applies and callable(flowers) and is_flowers_handler(flowers):
            stack.enter_context(patch.layer(FlowerStop, flowers).handling())
        yield
