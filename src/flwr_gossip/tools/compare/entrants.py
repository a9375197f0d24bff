"""Chooses the entrants that are worth a trial.

In the entrants that stand for the lines of ``convert``, "sampled" gets a fixed seed, and "auto" the
period for the app's own rounds. If the winner's rounds would give another period, the printed line
has the number.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from math import ceil, exp, inf, sqrt

from msgspec.structs import replace

from ...server_free.algorithms.for_devices import PEER_TIMEOUT_S as DEVICE_TIMEOUT_S
from ...server_free.algorithms.for_devices import TOPOLOGY, ForDevices, num_slots
from ...server_free.errors import PlanError
from ...server_free.options import refuse
from ...server_free.plans import auto_period
from ...server_free.schedules import SMALLEST_GROUP
from .predictor import Predictor
from .values import COMPLETE, CONVERTED, OWN, Entrant, Mixing

_SPARSE = ("groups:8", "groups:4", "base-graph:3", "base-graph:1")
"""Topologies that exist for any number of nodes, and keep a mean that is weighted by examples."""

_FEWEST_ACTIVE = 4
_WAIT_FOR = 0.8
_SHARES = (0.97, 0.8)  # of the nodes that meet a server's deadline

PEER_TIMEOUT_S = 3.0
"""For networks whose devices leave: the counterpart of a server's deadline."""

_WORTHWHILE = 0.95
"""An option that loses accuracy has to bring the predicted time below this share."""


def first_entrants(forecast: Predictor) -> list[Entrant]:
    """Return the project's strategy in both forms, two more with a server, and up to seven without.

    On each side, the favourite comes first.
    """
    sampled = [_sampled(forecast, OWN, count) for count in _counts(forecast)]
    deadlines = [
        _fastest(forecast, (_with_deadline(forecast, one, share) for one in sampled))
        for share in _SHARES
    ]
    favourite, second = sorted(deadlines, key=forecast.seconds)
    with_server = [_with_momentum(forecast, favourite), second]

    is_allowed = partial(_is_allowed, forecast)
    plain = Entrant(mixing=Mixing())
    if forecast.has_outages:
        plain = _changed(plain, peer_timeout=PEER_TIMEOUT_S)
    exact = _fastest(forecast, (_sampled(forecast, plain, count) for count in _counts(forecast)))
    everybody = _sampled(forecast, plain, forecast.num_nodes)
    sparse = [_changed(everybody, topology=spec) for spec in _SPARSE if forecast.num_nodes > 4]
    gossip = sorted(filter(is_allowed, sparse), key=forecast.seconds)
    tuned = sorted((_tuned(forecast, one) for one in [exact, *gossip[:1]]), key=forecast.seconds)
    without = [
        *(_with_momentum(forecast, one) for one in tuned),
        _changed(exact, wait_for=_WAIT_FOR),
        *(_tuned(forecast, one) for one in gossip[1:2]),
        exact,
    ]
    allowed = list(filter(is_allowed, dict.fromkeys(without)))
    # The lines of `convert --strategy`. Trials get more rounds, which must not change the period.
    every = auto_period(forecast.strategy.num_rounds)
    written = [
        _changed(one, topology="one-peer-exponential", average_every=every)
        for one in (_sampled(forecast, plain, forecast.strategy.num_active), everybody)
    ]
    without = [*allowed[:1], *_for_devices(forecast), *allowed[1:4], *filter(is_allowed, written)]
    return list(dict.fromkeys([OWN, CONVERTED, *with_server, *without]))


def _for_devices(forecast: Predictor) -> list[Entrant]:
    """Return ``Teleportation.for_devices`` if the network is one that it is made for."""
    if forecast.num_nodes < 2 * _FEWEST_ACTIVE or not forecast.has_uneven_devices:
        return []
    mixing = Mixing(
        topology=TOPOLOGY, momentum=ForDevices.beta, peer_timeout=DEVICE_TIMEOUT_S, for_devices=True
    )
    entrant = _sampled(forecast, Entrant(mixing=mixing), num_slots(forecast.num_nodes))
    return [_tuned(forecast, entrant)] if _is_allowed(forecast, entrant) else []


