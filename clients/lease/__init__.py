"""The client's side of a lease; see :mod:`...server_free.leases`."""

from .serving import has_lease, is_dismissed, send_interim, serve_lease, server_silent_s, told

__all__ = ["has_lease", "is_dismissed", "send_interim", "serve_lease", "server_silent_s", "told"]
