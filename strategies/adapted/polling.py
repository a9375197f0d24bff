"""A grid on which Flower's loop may poll for replies, instead of calling ``send_and_receive``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from uuid import uuid4

from flwr.app import Message, MessageType

from ...server_free.flower_internals import set_message_id, unavailable


class PolledGrid:
    """Passes a pushed round to ``send_and_receive`` of ``grid``, and keeps the replies for a pull.

    From 1.43 on, Flower's loop notices by itself that a node has left, while it waits for replies.
    A round of ``serverless`` is a single call, however that loop sends its messages.
    """

    def __init__(self, grid: Any) -> None:
        self._grid = grid
        self._replies: dict[str, Message] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Run the round. Each message gets a reply, so that the loop never waits in vain."""
        messages = list(messages)
        kinds = {message.metadata.message_type for message in messages}
        if not kinds <= {MessageType.TRAIN, MessageType.EVALUATE}:
            return list(self._grid.push_messages(messages))
        replies = {one.metadata.src_node_id: one for one in self._grid.send_and_receive(messages)}
        ids = []
        for message in messages:
            ids.append(uuid4().hex)
            set_message_id(message, ids[-1])
            self._replies[ids[-1]] = _reply_to(message, replies.get(message.metadata.dst_node_id))
        return ids

    def pull_messages(
        self,
        reply_to_message_ids: Iterable[str] | None = None,
        *,
        message_ids: Iterable[str] | None = None,
    ) -> Iterable[Message]:
        """Return the replies to these messages, by default to all; each only once."""
        wanted = message_ids if reply_to_message_ids is None else reply_to_message_ids
        ids = list(self._replies if wanted is None else wanted)
        others = [one for one in ids if one not in self._replies]
        replies = [self._replies.pop(one) for one in ids if one in self._replies]
        if wanted is None and not replies:
            return list(self._grid.pull_messages())
        return [*replies, *(self._grid.pull_messages(others) if others else ())]


def _reply_to(message: Message, reply: Message | None) -> Message:
    if reply is None:
        return unavailable(message)
    if reply.has_error():
        return Message(reply.error, reply_to=message)
    return Message(reply.content, reply_to=message)
