"""Monkey-patches the user's ``Grid``, so that the project's own calls use the run's channel.

A SuperNode with a lease pulls no further messages, so a message sent through Flower would hang. A
wrapper would not suffice, because the proxies of Flower's old API and users' closures hold the grid
itself. So its methods are replaced, and restored afterwards. A grid is patched only if a run adds a
hook or a *layer*: a channel on top of the current channel. The run's own messages go straight to
:func:`channel_of`.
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

_patches: dict[int, GridPatch] = {}  # by ``id(grid)``, while a run uses the grid
_num_uses: Counter[int] = Counter()
_lock = threading.RLock()  # a signal handler may close a grid


class Hooks(NamedTuple):
    """Callbacks with which a run intercepts the project's calls of the grid."""

    messages: Callable[[Iterable[Message]], list[Message]] = list
    """Rewrites the outgoing messages."""
    node_ids: Callable[[list[int]], list[int]] = list
    """Rewrites the result of ``get_node_ids``."""
    before_close: Callable[[], object] = lambda: None
    """Called when the project or Flower closes the grid."""


class GridPatch:
    """The layers and hooks of one grid. All calls of ``start`` on that grid share them."""

    def __init__(self, grid: Grid) -> None:
        self.channel = lowest_channel(grid, grid)
        self.keeps_clients = False  # see LeaseConfig; it must be set before the first lease
        self._grid = grid
        self._is_ended = False
        self._below: list[Channel] = []  # the channels under the top one, lowest first
        self._hooks: list[Hooks] = []
        self._originals = SimpleNamespace()  # the grid's methods before the patch
        self._replaced: dict[str, Any] = {}  # the originals that were instance attributes

    @property
    def has_layers(self) -> bool:
        """True if a run has added a channel."""
        return bool(self._below)

    def layer(self, kind: type[C], *arguments: Any) -> C:
        """Return the layer of type ``kind``; add ``kind(channel, *arguments)`` if there is none."""
        with _lock:
            self._install()
            layer = next((c for c in (*self._below, self.channel) if isinstance(c, kind)), None)
            if layer is None:
                layer = kind(self.channel, *arguments)  # type: ignore[arg-type]
                self._below.append(self.channel)
                self.channel = layer
            return layer

    @contextmanager
    def hooked(self, hooks: Hooks) -> Iterator[None]:
        """Apply ``hooks`` during the block."""
        with _lock:
            self._install()
        with entered(self._hooks, hooks):
            yield

    def end(self) -> None:
        """End the layers after the last run, and restore the grid unless a layer is needed."""
        try:
            for channel in (self.channel, *self._below):
                channel.end()
        finally:
            self._is_ended = True
            self._release()

    # ----- the methods that replace those of the grid; any thread may call them

    def get_node_ids(self) -> list[int]:
        """Return the nodes that accept messages now, or will after an outage."""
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
        """Close the layers immediately, and then the grid, which may wait for its clients."""
        try:
            for hooks in list(self._hooks):
                hooks.before_close()
        finally:
            for channel in (self.channel, *self._below):
                channel.close()
            self._is_ended = True
            self._release()
            self._originals.close()

    def _outgoing(self, messages: Iterable[Message]) -> Iterable[Message]:
        for hooks in self._hooks[::-1]:  # the innermost run's hooks first
            messages = hooks.messages(messages)
        return messages

    def _install(self) -> None:
        if vars(self._originals):
            return
        grid, names = self._grid, [name for name in _METHODS if hasattr(self._grid, name)]
        self._originals = SimpleNamespace(**{name: getattr(grid, name) for name in names})
        self._replaced = {name: vars(grid)[name] for name in names if name in vars(grid)}
        self.channel = lowest_channel(grid, self._originals)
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
        for name in vars(self._originals):
            # Other code may have patched over this method, which then only passes calls on.
            if vars(self._grid).get(name) != getattr(self, name):
                continue
            if name in self._replaced:
                vars(self._grid)[name] = self._replaced[name]
            else:
                del vars(self._grid)[name]


@contextmanager
def using(grid: Grid) -> Iterator[GridPatch]:
    """Yield the grid's reference-counted patch. Its layers end when the last user exits."""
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
    """Return the grid's current top channel."""
    if isinstance(grid, Channel):
        return grid
    patch = patch_of(grid)
    return patch.channel if patch else lowest_channel(grid, grid)


class Stopwatch:
    """A monotonic clock for one wait on a grid, which stops during an outage.

    In an outage, the ServerApp reaches fewer than half of its nodes, so no deadline should expire.
    """

    def __init__(self, grid: Grid | Channel) -> None:
        self._channel = channel_of(grid)
        self._earlier_outages_s = self._channel.contact_times().stood_s

    @property
    def is_stopped(self) -> bool:
        """True during an outage."""
        return self.now() == -math.inf

    def now(self) -> float:
        """Return the time to compare with a deadline. It lags while an outage may be starting."""
        times = self._channel.contact_times()
        return times.until - (times.stood_s - self._earlier_outages_s)
