"""The client's side of a lease, during which one Flower message keeps the ClientApp running.

:mod:`...server_free.messages.leases` defines the messages.
"""

from .serving import (
    has_lease,
    if_server_is_silent,
    is_dismissed,
    send_interim,
    serve_lease,
)

__all__ = [
    "has_lease",
    "if_server_is_silent",
    "is_dismissed",
    "send_interim",
    "serve_lease",
]
