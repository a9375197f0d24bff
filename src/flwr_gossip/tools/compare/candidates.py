"""Chooses the entrants that are worth a trial.

Two lines that the manual recommends, the *steps*, are among them unless the strategy refuses them:
``serverless`` with an update codec, and Gossip with periodic averages, momentum and bf16. In the
latter, "auto" gets the period for the app's own rounds. If the winner's rounds would give another
period, the printed line has the number.

The theory of effective neighbours predicts the rounds of the other entrants from the app's updates,
and the simulation their time. The first step also runs with int4 if that promises to be faster. If
the server cannot get momentum, the second also runs without it. An entrant is left out if its
options are refused, together or with the project's strategy.

The default conversion and the rows with "all evaluations" run the app's own evaluations in every
round. Rows with ``average_every`` run them at their averages, and the others only at the end.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from math import ceil, exp, inf, sqrt

from msgspec.structs import replace

from flwr_gossip.server_free.algorithms.for_devices import PEER_TIMEOUT_S as DEVICE_TIMEOUT_S
from flwr_gossip.server_free.algorithms.for_devices import TOPOLOGY, ForDevices, num_slots
from flwr_gossip.server_free.plans import auto_period
from flwr_gossip.server_free.schedules import SMALLEST_GROUP

from .predictor import Predictor
from .values import COMPLETE, CONVERTED, OWN, Candidate, Mixing
from .wrappers import is_refused

_SPARSE = ("groups:8", "groups:4", "base-graph:3", "base-graph:1")
"""Topologies that exist for any number of nodes, and keep a mean that is weighted by examples."""

_FEWEST_ACTIVE = 4
_WAIT_FOR = 0.8
_SHARES = (0.97, 0.8)  # of the nodes that meet a server's deadline

PEER_TIMEOUT_S = 3.0
"""For networks whose devices leave: the counterpart of a server's deadline."""

_WORTHWHILE = 0.95
"""An option that loses accuracy has to bring the predicted time below this share."""


def first_candidates(forecast: Predictor) -> list[Candidate]:
    """Return the project's strategy in both forms, two more with a server, and several without.

    On each side, the favourite comes first.
    """
    sampled = [_sampled(forecast, OWN, count) for count in _counts(forecast)]
    deadlines = [
        _fastest(forecast, (_with_deadline(forecast, one, share) for one in sampled))
        for share in _SHARES
    ]
    favourite, second = sorted(deadlines, key=forecast.seconds)
    favourite = _if_worthwhile(forecast, _fastest(forecast, sampled), favourite)
    found = [OWN, CONVERTED, _with_momentum(forecast, favourite), second]
    if forecast.strategy.converted:  # otherwise its one trial tells why it needs a server
        found += _without_server(forecast)
    return list(dict.fromkeys(found))


def _without_server(forecast: Predictor) -> list[Candidate]:
    plain = Candidate(mixing=Mixing())
    if forecast.has_outages:
        plain = _changed(plain, peer_timeout=PEER_TIMEOUT_S)
    exact = _fastest(forecast, (_sampled(forecast, plain, count) for count in _counts(forecast)))
    everybody = _sampled(forecast, plain, forecast.num_nodes)
    sparse = [_changed(everybody, topology=spec) for spec in _SPARSE if forecast.num_nodes > 4]
    gossip = sorted((one for one in sparse if _is_allowed(forecast, one)), key=forecast.seconds)
    # Momentum comes first, since it may rule out overlap.
    tuned = (_tuned(forecast, _with_momentum(forecast, one)) for one in [exact, *gossip[:1]])
    others = [*sorted(tuned, key=forecast.seconds), _changed(exact, wait_for=_WAIT_FOR)]
    allowed = [one for one in others if _is_allowed(forecast, one)]
    return [*allowed, *_for_devices(forecast), *_steps(forecast, plain)]


def _steps(forecast: Predictor, plain: Candidate) -> list[Candidate]:
    """Return the steps that apply, whatever the forecast says of them."""
    strategy = forecast.strategy
    own = _sampled(forecast, plain, strategy.num_active)
    rounded = _changed(own, codec="update:int8", keeps_evaluations=True)
    # Trials get more rounds, which must not change the period.
    every = auto_period(strategy.num_rounds)
    gossip = _changed(own, topology="one-peer-exponential", average_every=every, codec="bf16")
    found = [
        rounded,
        _if_worthwhile(forecast, rounded, _changed(rounded, codec="update:int4")),
        _changed(gossip, momentum=0.6),
    ]
    if not strategy.can_add_momentum:  # the verdict then needs a row without it
        found.append(gossip)
    return [one for one in found if not is_refused(strategy, one, forecast.num_nodes)]


def _for_devices(forecast: Predictor) -> list[Candidate]:
    """Return ``Teleportation.for_devices`` if the network is one that it is made for."""
    if forecast.num_nodes < 2 * _FEWEST_ACTIVE or not forecast.has_uneven_devices:
        return []
    mixing = Mixing(
        topology=TOPOLOGY, momentum=ForDevices.beta, peer_timeout=DEVICE_TIMEOUT_S, for_devices=True
    )
    entrant = _sampled(forecast, Candidate(mixing=mixing), num_slots(forecast.num_nodes))
    return [_tuned(forecast, entrant)] if _is_allowed(forecast, entrant) else []


