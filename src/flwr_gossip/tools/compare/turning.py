"""Computes the server's bandwidth at which an answer turns.

The trials have run with one bandwidth, and the entrants were chosen for it. For another one, the
clock plays a server's round again, and an entrant without a server pays for its bytes on that link.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf, sqrt
from statistics import median

from flwr_gossip.server_free.support.logs import BYTES_PER_MBIT
from flwr_gossip.tools.report.judge import MARGIN

from .leaderboard import NUM_DRAWS, Leaderboard
from .values import Candidate

_SLOWEST_MBITS, _FASTEST_MBITS = 1.0, 100_000.0


def turning_mbits(standings: Leaderboard) -> float | None:
    """Return the Mbit/s at which the leaders of both sides take equally long, if there are any."""
    server, *rivals = sorted(standings.leaders(), key=lambda leader: not leader.has_server)
    return _threshold(standings, server, rivals, NUM_DRAWS, 1.0, _FASTEST_MBITS)


def switching_mbits(standings: Leaderboard) -> float | None:
    """Return the slower link below which an advisable entrant would clearly beat the baseline."""
    now = min(standings.forecast.server_bytes_per_s / BYTES_PER_MBIT, _FASTEST_MBITS)
    # Only the first draw has all entrants.
    return _threshold(standings, standings.baseline, standings.advisable(1), 1, MARGIN, now)


def _threshold(
    standings: Leaderboard,
    entrant: Candidate,
    rivals: Sequence[Candidate],
    num_draws: int,
    margin: float,
    high: float,
) -> float | None:
    """Return the Mbit/s, below ``high``, under which a rival beats an entrant by a factor."""

    def seconds(candidate: Candidate, mbits: float) -> float:
        measured_s = standings.score(candidate, num_draws)
        return measured_s + _added_s(standings, candidate, mbits) if measured_s < inf else inf

    def is_beaten(mbits: float) -> bool:
        return any(seconds(entrant, mbits) > margin * seconds(rival, mbits) for rival in rivals)

    low = _SLOWEST_MBITS
    if is_beaten(high) or not is_beaten(low):
        return None
    while high > 1.1 * low:
        middle = sqrt(low * high)
        low, high = (middle, high) if is_beaten(middle) else (low, middle)
    return float(f"{sqrt(low * high):.2g}")


def _added_s(standings: Leaderboard, entrant: Candidate, mbits: float) -> float:
    """Return the time that another link of the server adds to an entrant's."""
    forecast = standings.forecast
    now, then = forecast.server_bytes_per_s, mbits * BYTES_PER_MBIT
    if entrant.has_server:
        round_s = forecast.server_round_s(entrant, then) - forecast.server_round_s(entrant, now)
        return median(standings.rounds(entrant)) * round_s
    through = median(run.result.through_server for run in standings.results[entrant])
    return through * (1 / then - 1 / now)
