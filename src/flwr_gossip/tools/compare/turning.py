"""Computes the server's bandwidth, and the cost of a message, at which an answer turns.

The trials have run with one bandwidth, and the entrants were chosen for it. For another one, the
clock plays a server's round again; the best server may also change its number of active nodes,
whose rounds follow from the theory. An entrant without a server pays for its bytes on that link.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf, sqrt
from statistics import median

from ...server_free.support.logs import BYTES_PER_MBIT, time_text
from ..report.judge import MARGIN
from .entrants import resampled
from .standings import Standings
from .values import Entrant

_SLOWEST_MBITS, _FASTEST_MBITS = 1.0, 100_000.0
_MESSAGES_WITHOUT_SERVER = 2  # to meet the nodes, and for the first lease
_REAL_MESSAGE_S = 16.0  # the upper end of the usual times; see docs/benchmarks.md


def turning_mbits(standings: Standings) -> float | None:
    """Return the Mbit/s at which both sides take equally long, if there are any."""
    sides = {one.has_server: one for one in standings.leaders()}
    if len(sides) < 2 or inf in (standings.score(one) for one in sides.values()):
        return None
    server, rival = sides[True], sides[False]
    others = resampled(standings.forecast, server)

    def server_wins(mbits: float) -> bool:
        server_s = standings.score(server) + _added_s(standings, server, mbits, others)
        return server_s <= standings.score(rival) + _added_s(standings, rival, mbits)

    return _threshold(server_wins, _FASTEST_MBITS)


def switching_mbits(standings: Standings) -> float | None:
    """Return the slower link below which an advisable entrant would clearly beat the baseline."""
    baseline = standings.baseline
    # Only the first draw has all entrants.
    arrived = [one for one in standings.results if standings.score(one, 1) < inf]
    rivals = [one for one in arrived if one != baseline and not standings.objection(one)]
    if baseline not in arrived:
        return None

    def seconds(entrant: Entrant, mbits: float) -> float:
        return standings.score(entrant, 1) + _added_s(standings, entrant, mbits)

    def is_kept(mbits: float) -> bool:
        return all(seconds(baseline, mbits) <= MARGIN * seconds(one, mbits) for one in rivals)

    now = standings.forecast.server_bytes_per_s / BYTES_PER_MBIT
    return _threshold(is_kept, min(now, _FASTEST_MBITS))


def message_warning(standings: Standings) -> str:
    """Return a sentence if the server is ahead only since Flower's messages count as free."""
    leaders = standings.leaders()
    if standings.forecast.message_s or len(leaders) < 2 or not leaders[0].has_server:
        return ""
    lead_s = standings.score(leaders[1]) - standings.score(leaders[0])
    further = _rounds(standings, leaders[0]) - _MESSAGES_WITHOUT_SERVER
    if further <= 0 or lead_s > further * _REAL_MESSAGE_S:
        return ""
    return (
        "Flower's messages count as free here, but real ones take seconds, and a server needs one "
        f"in each round. From about {time_text(lead_s / further)} for each, it is the slower side "
        "(computed). Give your cost with --message-seconds."
    )


def _rounds(standings: Standings, entrant: Entrant) -> float:
    arrivals = (one.result.arrival(standings.goal) for one in standings.results[entrant])
    return median(point.round for point in arrivals if point)


def _added_s(
    standings: Standings, entrant: Entrant, mbits: float, others: Sequence[Entrant] = ()
) -> float:
    """Return the time that another server link adds. A server may become one of ``others``."""
    forecast, bytes_per_s = standings.forecast, mbits * BYTES_PER_MBIT
    if not entrant.has_server:
        through = median(run.result.through_server for run in standings.results[entrant])
        return through * (1 / bytes_per_s - 1 / forecast.server_bytes_per_s)
    rounds = _rounds(standings, entrant)
    needed = {entrant: rounds}
    if others and forecast.rounds(entrant) < inf:
        needed |= {one: rounds * forecast.rounds(one) / forecast.rounds(entrant) for one in others}

    def predicted(rate: float) -> dict[Entrant, float]:
        return {one: count * forecast.server_round_s(one, rate) for one, count in needed.items()}

    now, then = predicted(forecast.server_bytes_per_s), predicted(bytes_per_s)
    # If another size is predicted to win at the trials' bandwidth too, the prediction is too
    # hopeful by that much, since the entrant has won there.
    unconfirmed_s = now[entrant] - min(now.values())
    return min(then[entrant], min(then.values()) + unconfirmed_s) - now[entrant]


def _threshold(holds: Callable[[float], bool], high: float) -> float | None:
    """Return the Mbit/s from which a condition holds, if it changes below ``high``."""
    low = _SLOWEST_MBITS
    if holds(low) or not holds(high):
        return None
    while high > 1.1 * low:
        middle = sqrt(low * high)
        low, high = (low, middle) if holds(middle) else (middle, high)
    return float(f"{sqrt(low * high):.2g}")
