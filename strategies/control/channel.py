"""The interface through which the ServerApp sends messages and pulls replies.

Channels are stacked on Flower's ``Grid``; subclasses add features such as leases. An *outage* is a
period in which the ServerApp reaches fewer than half of its nodes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from flwr.app import Message
from flwr.serverapp import Grid


def is_own_grid(grid: Grid) -> bool:
    """Return whether ``grid`` is this package's own, with a fixed number of local nodes."""
    return hasattr(grid, "num_nodes")


class ContactTimes(NamedTuple):
    """The times needed to suspend a deadline during outages."""

    until: float
    """The time up to which a new outage is ruled out; minus infinity during an outage."""
    stood_s: float = 0.0
    """The total duration of all outages so far."""


class Channel:
    """The base channel, which delegates to ``below``: the grid, or a lower layer.

    It has no leases, so it gets no interim replies and detects no outages.
    """

    def __init__(self, grid: Grid, below: Any) -> None:
        self.grid = grid
        self._below = below

    def get_node_ids(self) -> list[int]:
        """Return the ids of the nodes that accept messages."""
        return list(self._below.get_node_ids())

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids, with None for a refused message."""
        return list(self._below.push_messages(messages))

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        """Return the replies that have arrived; the arguments differ between Flower's releases."""
        return list(self._below.pull_messages(*args, **kwargs))

    def send_and_receive(self, messages: Iterable[Message], *args: Any, **kwargs: Any) -> Any:
        """Send messages, and return the replies that arrive within ``timeout`` seconds."""
        return self._below.send_and_receive(messages, *args, **kwargs)

    def wait(self, message_ids: Collection[str], timeout_s: float) -> None:
        """Block for ``timeout_s``, or until there is news about one of these messages."""
        time.sleep(timeout_s)

    def forget(self, message_ids: Collection[str]) -> None:
        """Stop expecting replies to these messages."""

    def take_interim(self, message_ids: Iterable[str]) -> list[Message]:
        """Return and remove the replies that nodes have sent ahead of their final replies."""
        return []

    def take_join_replies(self) -> list[Message]:
        """Return the replies to the join requests that the channel has sent by itself."""
        return []

    def contact_times(self) -> ContactTimes:
        """Return the times needed to suspend deadlines. Only leases can detect an outage."""
        return ContactTimes(time.monotonic())

    def end(self) -> None:
        """Notify the channel that the last run on the grid has ended."""

    @property
    def is_needed(self) -> bool:
        """True if the project's calls must take this channel even after :meth:`end`."""
        return False

    def close(self) -> None:
        """Shut down immediately, without delivering further replies."""
