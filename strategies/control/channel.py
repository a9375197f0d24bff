"""The channel to the nodes: Flower's way, or a layer on top of it such as the leases."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from flwr.app import Message
from flwr.serverapp import Grid


def is_own_grid(grid: Grid) -> bool:
    """Return whether a grid is one of this package's, which run a fixed number of nodes here."""
    return hasattr(grid, "num_nodes")


class ContactTimes(NamedTuple):
    """The times from which a deadline that stands still in outages follows."""

    until: float
    """The time up to which it is known that there was no new one; minus infinity during one."""
    stood_s: float = 0.0
    """The seconds of all outages so far."""


class Channel:
    """Flower's way, through the methods of what lies ``below``: the grid, or a lower layer.

    It has no leases, so it knows no interim replies and no outages.
    """

    def __init__(self, grid: Grid, below: Any) -> None:
        self.grid = grid
        self._below = below

    def get_node_ids(self) -> list[int]:
        """Return the nodes that take messages."""
        return list(self._below.get_node_ids())

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids; None for one that is refused."""
        return list(self._below.push_messages(messages))

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        """Return the replies that have arrived; the arguments differ between Flower's releases."""
        return list(self._below.pull_messages(*args, **kwargs))

    def send_and_receive(self, messages: Iterable[Message], *args: Any, **kwargs: Any) -> Any:
        """Send messages, and return the replies that arrive within ``timeout`` seconds."""
        return self._below.send_and_receive(messages, *args, **kwargs)

    def wait(self, message_ids: Collection[str], timeout_s: float) -> None:
        """Wait for this time, or until there is news of one of these messages."""
        time.sleep(timeout_s)

    def forget(self, message_ids: Collection[str]) -> None:
        """Take note that nobody waits for the replies to these messages."""

    def take_interim(self, message_ids: Iterable[str]) -> list[Message]:
        """Return what nodes have sent ahead of their replies to these messages; each only once."""
        return []

    def take_join_replies(self) -> list[Message]:
        """Return the replies to the join requests that the channel has sent by itself."""
        return []

    def contact_times(self) -> ContactTimes:
        """Return the times for deadlines. Only leases can tell an outage."""
        return ContactTimes(time.monotonic())

    def end(self) -> None:
        """Take note that the last run on the grid has ended."""

    @property
    def is_needed(self) -> bool:
        """True if the project's calls must take this channel even after :meth:`end`."""
        return False

    def close(self) -> None:
        """End at once, without a further reply."""
