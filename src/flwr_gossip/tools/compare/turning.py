"""Finds by bisection the server bandwidth at which ``flwr-gossip compare`` would answer otherwise.

The trials have run with one bandwidth, and the candidate strategies were chosen for it. For another
bandwidth, a server's round is simulated again, and a candidate without a server pays for its bytes
on the server's link.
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


def turning_mbits(leaderboard: Leaderboard) -> float | None:
    """Return the Mbit/s at which the leaders with and without a server tie, if there are any."""
    server, *rivals = sorted(leaderboard.leaders(), key=lambda leader: not leader.has_server)
    return _threshold(leaderboard, server, rivals, NUM_DRAWS, 1.0, _FASTEST_MBITS)


def switching_mbits(leaderboard: Leaderboard) -> float | None:
    """Return the Mbit/s below which an advisable candidate would clearly beat the baseline."""
    current_mbits = min(leaderboard.predictor.server_bytes_per_s / BYTES_PER_MBIT, _FASTEST_MBITS)
    # Only the first network seed has all candidates.
    return _threshold(
        leaderboard, leaderboard.baseline, leaderboard.advisable(1), 1, MARGIN, current_mbits
    )


def _threshold(
    leaderboard: Leaderboard,
    incumbent: Candidate,
    rivals: Sequence[Candidate],
    num_draws: int,
    margin: float,
    high: float,
) -> float | None:
    """Return the Mbit/s, below ``high``, under which a rival beats ``incumbent`` by ``margin``."""

    def seconds(candidate: Candidate, mbits: float) -> float:
        measured_s = leaderboard.score(candidate, num_draws)
        return measured_s + _added_s(leaderboard, candidate, mbits) if measured_s < inf else inf

    def is_beaten(mbits: float) -> bool:
        return any(seconds(incumbent, mbits) > margin * seconds(rival, mbits) for rival in rivals)

    low = _SLOWEST_MBITS
    if is_beaten(high) or not is_beaten(low):
        return None
    while high > 1.1 * low:
        middle = sqrt(low * high)
        low, high = (middle, high) if is_beaten(middle) else (low, middle)
    return float(f"{sqrt(low * high):.2g}")


def _added_s(leaderboard: Leaderboard, candidate: Candidate, mbits: float) -> float:
    """Return the time that a candidate loses if the server's bandwidth is ``mbits``."""
    predictor = leaderboard.predictor
    old_rate, new_rate = predictor.server_bytes_per_s, mbits * BYTES_PER_MBIT
    if candidate.has_server:
        round_s = predictor.server_round_s(candidate, new_rate) - predictor.server_round_s(
            candidate, old_rate
        )
        return median(leaderboard.rounds(candidate)) * round_s
    through = median(run.result.through_server for run in leaderboard.results[candidate])
    return through * (1 / new_rate - 1 / old_rate)