def variation(forecast: Predictor, leader: Entrant, tried: Collection[Entrant]) -> Entrant | None:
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


def resampled(forecast: Predictor, entrant: Entrant) -> list[Entrant]:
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


def _sampled(forecast: Predictor, entrant: Entrant, count: int) -> Entrant:
    """Return the entrant with so many active nodes. If devices leave, it waits for only half."""
    strategy = forecast.strategy
    least = max(SMALLEST_GROUP, count // 2)
    waits = forecast.has_outages and max(strategy.minimums.values(), default=0) > least
    is_own = count == strategy.num_active or not strategy.can_sample
    return replace(entrant, active=None if is_own else count, least=least if waits else None)


def _with_deadline(forecast: Predictor, entrant: Entrant, share: float) -> Entrant:
    return replace(entrant, deadline_s=forecast.deadline_s(forecast.active(entrant), share))


def _changed(entrant: Entrant, **options: object) -> Entrant:
    return replace(entrant, mixing=replace(entrant.mixing or Mixing(), **options))


def _fastest(forecast: Predictor, entrants: Iterable[Entrant]) -> Entrant:
    return min(entrants, key=forecast.seconds)


def _with_momentum(forecast: Predictor, entrant: Entrant) -> Entrant:
    """Return the entrant with momentum if it can have any; both sides get equally long steps.

    After t rounds, the option ``momentum`` makes a step 1 + b / (1 - b) (1 - exp(-(1 - b)^2 t))
    times as long, so b is chosen to build up within the run. FedAvgM soon has 1 / (1 - b).
    """
    if entrant.mixing and entrant.mixing.momentum:
        return entrant
    rounds = forecast.own_rounds
    beta = min(0.7, max(0.5, round(1 - 1 / sqrt(rounds), 1)))
    if entrant.mixing:
        other = _changed(entrant, momentum=beta)
        return other if _is_allowed(forecast, other) else entrant
    if not forecast.strategy.can_add_momentum:
        return entrant
    built_up = (1 - beta) ** 2 * rounds
    mean_factor = 1 + beta / (1 - beta) * (1 - (1 - exp(-built_up)) / built_up)
    return replace(entrant, server_momentum=ceil(10 * (1 - 1 / mean_factor)) / 10)


def _tuned(forecast: Predictor, entrant: Entrant) -> Entrant:
    """Return the entrant with a codec and with overlap, if the clock says that they pay."""
    # A node that was idle lacks the model to which a compressed update belongs.
    is_exact = entrant.mixing is not None and entrant.mixing.topology == COMPLETE
    sends_updates = is_exact and forecast.active(entrant) == forecast.num_nodes
    for option in ({"codec": "update:int8" if sends_updates else "bf16"}, {"overlap": True}):
        other = _changed(entrant, **option)
        if not _is_allowed(forecast, other):
            continue
        if forecast.seconds(other) < _WORTHWHILE * forecast.seconds(entrant):
            entrant = other
    return entrant


def _is_allowed(forecast: Predictor, entrant: Entrant) -> bool:
    """Return whether the options go together, and with the project's strategy."""
    mixing, strategy = entrant.mixing, forecast.strategy
    if mixing is None:
        return True
    if strategy.has_optimizer and mixing.arguments().keys() - {"peer_timeout"}:
        return False
    is_sampled = forecast.active(entrant) < forecast.num_nodes
    if mixing.overlap and (is_sampled or mixing.for_devices):
        return False
    if strategy.kept.get("robust") and (is_sampled or mixing.topology != COMPLETE):
        return False  # it needs more neighbours than these have, and always the same
    options = mixing.arguments()
    if mixing.for_devices:  # its other values belong to the algorithm
        options = {"algorithm": ForDevices(), "codec": mixing.codec}
    try:
        refuse(strategy.kept | options)
    except PlanError:
        return False
    return forecast.seconds(entrant) < inf
