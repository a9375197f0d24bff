"""Recognizes a message's sender, and the errors that Flower sends in place of a reply."""

from __future__ import annotations

from flwr.app import Error, Message

REFUSES = (
    "refuses this run, whose code or run config it has not approved. With join --app, its log "
    "names the files or keys that differ"
)
"""The text that follows a site's name in a message, if the site replied with ``INVALID_FAB``."""

_SUPERLINK = 1
"""The node id of the ServerApp's messages. Messages that never pass a SuperLink may have 0."""


class ErrorCode:
    """The codes of ``Error``. They travel between Flower's releases, so they cannot change."""

    UNKNOWN = 0
    LOAD_CLIENT_APP_EXCEPTION = 1
    CLIENT_APP_RAISED_EXCEPTION = 2
    MESSAGE_UNAVAILABLE = 3
    REPLY_MESSAGE_UNAVAILABLE = 4
    NODE_UNAVAILABLE = 5
    MOD_FAILED_PRECONDITION = 6
    INVALID_FAB = 7
    CLIENT_APP_CRASHED = 8


def is_from_other_node(message: Message) -> bool:
    """Return whether a SuperNode has sent a message, and not the ServerApp."""
    return message.metadata.src_node_id > _SUPERLINK


def crashed() -> Error:
    """Return the error for a ClientApp that has died. Up to 1.42, Flower itself sends one."""
    return Error(ErrorCode.CLIENT_APP_CRASHED, "its process has died")


def refuses_app(reply: Message) -> bool:
    """Return whether a SuperNode has refused the app, so that retrying is pointless."""
    return reply.has_error() and reply.error.code == ErrorCode.INVALID_FAB


def unavailable(message: Message, reason: str = "the node is offline") -> Message:
    """Return an error reply to a message that its node cannot get.

    Up to Flower 1.42, the SuperLink creates the same reply itself.
    """
    return Message(Error(ErrorCode.NODE_UNAVAILABLE, reason), reply_to=message)
