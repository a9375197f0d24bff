"""Redacts the user's error messages at a site with ``join --app``, since they may quote its data.

The coordinator gets only an exception's type, and the full text goes to the site's log. This
package's errors are not redacted, nor are the few Flower phrases on which the ServerApp acts.
"""

from __future__ import annotations

from logging import ERROR

from flwr.app import Error, Message

from flwr_gossip.server_free.errors import GossipError, causes
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.sites.approved_site import is_approving
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import is_from_app_code

_REDACTED = "(its text is only in the site's log)"
_PHRASES = (
    "No train function registered",
    "No evaluate function registered",
    "Client does not implement `evaluate`",
)


class OwnError(Error):
    """An error reply without text from the user's code, which needs no redaction."""


def withheld_error(error: BaseException) -> str:
    """Return an exception's redacted text, or "" if the coordinator may see the full text."""
    if not is_approving():
        return ""
    from_app = [cause for cause in causes(error) if is_from_app_code(cause)]
    if isinstance(error, GossipError) and not from_app:
        return ""
    # This package's errors about a script quote the exception that caused them.
    raised = next((cause for cause in from_app if not isinstance(cause, GossipError)), error)
    return _redact(str(error), type(raised).__name__)


def reply_text(text: str) -> str:
    """Return the text of the user's error reply, redacted if this site requires it."""
    if not is_approving():
        return text
    log(ERROR, "The ClientApp has replied with an error: %s", text)
    return _redact(text, "an error reply")


def screened(reply: Message) -> Message:
    """Return a reply of the user's code, with any error text redacted if necessary."""
    if is_approving() and reply.has_error() and not isinstance(reply.error, OwnError):
        reply.error = OwnError(reply.error.code, reply_text(reply.error.reason or ""))
    return reply


def error_reply(error: Exception, message: Message) -> Message:
    """Log an exception of the ClientApp, and return the reply that Flower would send for it."""
    log(ERROR, "ClientApp raised an exception", exc_info=error)
    reason = withheld_error(error) or f"{type(error)}:<'{error}'>"
    reason = reason.encode(errors="backslashreplace").decode()
    return Message(OwnError(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)


def _redact(text: str, kind: str) -> str:
    return next((phrase for phrase in _PHRASES if phrase in text), f"{kind} {_REDACTED}")
