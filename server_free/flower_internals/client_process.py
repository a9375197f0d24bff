"""Intercepts the replies of the process in which a SuperNode runs a ClientApp.

Flower itself answers for an app that fails at import, in its lifespan or outside all mods, and
quotes the exception. No mod sees that reply.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from flwr.app import Error, Message

from .lookup import module_at, warn_missing

_MODULE = "flwr.supernode.runtime.run_clientapp"


def intercept_replies(
    error_for: Callable[[BaseException, Error], Error], screen: Callable[[Message], Message]
) -> None:
    """Patch this process to pass its reply through ``screen``.

    If the app raises, ``error_for`` gets the exception and Flower's error, and returns the error
    to send.
    """
    module: Any = module_at(_MODULE)
    if not (hasattr(module, "push_message") and hasattr(module, "Error")):
        warn_missing(
            f"{_MODULE}.push_message", "Withholding the texts of errors outside gossip_mod"
        )
        return
    push = module.push_message

    def make_error(code: int, reason: str | None = None) -> Error:
        raised = sys.exception()  # Flower makes the error while it handles the exception
        return error_for(raised, Error(code, reason)) if raised else Error(code, reason)

    def push_screened(client: Any, message: Message, *args: Any, **kwargs: Any) -> Any:
        return push(client, screen(message), *args, **kwargs)

    module.Error = make_error
    module.push_message = push_screened
