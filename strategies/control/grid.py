"""The one patch of a user's grid, which gives the project's own calls to the run's channel.

A SuperNode with a lease pulls no further message, so one that took Flower's way would hang. The
proxies of Flower's old API and the closures of users hold the grid itself, so a wrapper around it
would not do: its methods are replaced, and restored afterwards. A grid is touched only if a run
adds a layer or a hook. The run's own messages go straight to :func:`channel_of`.
"""

from __future__ import annotations

import math
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar

from flwr.app import Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.support.patching import entered

from .channel import Channel
from .superlink import lowest_channel

C = TypeVar("C", bound=Channel)

_METHODS = ("get_node_ids", "push_messages", "pull_messages", "send_and_receive", "close")

_patches: dict[int, GridPatch] = {}  # by the id of the grid, while a run is at work on it
_num_uses: Counter[int] = Counter()
_lock = threading.RLock()  # a signal handler may close a grid


class Hooks(NamedTuple):
    """A run's part in the project's own calls."""

    messages: Callable[[Iterable[Message]], list[Message]] = list
    """Returns the messages to send instead of these."""
    node_ids: Callable[[list[int]], list[int]] = list
    """Returns the nodes to offer instead of these."""
    before_close: Callable[[], object] = lambda: None
    """Is called when the project, or Flower, closes the grid."""


class GridPatch:
    """The layers and hooks of one grid. All calls of ``start`` on that grid share them."""

    def __init__(self, grid: Grid) -> None:
        self.channel = lowest_channel(grid, grid)
        self._grid = grid
        self._is_ended = False
        self._below: list[Channel] = []  # the channels under the top one, lowest first
        self._hooks: list[Hooks] = []
        self._own = SimpleNamespace()  # the methods that the grid had before
        self._replaced: dict[str, Any] = {}  # those of them that were set on the object itself

    @property
    def has_layers(self) -> bool:
        """True if a run has added a channel."""
        return bool(self._below)

    def layer(self, kind: type[C], *arguments: Any) -> C:
        """Return the grid's channel of this kind; ``kind(channel, *arguments)`` makes it."""
        with _lock:
            self._install()
            found = next((c for c in (*self._below, self.channel) if isinstance(c, kind)), None)
            if found is None:
                found = kind(self.channel, *arguments)  # type: ignore[arg-type]
                self._below.append(self.channel)
                self.channel = found
            return found

    @contextmanager
    def hooked(self, hooks: Hooks) -> Iterator[None]:
        """Apply ``hooks`` during the block."""
        with _lock:
            self._install()
        with entered(self._hooks, hooks):
            yield

    def end(self) -> None:
        """End the layers after the last run, and restore the grid unless one is still needed."""
        try:
            for channel in (self.channel, *self._below):
                channel.end()
        finally:
            self._is_ended = True
            self._release()

    # ----- the methods that replace those of the grid; any thread may call them

    def get_node_ids(self) -> list[int]:
        """Return the nodes that take messages now, or will when an outage is over."""
        node_ids = self.channel.get_node_ids()
        for hooks in list(self._hooks):
            node_ids = hooks.node_ids(node_ids)
        return node_ids

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, and return their ids."""
        return self.channel.push_messages(self._outgoing(messages))

    def pull_messages(self, *args: Any, **kwargs: Any) -> Iterable[Message]:
        """Return the replies that have arrived."""
        replies = self.channel.pull_messages(*args, **kwargs)
        self._release()
        return replies

    def send_and_receive(self, messages: Iterable[Message], *args: Any, **kwargs: Any) -> Any:
        """Send messages, and return the replies that arrive within ``timeout`` seconds."""
        replies = self.channel.send_and_receive(self._outgoing(messages), *args, **kwargs)
        self._release()
        return replies

    def close(self) -> None:
        """End the layers at once, and close the grid, which may wait for its clients."""
        try:
            for hooks in list(self._hooks):
                hooks.before_close()
        finally:
            for channel in (self.channel, *self._below):
                channel.close()
            self._is_ended = True
            self._release()
            self._own.close()

    def _outgoing(self, messages: Iterable[Message]) -> Iterable[Message]:
        for hooks in self._hooks[::-1]:  # that of the innermost run first
            messages = hooks.messages(messages)
        return messages

    def _install(self) -> None:
        if vars(self._own):
            return
        grid, names = self._grid, [name for name in _METHODS if hasattr(self._grid, name)]
        self._own = SimpleNamespace(**{name: getattr(grid, name) for name in names})
        self._replaced = {name: vars(grid)[name] for name in names if name in vars(grid)}
        self.channel = lowest_channel(grid, self._own)
        vars(grid).update({name: getattr(self, name) for name in names})

    def _release(self) -> None:
        """After the last run, drop the layers that are no longer needed, and then the patch."""
        if not self._is_ended:
            return
        dropped = []
        with _lock:
            while self._below and not self.channel.is_needed:
                dropped.append(self.channel)
                self.channel = self._below.pop()
            if not self._below:
                self._restore()
        for channel in dropped:
            channel.close()

    def _restore(self) -> None:
        for name in vars(self._own):
            # Others may have put their methods on top. Ours then pass all calls on.
            if vars(self._grid).get(name) != getattr(self, name):
                continue
            if name in self._replaced:
                vars(self._grid)[name] = self._replaced[name]
            else:
                del vars(self._grid)[name]


@contextmanager
def using(grid: Grid) -> Iterator[GridPatch]:
    """Yield the patch of a grid. Its layers end with the last such block."""
    key = id(grid)
    with _lock:
        patch = _patches.setdefault(key, GridPatch(grid))
        _num_uses[key] += 1
    try:
        yield patch
    finally:
        with _lock:
            _num_uses[key] -= 1
            is_last = not _num_uses[key]
            if is_last:
                del _patches[key], _num_uses[key]
        if is_last:
            patch.end()


@contextmanager
def intercepting(grid: Grid, hooks: Hooks) -> Iterator[None]:
    """Apply ``hooks`` to the project's calls of a grid during the block."""
    with using(grid) as patch, patch.hooked(hooks):
        yield


def patch_of(grid: Grid) -> GridPatch | None:
    """Return the patch of a grid; None outside :func:`using`."""
    return _patches.get(id(grid))


def channel_of(grid: Grid | Channel) -> Channel:
    """Return the channel that the messages of a grid take now."""
    if isinstance(grid, Channel):
        return grid
    patch = patch_of(grid)
    return patch.channel if patch else lowest_channel(grid, grid)


class Stopwatch:
    """The monotonic clock for one wait on a grid. It stands still in an outage."""

    def __init__(self, grid: Grid | Channel) -> None:
        self._channel = channel_of(grid)
        self._before_s = self._channel.contact_times().stood_s

    @property
    def is_stopped(self) -> bool:
        """True during an outage."""
        return self.now() == -math.inf

    def now(self) -> float:
        """Return the time to compare with a deadline. It lags while an outage may be starting."""
        heard = self._channel.contact_times()
        return heard.until - (heard.stood_s - self._before_s)
