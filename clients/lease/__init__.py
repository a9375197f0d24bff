"""The client's side of a lease; see :mod:`...server_free.leases`."""

from .serving import has_lease, send_interim, serve_lease

__all__ = ["has_lease", "send_interim", "serve_lease"]
