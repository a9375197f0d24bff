"""Turns ``flwr stop`` into a request to :class:`.Stop`, so that the run still returns its model.

After the stop, the SuperLink refuses all calls of the ServerApp. A refusal leads to SIGINT, whose
handler would end the process within five seconds; see ``flower_internals/endings.py``. Flower
leaves the ClientApps running, so they would keep training for nobody. Their leases do not need the
SuperLink, so this module defers the signal while the run ends early over the leases.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.flower_internals import is_flowers_handler, is_refusal

from .channel import Channel, is_own_grid
from .grid import Hooks, using
from .stopping import Interrupted, Stop

_ANSWER_S = 8.0
"""Timeout for the SuperLink's refusal. Up to Flower 1.42, the first one takes six seconds."""


class FlowerStop(Channel):
    """Replaces Flower's SIGINT handler, and the grid too once the SuperLink refuses calls."""

    def __init__(
        self, below: Channel, flower_handler: Callable[[int, FrameType | None], object], stop: Stop
    ) -> None:
        super().__init__(below.grid, below)
        self.stop = stop
        self._flower_handler = flower_handler
        self._node_ids: list[int] = []
        self._parent = os.getppid()
        self._is_probing = False
        self._gives_way = False

    def __call__(self, signum: int, frame: FrameType | None) -> None:
        """Handle SIGINT, which comes after a stop, after a hang, and if the parent process dies."""
        if self._gives_way or self.stop.is_aborted:
            self._flower_handler(signum, frame)
        elif self.stop.is_hanging:
            raise Interrupted
        elif self.stop.is_revoked:
            return  # other threads of Flower may notice the stop too
        elif not self.stop.keeps_model or os.getppid() != self._parent:
            self._flower_handler(signum, frame)  # if the parent has died, a resume follows
        elif not self._is_probing:
            self._is_probing = True
            threading.Thread(target=self._find_cause, daemon=True).start()

    @contextmanager
    def handling(self) -> Iterator[None]:
        """Replace Flower's handler during the block, and after a stop until the process ends."""
        flower_handler = signal.signal(signal.SIGINT, self)
        try:
            yield
        finally:
            if not self.stop.is_revoked and signal.getsignal(signal.SIGINT) is self:
                signal.signal(signal.SIGINT, flower_handler)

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
        return self.stop.is_revoked

    def _unless_stopped(self, call: Callable[[], Iterable[Any]], fallback: list[Any]) -> list[Any]:
        if self.stop.is_revoked:
            return fallback
        try:
            return list(call())
        except BaseException as error:  # one of Flower's errors is not an Exception
            # A refusal takes seconds, during which the run may have noticed the stop and ended.
            if not (is_refusal(error) and (self.stop.keeps_model or self.stop.is_revoked)):
                raise
        self.stop.revoke()
        return fallback

    def _find_cause(self) -> None:
        """Probe the SuperLink, and give way to Flower unless a refusal shows a stop."""

        def probe() -> None:
            with suppress(Exception):
                self.get_node_ids()

        thread = threading.Thread(target=probe, daemon=True)
        thread.start()
        thread.join(_ANSWER_S)
        if not self.stop.is_revoked:
            self._gives_way = True
            os.kill(os.getpid(), signal.SIGINT)


@contextmanager
def open_channel(grid: Grid, stop: Stop) -> Iterator[None]:
    """Let runs add layers and hooks to ``grid`` during the block, and pass requests to ``stop``.

    The first layer is a :class:`FlowerStop` if Flower has started this process for the app.
    """

    def polled(node_ids: list[int]) -> list[int]:
        stop.poll()
        return node_ids

    handler = signal.getsignal(signal.SIGINT)
    is_main = threading.current_thread() is threading.main_thread()
    with ExitStack() as stack:
        patch = stack.enter_context(using(grid))
        if is_own_grid(grid):
            stack.enter_context(stop.heeding_signals())
            stop.client_calls = lambda: set(getattr(grid, "_running", {}).copy().values())
        elif isinstance(handler, FlowerStop) and handler.stop.is_revoked:  # in an earlier start
            stop.request()
        # On top of another thread's leases, a ``FlowerStop`` would hide and not protect them.
        elif is_main and not patch.has_layers and callable(handler) and is_flowers_handler(handler):
            stack.enter_context(patch.layer(FlowerStop, handler, stop).handling())
        stack.enter_context(patch.hooked(Hooks(node_ids=polled)))
        yield
