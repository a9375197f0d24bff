"""Caches a closed peer client's connections and other resources (*spares*) for the next client.

Under a lease, each order has a new peer client. Without the cache, each client would repeat the TLS
and authentication handshakes with all its neighbours, and with overlap it would start a process.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol, TypeVar, cast


class Spare(Protocol):
    """A reusable resource that a closed client has left. It has one owner at a time."""

    def close(self) -> None:
        """Release the resource."""


S = TypeVar("S", bound=Spare)


class ResourceCache:
    """Holds at most one spare of each class. Any thread may call its methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._spares: dict[type, Spare] = {}
        self._is_closed = False

    def put(self, spare: Spare) -> None:
        """Cache ``spare``, and close the previous spare of its class."""
        evicted: Spare | None = spare
        with self._lock:
            if not self._is_closed:
                evicted = self._spares.get(type(spare))
                self._spares[type(spare)] = spare
        if evicted is not None:
            evicted.close()

    def take(self, kind: type[S]) -> S | None:
        """Remove and return the spare of class ``kind``, or None."""
        with self._lock:
            return cast(S | None, self._spares.pop(kind, None))

    def close(self) -> None:
        """Close all spares. A spare that is added later is closed at once."""
        with self._lock:
            self._is_closed = True
            spares, self._spares = self._spares, {}
        for spare in spares.values():
            spare.close()


current_resource_cache: ContextVar[ResourceCache | None] = ContextVar("spares", default=None)


@contextmanager
def keep_connections() -> Iterator[None]:
    """Let the clients that this thread connects within the block share a resource cache."""
    cache = ResourceCache()
    token = current_resource_cache.set(cache)
    try:
        yield
    finally:
        current_resource_cache.reset(token)
        cache.close()
