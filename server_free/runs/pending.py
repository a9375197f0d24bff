"""Progress estimates during a long segment, for ``flwr-gossip watch`` and ``stop``.

A segment (the rounds of one order) may take minutes. A stop waits for its end, and without leases
so do the reports. So the ServerApp writes the expected duration to the run folder.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import msgspec

from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.support.logs import time_text

PENDING = "pending.json"


class PendingSegment(msgspec.Struct, frozen=True):
    """Rounds ``first`` to ``last``, which began at a Unix time and take about ``seconds``."""

    first: int
    last: int
    began: float
    seconds: float

    def seconds_left(self, now: float) -> float:
        """Return the expected time until the nodes report; negative if they are late."""
        return self.began + self.seconds - now

    def describe(self, now: float) -> str:
        """Return the estimated progress at the Unix time ``now``, in one line."""
        remaining_s = self.seconds_left(now)
        rounds = f"rounds {self.first} to {self.last} are in progress"
        if not remaining_s > 0:
            return f"{rounds}, and take {time_text(-remaining_s)} longer than expected so far"
        share = (now - self.began) / self.seconds if now > self.began else 0.0
        round = self.first + int(share * (self.last - self.first + 1))
        return f"{rounds}: about round {round}, done in about {time_text(remaining_s)}"


def write_pending(folder: Path, segment: PendingSegment | None) -> None:
    """Record the segment in progress, or that there is none; a failure never ends the run."""
    with suppress(OSError):
        if segment is None:
            (folder / PENDING).unlink(missing_ok=True)
        else:
            write_atomic(folder / PENDING, [msgspec.json.encode(segment)])


def read_pending(folder: Path) -> PendingSegment | None:
    """Return the segment in progress; None without a valid file, as during a short segment."""
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((folder / PENDING).read_bytes(), type=PendingSegment)
    return None
