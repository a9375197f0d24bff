"""The client's side of a lease, during which one Flower message keeps the ClientApp running.

:mod:`...server_free.messages.leases` defines the messages.
"""

from .serving import (
    check_run,
    has_lease,
    if_server_is_silent,
    is_dismissed,
    send_interim,
    serve_lease,
)

__all__ = [
    "check_run",
    "has_lease",
    "if_server_is_silent",
    "is_dismissed",
    "send_interim",
    "serve_lease",
]
