"""Computes the server's bandwidth, and the cost of a message, at which an answer turns.

The trials have run with one bandwidth, and the entrants were chosen for it. For another one, the
clock plays a round of the best server again, also with other numbers of active nodes, whose rounds
follow from the theory. The side without a server pays more or less for the bytes that pass it.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf, sqrt
from statistics import median

from ...server_free.support.logs import BYTES_PER_MBIT, time_text
from .entrants import resampled
from .tournament import Standings
from .values import Entrant

_SLOWEST_MBITS, _FASTEST_MBITS = 1.0, 100_000.0
_MESSAGES_WITHOUT_SERVER = 2  # to meet the nodes, and for the first lease
_REAL_MESSAGE_S = 16.0  # the upper end of the usual times; see docs/benchmarks.md
_CHECK = "This is a computed estimate, which you can check with --server-mbits."


def turning_point(standings: Standings) -> tuple[float | None, str]:
    """Return the Mbit/s at which both sides take equally long, if there are any, and a sentence."""
    sides = {one.has_server: one for one in standings.leaders()}
    if len(sides) < 2 or inf in (standings.score(one) for one in sides.values()):
        return None, ""

    def seconds(mbits: float) -> tuple[float, float]:
        rate = mbits * BYTES_PER_MBIT
        with_server_s = _with_server_s(standings, sides[True], rate)
        return with_server_s, _without_s(standings, sides[False], rate)

    def server_wins(mbits: float) -> bool:
        with_server_s, without_s = seconds(mbits)
        return with_server_s <= without_s

    if not server_wins(_FASTEST_MBITS):  # it may still come close
        theirs, ours = map(time_text, seconds(_FASTEST_MBITS))
        text = f"With a very fast link, the server would need about {theirs}, against {ours}."
        return None, f"{text} {_CHECK}"
    if server_wins(_SLOWEST_MBITS):
        return None, f"The server stays ahead even with {_SLOWEST_MBITS:g} Mbit/s. {_CHECK}"
    mbits = float(f"{_bisect(server_wins, _SLOWEST_MBITS, _FASTEST_MBITS):.2g}")
    text = f"The server is ahead with more than about {mbits:,g} Mbit/s, and behind with less."
    return mbits, f"{text} {_CHECK}"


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


def _without_s(standings: Standings, leader: Entrant, bytes_per_s: float) -> float:
    through = median(one.result.through_server for one in standings.results[leader])
    change_s = through * (1 / bytes_per_s - 1 / standings.forecast.server_bytes_per_s)
    return standings.score(leader) + change_s


def _with_server_s(standings: Standings, leader: Entrant, bytes_per_s: float) -> float:
    forecast = standings.forecast
    rounds = _rounds(standings, leader)
    scale = rounds / forecast.rounds(leader)
    others = resampled(forecast, leader) if forecast.rounds(leader) < inf else []
    needed = {one: scale * forecast.rounds(one) for one in others} | {leader: rounds}

    def predicted(rate: float) -> dict[Entrant, float]:
        return {one: count * forecast.server_round_s(one, rate) for one, count in needed.items()}

    now, then = predicted(forecast.server_bytes_per_s), predicted(bytes_per_s)
    # If another size is predicted to win at the trials' bandwidth too, the prediction is too
    # hopeful by that much, since the leader has won there.
    unconfirmed_s = now[leader] - min(now.values())
    best_s = min(then[leader], min(then.values()) + unconfirmed_s)
    return standings.score(leader) + best_s - now[leader]


def _bisect(is_above: Callable[[float], bool], low: float, high: float) -> float:
    while high > 1.1 * low:
        middle = sqrt(low * high)
        if is_above(middle):
            high = middle
        else:
            low = middle
    return sqrt(low * high)