def variation(
    forecast: Predictor, leader: Candidate, tried: Collection[Candidate]
) -> Candidate | None:
    """Return the most promising entrant that differs from a leader in one setting."""
    if leader.is_converted:
        return None
    count = forecast.active(leader)
    is_sparse = leader.mixing is not None and leader.mixing.topology != COMPLETE
    others = [] if is_sparse else resampled(forecast, leader)
    found = [one for one in others if count / 3 < forecast.active(one) < count * 3]
    if leader.deadline_s:
        found += [_with_deadline(forecast, leader, share) for share in _SHARES]
    # The theory says nothing of momentum, so only a trial can tell.
    found = [_with_momentum(forecast, leader), *sorted(found, key=forecast.seconds)]
    return next((one for one in found if one not in tried and _is_allowed(forecast, one)), None)


def resampled(forecast: Predictor, entrant: Candidate) -> list[Candidate]:
    """Return the entrant with other numbers of active nodes, of which as many meet a deadline."""
    counts = [one for one in _counts(forecast) if one != forecast.active(entrant)]
    found = [_sampled(forecast, entrant, one) for one in counts]
    if not entrant.deadline_s:
        return found
    return [_with_deadline(forecast, one, forecast.share_in_time(entrant)) for one in found]


def _counts(forecast: Predictor) -> list[int]:
    """Return the numbers of active nodes to consider: the project's, all, and halves of all."""
    own = forecast.strategy.num_active
    if not forecast.strategy.can_sample:
        return [own]
    halves = (forecast.num_nodes >> power for power in range(forecast.num_nodes.bit_length()))
    others = [one for one in halves if one >= _FEWEST_ACTIVE and not own / 1.3 < one < own * 1.3]
    return [own, *others]


def _sampled(forecast: Predictor, entrant: Candidate, count: int) -> Candidate:
    """Return the entrant with so many active nodes. If devices leave, it waits for only half."""
    strategy = forecast.strategy
    least = max(SMALLEST_GROUP, count // 2)
    waits = forecast.has_outages and max(strategy.minimums.values(), default=0) > least
    is_own = count == strategy.num_active or not strategy.can_sample
    return replace(entrant, active=None if is_own else count, least=least if waits else None)


def _with_deadline(forecast: Predictor, entrant: Candidate, share: float) -> Candidate:
    return replace(entrant, deadline_s=forecast.deadline_s(forecast.active(entrant), share))


def _changed(entrant: Candidate, **options: object) -> Candidate:
    return replace(entrant, mixing=replace(entrant.mixing or Mixing(), **options))


def _fastest(forecast: Predictor, entrants: Iterable[Candidate]) -> Candidate:
    return min(entrants, key=forecast.seconds)


def _with_momentum(forecast: Predictor, entrant: Candidate) -> Candidate:
    """Return the entrant with momentum if both sides can have it; they get equally long steps.

    After t rounds, the option ``momentum`` makes a step 1 + b / (1 - b) (1 - exp(-(1 - b)^2 t))
    times as long, so b is chosen to build up within the run. FedAvgM soon has 1 / (1 - b).
    """
    if not forecast.strategy.can_add_momentum or (entrant.mixing and entrant.mixing.momentum):
        return entrant
    rounds = forecast.own_rounds
    beta = min(0.7, max(0.5, round(1 - 1 / sqrt(rounds), 1)))
    if entrant.mixing:
        other = _changed(entrant, momentum=beta)
        return other if _is_allowed(forecast, other) else entrant
    built_up = (1 - beta) ** 2 * rounds
    mean_factor = 1 + beta / (1 - beta) * (1 - (1 - exp(-built_up)) / built_up)
    return replace(entrant, server_momentum=ceil(10 * (1 - 1 / mean_factor)) / 10)


def _tuned(forecast: Predictor, entrant: Candidate) -> Candidate:
    """Return the entrant with a codec and with overlap, if the clock says that they pay."""
    # A node that was idle lacks the model to which a compressed update belongs.
    is_exact = entrant.mixing is not None and entrant.mixing.topology == COMPLETE
    sends_updates = is_exact and forecast.active(entrant) == forecast.num_nodes
    for codec in ("update:int8", "update:int4") if sends_updates else ("bf16",):
        entrant = _if_worthwhile(forecast, entrant, _changed(entrant, codec=codec))
    return _if_worthwhile(forecast, entrant, _changed(entrant, overlap=True))


def _if_worthwhile(forecast: Predictor, entrant: Candidate, other: Candidate) -> Candidate:
    """Return ``other`` if it is allowed and clearly faster, or else the entrant."""
    limit_s = _WORTHWHILE * forecast.seconds(entrant)
    return other if _is_allowed(forecast, other) and forecast.seconds(other) < limit_s else entrant


def _is_allowed(forecast: Predictor, entrant: Candidate) -> bool:
    """Return whether an entrant can run, and is not predicted to diverge."""
    if entrant.has_server:
        return True
    if is_refused(forecast.strategy, entrant, forecast.num_nodes):
        return False
    return forecast.seconds(entrant) < inf
