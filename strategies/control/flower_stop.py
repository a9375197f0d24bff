"""Graceful shutdown after ``flwr stop``, so that a deployed run still returns its model.

After the stop, the SuperLink refuses all calls of the ServerApp, and Flower's SIGINT handler would
end the process within five seconds; see :mod:`...server_free.flower_internals.endings`. Flower
leaves the ClientApps running, so they would keep training for nobody. Their leases do not need the
SuperLink, so this module defers the signal while the run ends early over the leases.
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
"""Timeout for the SuperLink's refusal. Flower sleeps for six seconds in the first refused call."""

_SHORTEN_S = 15.0
"""Grace period in which a run without leases tells the peers to end their segment."""

_LONGEST_S = 7200.0
"""Grace period for any other run: two rounds with the default ``timeout``."""

_AFTERWARDS_S = 120.0
"""Seconds that the app's code after ``start`` gets, for example to save the model."""


class FlowerStop(Channel):
    """Replaces Flower's SIGINT handler, and the grid too once the SuperLink refuses calls.

    Attributes
    ----------
    is_requested : bool
        True once the SuperLink has refused a call inside :meth:`armed`.
    """

    def __init__(
        self, below: Channel, flower_handler: Callable[[int, FrameType | None], object]
    ) -> None:
        super().__init__(below.grid, below)
        self.is_requested = False
        self._flower_handler = flower_handler
        self._node_ids: list[int] = []
        self._parent = os.getppid()
        self._can_end: Callable[[], bool] | None = None
        self._is_probing = False
        self._gives_way = False

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        """Handle SIGINT, which Flower raises after a stop, but also if the parent process dies."""
        if self._gives_way:
            self._flower_handler(signum, frame)
        elif self.is_requested:
            return  # other threads of Flower may notice the stop too
        elif self._can_end is None or os.getppid() != self._parent:
            self._flower_handler(signum, frame)  # if the parent has died, the sites must train on
        elif not self._is_probing:
            self._is_probing = True
            threading.Thread(target=self._find_cause, daemon=True).start()

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Replace Flower's handler during the block, and for a grace period after a stop."""
        flower_handler = signal.signal(signal.SIGINT, self)
        try:
            yield
        finally:
            if self.is_requested:
                self.give_way_after(_AFTERWARDS_S)
            elif signal.getsignal(signal.SIGINT) is self:
                signal.signal(signal.SIGINT, flower_handler)

    @contextmanager
    def armed(self, can_end: Callable[[], bool]) -> Iterator[None]:
        """During the block, turn a stop into ``is_requested``, which the caller must poll.

        ``can_end`` returns whether the run can finish without the SuperLink.
        """
        self._can_end = can_end
        try:
            yield
        finally:
            self._can_end = None

    def give_way_after(self, seconds: float) -> None:
        """Let Flower end the process if it is still running after ``seconds``."""
        timer = threading.Timer(seconds, self.give_way)
        timer.daemon = True
        timer.start()

    def give_way(self) -> None:
        """Let Flower end the process."""
        self._gives_way = True
        os.kill(os.getpid(), signal.SIGINT)

    def get_node_ids(self) -> list[int]:
        """Return the nodes that are online; after the stop, the last known list."""
        self._node_ids = self._unless_stopped(self._below.get_node_ids, self._node_ids)
        return list(self._node_ids)

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages through Flower, which accepts none after the stop."""
        batch = list(messages)
        return self._unless_stopped(lambda: self._below.push_messages(batch), [None] * len(batch))

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        """Return the replies that have come through Flower."""
        return self._unless_stopped(lambda: self._below.pull_messages(*args, **kwargs), [])

    @property
    def is_needed(self) -> bool:
        """True after a stop, so that the rest of Flower's old loop meets no refusals either."""
        return self.is_requested

    def _unless_stopped(self, call: Callable[[], Iterable[Any]], fallback: list[Any]) -> list[Any]:
        if self.is_requested:
            return fallback
        try:
            return list(call())
        except BaseException as error:  # one of Flower's errors is not an Exception
            # A refusal takes seconds, during which the run may have noticed the stop and ended.
            can_end = self._can_end
            if not (is_refusal(error) and (can_end is not None or self.is_requested)):
                raise
        if can_end is not None and not self.is_requested:
            self.is_requested = True
            log(WARNING, "Flower has stopped the run. It ends after the rounds in progress.")
            self.give_way_after(_LONGEST_S if can_end() else _SHORTEN_S)
        return fallback

    def _find_cause(self) -> None:
        """Probe the SuperLink, and give way to Flower unless a refusal shows a stop."""

        def probe() -> None:
            with suppress(Exception):
                self.get_node_ids()

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(_ANSWER_S)
        if not self.is_requested:
            self.give_way()


@contextmanager
def open_channel(grid: Grid) -> Iterator[None]:
    """Let runs add layers, such as leases, and hooks to ``grid`` during the block.

    The first layer is a :class:`FlowerStop` if Flower has started this process for the app.
    """
    handler = signal.getsignal(signal.SIGINT)
    is_main = threading.current_thread() is threading.main_thread()
    is_deployed = not is_own_grid(grid)
    with ExitStack() as stack:
        patch = stack.enter_context(using(grid))
        # On top of another thread's leases, a ``FlowerStop`` would hide and not protect them.
        applies = is_main and is_deployed and not patch.has_layers
        if applies and callable(handler) and is_flowers_handler(handler):
            stack.enter_context(patch.layer(FlowerStop, handler).handling())
        yield
