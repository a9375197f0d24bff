"""Chooses the candidates (strategies with their settings) that ``flwr-gossip compare`` simulates.

Two configurations that often win, the *steps*, are included unless the strategy refuses
them: ``serverless`` with an update codec, and Gossip with periodic averages, momentum and bf16. In
the latter, "auto" gets the period for the app's own rounds. If the winner's rounds would give
another period, the printed code has the number.

For the other candidates, a :class:`.Predictor` estimates the time to the target: the rounds by
theory, from the app's updates, and their duration by simulation. The first step also runs with int4
if that promises to be faster. If the server cannot get momentum, the second also runs without it. A
candidate is left out if its options are refused, together or with the project's strategy.

The default conversion to ``serverless`` and the candidates with ``keeps_evaluations`` run the app's
own evaluations in every round. Candidates with ``average_every`` run them at their averages, and
the others only at the end.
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


def first_candidates(predictor: Predictor) -> list[Candidate]:
    """Return the project's strategy, its conversion, two more with a server, and several without.

    Both with and without a server, the favourite comes first.
    """
    sampled = [_sampled(predictor, OWN, count) for count in _counts(predictor)]
    deadlines = [
        _fastest(predictor, (_with_deadline(predictor, c, share) for c in sampled))
        for share in _SHARES
    ]
    favourite, second = sorted(deadlines, key=predictor.seconds)
    favourite = _if_worthwhile(predictor, _fastest(predictor, sampled), favourite)
    # ``OWN`` is the project's strategy with a server, and ``CONVERTED`` the same without one.
    candidates = [OWN, CONVERTED, _with_momentum(predictor, favourite), second]
    if predictor.strategy.converted:  # otherwise its one trial tells why it needs a server
        candidates += _without_server(predictor)
    return list(dict.fromkeys(candidates))


def _without_server(predictor: Predictor) -> list[Candidate]:
    base = Candidate(mixing=Mixing())
    if predictor.has_outages:
        base = _changed(base, peer_timeout=PEER_TIMEOUT_S)
    exact = _fastest(predictor, (_sampled(predictor, base, count) for count in _counts(predictor)))
    everybody = _sampled(predictor, base, predictor.num_nodes)
    sparse = [_changed(everybody, topology=spec) for spec in _SPARSE if predictor.num_nodes > 4]
    gossip = sorted((c for c in sparse if _is_allowed(predictor, c)), key=predictor.seconds)
    # Momentum comes first, since it may rule out overlap.
    tuned = (_tuned(predictor, _with_momentum(predictor, c)) for c in [exact, *gossip[:1]])
    others = [*sorted(tuned, key=predictor.seconds), _changed(exact, wait_for=_WAIT_FOR)]
    allowed = [c for c in others if _is_allowed(predictor, c)]
    return [*allowed, *_for_devices(predictor), *_steps(predictor, base)]


def _steps(predictor: Predictor, base: Candidate) -> list[Candidate]:
    """Return the two usual winners if they apply, whatever their predicted times."""
    strategy = predictor.strategy
    sampled = _sampled(predictor, base, strategy.num_active)
    quantized = _changed(sampled, codec="update:int8", keeps_evaluations=True)
    # Trials get more rounds, which must not change the period.
    every = auto_period(strategy.num_rounds)
    gossip = _changed(sampled, topology="base-graph:1", average_every=every, codec="bf16")
    steps = [
        quantized,
        _if_worthwhile(predictor, quantized, _changed(quantized, codec="update:int4")),
        _changed(gossip, momentum=0.6),
    ]
    if not strategy.can_add_momentum:  # the verdict then needs a row without it
        steps.append(gossip)
    return [c for c in steps if not is_refused(strategy, c, predictor.num_nodes)]


def _for_devices(predictor: Predictor) -> list[Candidate]:
    """Return ``Teleportation.for_devices`` if the network is one that it is made for."""
    if predictor.num_nodes < 2 * _FEWEST_ACTIVE or not predictor.has_uneven_devices:
        return []
    mixing = Mixing(
        topology=TOPOLOGY, momentum=ForDevices.beta, peer_timeout=DEVICE_TIMEOUT_S, for_devices=True
    )
    candidate = _sampled(predictor, Candidate(mixing=mixing), num_slots(predictor.num_nodes))
    return [_tuned(predictor, candidate)] if _is_allowed(predictor, candidate) else []


def variation(
    predictor: Predictor, leader: Candidate, tried: Collection[Candidate]
) -> Candidate | None:
    """Return the most promising untried candidate that differs from a leader in one setting."""
    if leader.is_converted:
        return None
    count = predictor.active(leader)
    is_sparse = leader.mixing is not None and leader.mixing.topology != COMPLETE
    others = [] if is_sparse else resampled(predictor, leader)
    variants = [c for c in others if count / 3 < predictor.active(c) < count * 3]
    if leader.deadline_s:
        variants += [_with_deadline(predictor, leader, share) for share in _SHARES]
    # The theory says nothing of momentum, so only a trial can tell.
    variants = [_with_momentum(predictor, leader), *sorted(variants, key=predictor.seconds)]
    return next((c for c in variants if c not in tried and _is_allowed(predictor, c)), None)


def resampled(predictor: Predictor, candidate: Candidate) -> list[Candidate]:
    """Return the candidate with other numbers of active nodes; the same share meets a deadline."""
    counts = [n for n in _counts(predictor) if n != predictor.active(candidate)]
    variants = [_sampled(predictor, candidate, n) for n in counts]
    if not candidate.deadline_s:
        return variants
    return [_with_deadline(predictor, c, predictor.share_in_time(candidate)) for c in variants]


def _counts(predictor: Predictor) -> list[int]:
    """Return the numbers of active nodes to consider: the project's, all, and halves of all."""
    current = predictor.strategy.num_active
    if not predictor.strategy.can_sample:
        return [current]
    halves = (predictor.num_nodes >> power for power in range(predictor.num_nodes.bit_length()))
    others = [n for n in halves if n >= _FEWEST_ACTIVE and not current / 1.3 < n < current * 1.3]
    return [current, *others]


