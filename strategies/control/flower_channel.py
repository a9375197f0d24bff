"""The way through Flower, beside the leases."""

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
"""The age up to which the list of nodes is used again. Flower takes a minute to miss a node."""


class FlowerChannel(Channel):
    """The channel under the leases. It waits for nodes that may return.

    Up to Flower 1.42, a request for the reply of an offline node creates an error in its place and
    deletes the message, so that the real reply is refused later. Such a request is left out.
    """

    def __init__(self, below: Channel, step: Callable[[], AbstractContextManager[Control]]) -> None:
        super().__init__(below.grid, below)
        self._step = step
        self._online: tuple[float, list[int]] | None = None  # with the time
        self._nodes: dict[str, int] = {}  # by the ids of their unanswered messages

    def online(self, age_s: float = _NODES_S) -> list[int]:
        """Return the nodes that are online, without asking a SuperLink that was just asked."""
        known = self._online
        is_local = is_own_grid(self.grid)
        if is_local or known is None or time.monotonic() - known[0] >= age_s:
            known = self._online = time.monotonic(), super().get_node_ids()
        return known[1]

    def get_node_ids(self) -> list[int]:
        """Return the nodes from which a reply may still come."""
        online = self.online()
        with self._step() as control:
            return list(control.detector.awaited().union(online))

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids."""
        messages = list(messages)
        ids = super().push_messages(messages)
        self._nodes.update({one.metadata.message_id: one.metadata.dst_node_id for one in messages})
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived."""
        online = self.online(age_s=0.0)
        with self._step() as control:
            spared = control.detector.awaited().difference(online)
            spared |= control.detector.may_go_offline(control.now)
        wanted = [one for one in message_ids if self._nodes.get(one) not in spared]
        replies = super().pull_messages(wanted) if wanted else []
        for reply in replies:
            node_id = self._nodes.pop(reply.metadata.reply_to_message_id, None)
            if node_id is not None and is_from_node(reply):
                with self._step() as control:
                    control.detector.add_reply(control.now, node_id)
        return replies


def is_from_node(reply: Message) -> bool:
    """Return whether a SuperNode has sent this reply, and not the SuperLink in its place."""
    return not reply.has_error() or reply.error.code not in OFFLINE
