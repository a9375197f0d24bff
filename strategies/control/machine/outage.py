"""Tracks an outage, in which the ServerApp reaches fewer than half of its nodes.

The fault is then probably at the ServerApp or a relay, so the run waits instead of dropping nodes.
The failure detector starts an outage; this module decides when it ends, and what to log.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from logging import INFO, WARNING

from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.support.logs import format_list, time_text

from .actions import Action, Log, RecordOutage

RECOVERY_S = 180.0
"""The longest wait for the other nodes once half are back.

A SuperNode keeps its old connection, on which TCP's backoff is as long as the outage has lasted, up
to two minutes.
"""

START_S = 30.0
"""The time to start a new lease, which adds to the wait after a short outage."""

REMINDER_S = 60.0
"""The first reminder is logged after this time, and another whenever the duration has doubled."""

STOP_S = 30.0
"""The limit on an outage if the user has asked to stop the run."""

NEVER_CONNECTED_S = 600.0
"""The limit if no node has ever connected. SuperNodes that were shut down look the same then."""


@dataclass(slots=True)
class Outage:
    """One outage. ``started_at`` is monotonic, and ``wall_time`` is its start as Unix time."""

    started_at: float
    wall_time: float
    cause: str
    has_connections: bool
    is_over: bool = False
    _recovery_ends: float | None = None
    _reminded_after_s: float = 0.0

    def announcement(self, unheard: Mapping[str, str]) -> list[Action]:
        """Return the actions that report the outage; ``unheard`` maps names to known errors."""
        name, reason = next(pair for pair in unheard.items() if pair[1])
        text = (
            f"Outage: {self.cause}. Its own network or the relay may be down, so none counts as "
            f"failed. The run waits for {format_list(list(unheard))} until {self._until}. For "
            f"{name}, {reason}."
        )
        return [Log(WARNING, text), RecordOutage(self.started_at, self.cause)]

    def follow(
        self,
        now: float,
        unheard: Sequence[str],
        num_responsive: int,
        has_half: bool,
        is_stopped: bool,
    ) -> list[Action]:
        """End the outage if all nodes are back, or half are and the wait for the rest is over.

        If the outage reaches its limit, which ``is_stopped`` shortens, the run continues with the
        responsive nodes. Raises ``NoNodesLeft`` if there are none. Returns the actions that report
        the progress.
        """
        seconds = now - self.started_at
        if not has_half:
            self._recovery_ends = None
        elif self._recovery_ends is None:
            self._recovery_ends = now + min(RECOVERY_S, seconds + START_S)
        names, duration = format_list(unheard), time_text(seconds)
        has_recovered = self._recovery_ends is not None and (
            not unheard or now >= self._recovery_ends
        )
        is_too_long = seconds >= (STOP_S if is_stopped else self._longest_s)
        if has_recovered or (is_too_long and num_responsive):
            self.is_over = True
            without = f", without {names}" if unheard else ""
            text = f"The outage is over after {duration}{without}."
            return [Log(INFO, text), RecordOutage(now, self.cause, is_over=True)]
        if is_too_long:
            raise NoNodesLeft(
                f"the ServerApp has not heard {names} for {duration}. Check its network, the "
                "relay and these sites."
            )
        if seconds < max(REMINDER_S, 2 * self._reminded_after_s):
            return []
        self._reminded_after_s = seconds
        text = f"Outage: still waiting for {names} after {duration}, at most until {self._until}."
        return [Log(INFO, text)]

    @property
    def _longest_s(self) -> float:
        return (
            outages.OUTAGE_S if self.has_connections else min(outages.OUTAGE_S, NEVER_CONNECTED_S)
        )

    @property
    def _until(self) -> str:
        return f"{datetime.fromtimestamp(self.wall_time + self._longest_s):%H:%M on %Y-%m-%d}"
