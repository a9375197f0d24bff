"""Keeps the connections of a closed peer client for the next one.

Under a lease each round has a client of its own. Without this, each would shake hands with all its
neighbours and ask for their challenges, and with overlap it would start a process.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Protocol, TypeVar, cast


class Spare(Protocol):
    """Something that a closed client has left. It has one owner at a time."""

    def close(self) -> None:
        """Free it."""


S = TypeVar("S", bound=Spare)


class ResourceCache:
    """Holds at most one spare of each class. Any thread may call its methods."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._held: dict[type, Spare] = {}
        self._is_closed = False

    def put(self, spare: Spare) -> None:
        """Take over ``spare``, and close the one that it replaces."""
        surplus: Spare | None = spare
        with self._lock:
            if not self._is_closed:
                surplus = self._held.get(type(spare))
                self._held[type(spare)] = spare
        if surplus is not None:
            surplus.close()

    def take(self, kind: type[S]) -> S | None:
        """Hand over the spare of this class, if there is one."""
        with self._lock:
            return cast(S | None, self._held.pop(kind, None))

    def close(self) -> None:
        """Close all spares, also those that come later."""
        with self._lock:
            self._is_closed = True
            held, self._held = self._held, {}
        for spare in held.values():
            spare.close()


current_resource_cache: ContextVar[ResourceCache | None] = ContextVar("spares", default=None)


@contextmanager
def keep_connections() -> Iterator[None]:
    """Let each client that this thread connects in the block take over from the previous one."""
    spares = ResourceCache()
    token = current_resource_cache.set(spares)
    try:
        yield
    finally:
        current_resource_cache.reset(token)
        spares.close()
