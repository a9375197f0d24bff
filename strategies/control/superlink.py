"""The ServerApp's lowest channel, which sends a model through Flower's SuperLink as one array.

The SuperLink locks its database while it registers arrays, so hundreds of them make the SuperNodes'
requests fail.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, TypeVar
from unittest.mock import patch

from flwr.app import ArrayRecord, ConfigRecord, Error, Message
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import ModError, WireError
from flwr_gossip.server_free.flower_internals import (
    REFUSES,
    ErrorCode,
    is_flowers,
    message_with,
    refuses_app,
)
from flwr_gossip.server_free.flower_internals.joined_arrays import JOINED, joined, separated
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.sites.invited import invited_name
from flwr_gossip.server_free.support.logs import format_list

from .channel import Channel, is_own_grid

T = TypeVar("T")


def lowest_channel(grid: Grid, methods: Any) -> Channel:
    """Return the bottom channel, which calls the grid's unpatched ``methods``."""
    return Channel(grid, methods) if is_own_grid(grid) else SuperLinkChannel(grid, methods)


class SuperLinkChannel(Channel):
    """Joins the arrays of the run's messages, and splits replies; see :mod:`.joined_arrays`."""

    def push_messages(self, messages: Iterable[Message]) -> list[Any]:
        """Send messages, and return their ids, with None for a refused message."""
        return _sent(super().push_messages, messages)

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        """Return the replies that have arrived."""
        return [_incoming(reply) for reply in super().pull_messages(*args, **kwargs)]


def joining_first_model(grid: Grid) -> AbstractContextManager[object]:
    """Return a context in which the old API's ``get_parameters`` also transfers a single array.

    If the site that Flower has picked refuses the app, the other sites are asked in turn.
    """
    if is_own_grid(grid):
        return nullcontext()
    send = grid.send_and_receive

    def send_and_receive(messages: Iterable[Message], **options: Any) -> list[Message]:
        messages, tried = list(messages), set()
        while True:
            replies = [_incoming(reply) for reply in _sent(partial(send, **options), messages)]
            if len(messages) != 1 or not any(map(refuses_app, replies)):
                return replies
            metadata = messages[0].metadata
            tried.add(metadata.dst_node_id)
            if not (untried := set(grid.get_node_ids()) - tried):
                sites = [invited_name(id) or f"Flower node {id}" for id in sorted(tried)]
                names = format_list(sites)
                raise ModError(f"no site gives the first model, since each of {names} {REFUSES}.")
            messages = [Message(messages[0].content, min(untried), metadata.message_type)]

    return patch.object(grid, "send_and_receive", send_and_receive)


def _sent(send: Callable[[list[Message]], T], messages: Iterable[Message]) -> T:
    """Call ``send`` with the messages, and again if an early reply has broken off their upload.

    A site that refuses the app replies without the message's content. The SuperLink then deletes
    that message, and rejects the rest of it. A second call uploads only what the others lack.
    """
    outgoing = _outgoing(messages)
    for _ in outgoing:
        try:
            return send(outgoing)
        except Exception as error:
            if not is_flowers(error, "ObjectPushError"):
                raise
    return send(outgoing)


def _outgoing(messages: Iterable[Message]) -> list[Message]:
    cache: dict[int, ArrayRecord] = {}
    sent = []
    for message in list(messages):  # the list keeps the records alive, whose ids key the cache
        if RECORD in message.content or message.metadata.message_type == "get_parameters":
            content = joined(message.content, cache)
            content[JOINED] = ConfigRecord()
            # The copy shares the original's metadata, into which Flower writes the message id.
            sent.append(message_with(content, message.metadata))
        else:
            sent.append(message)
    return sent


def _incoming(reply: Message) -> Message:
    if reply.has_error():
        return reply
    try:
        reply.content = separated(reply.content)
    except WireError as error:
        failure = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, str(error))
        return Message(error=failure, metadata=reply.metadata)  # type: ignore[call-overload, no-any-return]
    return reply
