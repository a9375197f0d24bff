"""Flower's message path, as the ServerApp uses it while nodes have leases.

It shields the messages of nodes that are only temporarily offline, and reports each node's reply to
the failure detector as a sign of life.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any

from flwr.app import Message

from flwr_gossip.strategies.nodes.joining import OFFLINE

from .channel import Channel, is_own_grid
from .machine.control import Control

_NODES_S = 2.0
"""Seconds for which the node list is cached. Flower takes a minute to detect an offline node."""


class FlowerChannel(Channel):
    """The channel below the leases. ``step`` gives locked access to their state machine.

    Up to Flower 1.42, pulling the reply of an offline node creates an error reply and deletes the
    message, so that the real reply is refused later. Such pulls are skipped for nodes that may
    return.
    """

    def __init__(self, below: Channel, step: Callable[[], AbstractContextManager[Control]]) -> None:
        super().__init__(below.grid, below)
        self._step = step
        self._online: tuple[float, list[int]] | None = None  # (time of the query, node ids)
        self._nodes: dict[str, int] = {}  # unanswered message's id -> node id

    def online(self, age_s: float = _NODES_S) -> list[int]:
        """Return the nodes that are online, from a cache that is at most ``age_s`` old."""
        cached = self._online
        is_local = is_own_grid(self.grid)
        if is_local or cached is None or time.monotonic() - cached[0] >= age_s:
            cached = self._online = time.monotonic(), super().get_node_ids()
        return cached[1]

    def get_node_ids(self) -> list[int]:
        """Return the nodes from which a reply may still come."""
        online = self.online()
        with self._step() as control:
            return list(control.detector.awaited().union(online))

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids."""
        messages = list(messages)
        ids = super().push_messages(messages)
        self._nodes.update({m.metadata.message_id: m.metadata.dst_node_id for m in messages})
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        online = self.online(age_s=0.0)
        with self._step() as control:
            skipped = control.detector.awaited().difference(online)
            skipped |= control.detector.may_go_offline(control.now)
        to_pull = [id for id in message_ids if self._nodes.get(id) not in skipped]
        replies = super().pull_messages(to_pull) if to_pull else []
        for reply in replies:
            node_id = self._nodes.pop(reply.metadata.reply_to_message_id, None)
            if node_id is not None and is_from_node(reply):
                with self._step() as control:
                    control.detector.add_reply(control.now, node_id)
        return replies


def is_from_node(reply: Message) -> bool:
    """Return whether a SuperNode sent this reply, rather than the SuperLink on its behalf."""
    return not reply.has_error() or reply.error.code not in OFFLINE