def _sampled(predictor: Predictor, candidate: Candidate, count: int) -> Candidate:
    """Return the candidate with ``count`` active nodes. If devices leave, it waits for half."""
    strategy = predictor.strategy
    min_nodes = max(SMALLEST_GROUP, count // 2)
    waits = predictor.has_outages and max(strategy.minimums.values(), default=0) > min_nodes
    is_own = count == strategy.num_active or not strategy.can_sample
    return replace(candidate, active=None if is_own else count, least=min_nodes if waits else None)


def _with_deadline(predictor: Predictor, candidate: Candidate, share: float) -> Candidate:
    return replace(candidate, deadline_s=predictor.deadline_s(predictor.active(candidate), share))


def _changed(candidate: Candidate, **options: object) -> Candidate:
    return replace(candidate, mixing=replace(candidate.mixing or Mixing(), **options))


def _fastest(predictor: Predictor, candidates: Iterable[Candidate]) -> Candidate:
    return min(candidates, key=predictor.seconds)


def _with_momentum(predictor: Predictor, candidate: Candidate) -> Candidate:
    """Return the candidate with momentum if a server can have it too; both get equal step sizes.

    After t rounds, the option ``momentum`` makes a step 1 + b / (1 - b) (1 - exp(-(1 - b)^2 t))
    times as long, so b is chosen to build up within the run. FedAvgM soon has 1 / (1 - b).
    """
    if not predictor.strategy.can_add_momentum or (candidate.mixing and candidate.mixing.momentum):
        return candidate
    rounds = predictor.own_rounds
    beta = min(0.7, max(0.5, round(1 - 1 / sqrt(rounds), 1)))
    if candidate.mixing:
        other = _changed(candidate, momentum=beta)
        return other if _is_allowed(predictor, other) else candidate
    built_up = (1 - beta) ** 2 * rounds
    mean_factor = 1 + beta / (1 - beta) * (1 - (1 - exp(-built_up)) / built_up)
    return replace(candidate, server_momentum=ceil(10 * (1 - 1 / mean_factor)) / 10)


def _tuned(predictor: Predictor, candidate: Candidate) -> Candidate:
    """Return the candidate with a codec and with overlap, if they are predicted to pay off."""
    # A node that was idle lacks the model to which a compressed update belongs.
    is_exact = candidate.mixing is not None and candidate.mixing.topology == COMPLETE
    sends_updates = is_exact and predictor.active(candidate) == predictor.num_nodes
    for codec in ("update:int8", "update:int4") if sends_updates else ("bf16",):
        candidate = _if_worthwhile(predictor, candidate, _changed(candidate, codec=codec))
    return _if_worthwhile(predictor, candidate, _changed(candidate, overlap=True))


def _if_worthwhile(predictor: Predictor, candidate: Candidate, other: Candidate) -> Candidate:
    """Return ``other`` if it is allowed and clearly faster, or else ``candidate``."""
    limit_s = _WORTHWHILE * predictor.seconds(candidate)
    return (
        other if _is_allowed(predictor, other) and predictor.seconds(other) < limit_s else candidate
    )


def _is_allowed(predictor: Predictor, candidate: Candidate) -> bool:
    """Return whether a candidate can run, and is not predicted to diverge."""
    if candidate.has_server:
        return True
    if is_refused(predictor.strategy, candidate, predictor.num_nodes):
        return False
    return predictor.seconds(candidate) < inf
