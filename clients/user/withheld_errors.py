"""Keeps the texts of the user's errors at a real site, since they may quote its data.

The coordinator gets an exception's type, file and line, and the full text goes to the site's log.
This package's errors keep their texts, except for what they quote of another error. So do the few
phrases of Flower on which the ServerApp acts.

A real site is a ClientApp under a SuperNode, unless ``run --local`` has started that. Neither a
message nor the run config has a say in this.
"""

from __future__ import annotations

import os
from logging import ERROR

from flwr.app import Error, Message

from flwr_gossip.server_free.errors import GossipError, causes, one_line
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.flower_internals.client_process import intercept_replies
from flwr_gossip.server_free.sites.approved_site import TRIAL_VARIABLE, is_approving
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.process_role import is_under_supernode
from flwr_gossip.server_free.support.tracebacks import (
    is_from_app_code,
    is_raised_by_us,
    location_in_app,
    with_location,
)

# Decided once, since a script's command in the run config can set environment variables.
_IS_REAL_SITE = is_under_supernode() and not os.environ.get(TRIAL_VARIABLE)

_NOTE = "its text is only in the site's log"
_WITHHELD_REPLY = f"an error reply; {_NOTE}"
_PHRASES = (
    "No train function registered",
    "No evaluate function registered",
    "Client does not implement `evaluate`",
    # An app without gossip_mod looks for a model in our first message.
    "KeyError: 'arrays'",
    "KeyError: 'config'",
    "KeyError: 'fitins.parameters'",
)


class OwnError(Error):
    """An error reply without text from the user's code, which needs no redaction."""


def withholds_errors() -> bool:
    """Return whether this process belongs to a real site."""
    return _IS_REAL_SITE or is_approving()


def withheld_error(error: BaseException) -> str:
    """Return an exception's redacted text, or "" if the coordinator may see the full text."""
    if not withholds_errors():
        return ""
    if isinstance(error, OSError) and not any(map(is_from_app_code, causes(error))):
        return ""  # such as a full disk
    # Other errors in our code, such as NumPy's, may quote what the user's function has returned.
    if not (isinstance(error, GossipError) and is_raised_by_us(error)):
        return _summary(error)
    quoted = next(filter(_has_users_text, causes(error)), None)
    if quoted is None:
        return ""
    for quotation in (with_location(quoted), one_line(quoted), repr(str(quoted))):
        if quotation and quotation in str(error):
            return str(error).replace(quotation, _summary(quoted))
    return _summary(quoted)  # it may be quoted in another form


def reply_text(text: str) -> str:
    """Return the text of the user's error reply, redacted at a real site."""
    if not withholds_errors() or text in (_WITHHELD_REPLY, *_PHRASES):
        return text
    log(ERROR, "The ClientApp has replied with an error: %s", text)
    return _phrase_in(text) or _WITHHELD_REPLY


def screened(reply: Message) -> Message:
    """Return a reply of the user's code, with any error text redacted at a real site."""
    if not withholds_errors():
        return reply
    if reply.has_error():
        if not isinstance(reply.error, OwnError):
            reply.error = OwnError(reply.error.code, reply_text(reply.error.reason or ""))
    elif reply.has_content():
        # A Client of the older API reports an error in the Status of its result.
        for name, record in reply.content.config_records.items():
            if name.endswith("res.status") and record.get("code") and "message" in record:
                record["message"] = reply_text(str(record["message"]))
    return reply


def error_reply(error: Exception, message: Message) -> Message:
    """Log an exception of the ClientApp, and return the reply that Flower would send for it."""
    log(ERROR, "ClientApp raised an exception", exc_info=error)
    reason = withheld_error(error) or f"{type(error)}:<'{error}'>"
    reason = reason.encode(errors="backslashreplace").decode()
    return Message(OwnError(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)


def screen_flowers_replies() -> None:
    """At a real site, also redact the errors that do not pass ``gossip_mod``, as at import."""
    if _IS_REAL_SITE:
        intercept_replies(_in_place_of_flowers, screened)


def _in_place_of_flowers(raised: BaseException, error: Error) -> Error:
    if error.code == ErrorCode.LOAD_CLIENT_APP_EXCEPTION:  # Flower has a fixed text for this
        return OwnError(error.code, error.reason)
    return OwnError(error.code, withheld_error(raised) or error.reason)


def _has_users_text(error: BaseException) -> bool:
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        return False
    # A SyntaxError has no frame in its file.
    is_from_app = is_from_app_code(error) or isinstance(error, SyntaxError)
    return is_from_app and not is_raised_by_us(error)


def _summary(error: BaseException) -> str:
    location = location_in_app(error)
    if phrase := _phrase_in(one_line(error)):
        return f"{phrase}{location}"
    return f"{type(error).__name__}{location}; {_NOTE}"


def _phrase_in(text: str) -> str:
    return next((phrase for phrase in _PHRASES if phrase in text), "")
