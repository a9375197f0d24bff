"""Condenses a failed ClientApp's error reply into one line, with the cause and a remedy.

The ServerApp uses this while nodes join and train. A real site sends only the type and location of
an exception. Flower's simulation surrounds its text with the tracebacks of two processes, and only
one line names the cause.
"""

from __future__ import annotations

import re

from flwr.app import Error

from flwr_gossip.server_free.errors import ModError
from flwr_gossip.server_free.flower_internals import REFUSES, ErrorCode
from flwr_gossip.server_free.options.needs_server import why_unsupported
from flwr_gossip.server_free.support.logs import sanitize

_MAX_REASON = 400
_WRAPPED = re.compile(r"<class '(?:[\w.]+\.)?(\w+)'>:<'(.*)'>", re.DOTALL)
_RAISED = re.compile(r"(?:[a-z_]\w*\.)*[A-Z]\w*(?::.*)?$")
_NO_EVALUATE = re.compile(r"No evaluate function registered|not implement `evaluate`")
_NO_RECORD = re.compile(r"(KeyError|Message): '(arrays|config|fitins\.\w+)'")
_CAUSE = "\nThe above exception was the direct cause"

NO_MOD = (
    "Its ClientApp must be made with app = ClientApp(mods=[gossip_mod]) in client_app.py "
    "(from flwr_gossip.clients import gossip_mod), gossip_mod first."
)

NO_EVALUATE = "Write one with @app.evaluate() above it, or set fraction_evaluate=0."


def reason_of(error: Error) -> str:
    """Return the reason for a client's failure as one line."""
    if error.code == ErrorCode.INVALID_FAB:  # Flower says only that it "could not be verified"
        return f"it {REFUSES}"
    text = error.reason or f"error code {error.code}"
    inner, trace, _ = text.partition(_CAUSE)
    if trace:  # a traceback from another process: the exception follows the last frame
        lines = inner.splitlines()
        frame = max((n for n, line in enumerate(lines) if line.startswith('  File "')), default=-1)
        raised = [line for line in lines[frame + 1 :] if _RAISED.match(line)]
        text = raised[0] if raised else inner
    elif wrapped := _WRAPPED.fullmatch(text):
        text = f"{wrapped[1]}: {wrapped[2]}"
    return sanitize(" ".join(text.split()), _MAX_REASON)


def at_first_contact(node: str, error: Error, is_loaded: bool = False) -> ModError:
    """Return the error for a node that failed on its first message.

    The error gives specific advice only if the cause is evident. ``gossip_mod`` answers the first
    message itself, so the mod is missing if the app fails although it is known to have been
    imported (``is_loaded``), or has looked for a model in the message.
    """
    if error.code == ErrorCode.INVALID_FAB:
        return ModError(f"{node} {REFUSES}.")
    reason = reason_of(error)
    advice = "See the log of its SuperNode."
    if error.code in (ErrorCode.LOAD_CLIENT_APP_EXCEPTION, ErrorCode.CLIENT_APP_CRASHED):
        return ModError(f"{node} could not start its ClientApp: {reason}. {advice}")
    if "No module named" in reason or "ModuleNotFoundError" in reason:
        advice = "Install that package there; on a cluster, on every machine."
    elif "No train function registered" in reason:
        advice = "Its ClientApp needs a train function: write @app.train() above it."
    elif is_loaded or _NO_RECORD.search(reason):
        advice = NO_MOD
    return ModError(
        f"{node} failed at first contact: {reason}. {why_unsupported(reason) or advice}"
    )


def lacks_evaluate(reason: str) -> bool:
    """Return whether a node failed to evaluate because its app has no evaluate function."""
    return _NO_EVALUATE.search(reason) is not None
