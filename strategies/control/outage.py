"""Outages, in which the ServerApp hears fewer than half of its nodes."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging import INFO, WARNING

from ...server_free import outages
from ...server_free.errors import NoNodesLeft
from ...server_free.runs.events import Event
from ...server_free.support.logs import listed, log, time_text

RECOVERY_S = 180.0
"""The longest wait for the other nodes once half are back. A SuperNode keeps its old connection,
on which TCP tries again after as long as the outage has lasted, and at least every two minutes."""

START_S = 30.0
"""The time for a new lease, which adds to the wait after a shorter outage."""

REMINDER_S = 60.0
"""The log repeats what the run waits for after this time, and whenever that has doubled."""

STOP_S = 30.0
"""A run that the user stops waits only until its outage has lasted so long."""

WITHOUT_LINES_S = 600.0
"""The limit if no node has ever had a line. SuperNodes that were shut down look the same then."""


@dataclass(slots=True)
class StopRequests:
    """The user's requests to end the runs on one grid. Any thread may ask."""

    _sources: list[Callable[[], bool]] = field(default_factory=list)

    @contextmanager
    def following(self, is_stop_requested: Callable[[], bool]) -> Iterator[None]:
        """Ask this function during the block."""
        self._sources.append(is_stop_requested)
        try:
            yield
        finally:
            self._sources.remove(is_stop_requested)

    def __bool__(self) -> bool:
        return any(is_requested() for is_requested in list(self._sources))


@dataclass(slots=True)
class Outage:
    """Its times are on the monotonic clock."""

    began: float
    cause: str
    has_lines: bool
    ended: float | None = None
    _until: str = ""
    _event: Event | None = None
    _recovery_ends: float | None = None
    _remind_after_s: float = field(default_factory=lambda: REMINDER_S)

    @classmethod
    def begin(
        cls, began: float, unheard: Mapping[str, str], num_nodes: int, has_lines: bool
    ) -> Outage:
        """Log a new outage; ``unheard`` is the name of a node -> what is known to be wrong."""
        left_s = began + _longest_s(has_lines) - time.monotonic()
        until = time.strftime("%H:%M on %Y-%m-%d", time.localtime(time.time() + left_s))
        cause = f"the ServerApp hears {num_nodes - len(unheard)} of {num_nodes} nodes"
        name, reason = next(one for one in unheard.items() if one[1])
        text = (
            "Outage: %s. Its own network or the relay may be down, so none counts as failed. The "
            "run waits for %s until %s. For %s, %s."
        )
        log(WARNING, text, cause, listed(list(unheard)), until, name, reason)
        return cls(began, cause, has_lines, _until=until)

    @property
    def seconds(self) -> float:
        """Its duration so far."""
        return (time.monotonic() if self.ended is None else self.ended) - self.began

    def event(self, round: int) -> Event:
        """Return it for the run's records. The ``round`` of the first call counts."""
        now = time.monotonic()
        if self._event is None:
            self._event = Event.now("outage", round, cause=self.cause, since_s=now - self.began)
        return self._event if self.ended is None else self._event.over(since_s=now - self.ended)

    def is_over(
        self, unheard: Mapping[str, str], num_heard: int, has_half: bool, is_stopped: bool
    ) -> bool:
        """Return whether all nodes are back, or half are and the others have had their time.

        If that takes too long, or the run ``is_stopped``, it goes on with the nodes that are heard.
        Raises ``NoNodesLeft`` if there are none.
        """
        now, seconds = time.monotonic(), self.seconds
        if not has_half:
            self._recovery_ends = None
        elif self._recovery_ends is None:
            self._recovery_ends = now + min(RECOVERY_S, seconds + START_S)
        names = listed(list(unheard))
        has_recovered = self._recovery_ends is not None and (
            not unheard or now >= self._recovery_ends
        )
        is_too_long = seconds >= (STOP_S if is_stopped else _longest_s(self.has_lines))
        if has_recovered or (is_too_long and num_heard):
            self.ended = now
            without = f", without {names}" if unheard else ""
            log(INFO, "The outage is over after %s%s.", time_text(seconds), without)
            return True
        if is_too_long:
            raise NoNodesLeft(
                f"the ServerApp has not heard {names} for {time_text(seconds)}. Check its "
                "network, the relay and these sites."
            )
        if seconds >= self._remind_after_s:
            self._remind_after_s = 2 * seconds
            text = "Outage: still waiting for %s after %s, at most until %s."
            log(INFO, text, names, time_text(seconds), self._until)
        return False


class OutageHistory:
    """The outages on one grid. Any thread may call its methods.

    Attributes
    ----------
    current : Outage | None
        The one that goes on.
    calm_since : float
        The time at which the latest one has ended.
    """

    def __init__(self) -> None:
        self.current: Outage | None = None
        self.calm_since = -math.inf
        self._lock = threading.Lock()
        self._stood_s = 0.0  # in earlier outages
        self._news: list[Outage] = []

    def begin(self, outage: Outage) -> None:
        """Make this outage the current one."""
        with self._lock:
            self.current = outage
            self._news.append(outage)

    def end(self, outage: Outage, now: float) -> None:
        """Note that the current outage is over."""
        with self._lock:
            self._stood_s += outage.seconds
            self._news.append(outage)
            self.current, self.calm_since = None, now

    def has_any(self, since: float) -> bool:
        """Return whether there has been an outage at any time ``since`` then."""
        with self._lock:
            return self.current is not None or self.calm_since >= since

    @property
    def stood_s(self) -> float:
        """The seconds of all outages so far."""
        with self._lock:
            return self._stood_s + (self.current.seconds if self.current else 0.0)

    def take_events(self, round: int, is_last: bool = False) -> tuple[Event, ...]:
        """Return the outages that have begun or ended since the last call, ahead of ``round``.

        A run can have all its replies before the nodes count as back. So if this call ``is_last``,
        the current outage ends with the run.
        """
        with self._lock:
            news, self._news = self._news, []
            events = tuple(outage.event(round) for outage in news)
            if is_last and self.current:
                return (*events, self.current.event(round).over())
            return events


def _longest_s(has_lines: bool) -> float:
    return outages.OUTAGE_S if has_lines else min(outages.OUTAGE_S, WITHOUT_LINES_S)
