"""Recommends a strategy and a topology: ranks candidates by predicted rounds or time, with reasons.

:mod:`~.candidates` predicts the rounds on quadratic objectives, and gives its sources. The user can
limit the cost of a round; then the fastest candidate within the limit comes first. Without a limit
the complete graph would always win, because it needs only a round or two on quadratics. So without
a limit, candidates with more neighbours than an exponential graph come last, and among those that
are nearly as fast as the fastest, traffic decides. If the speed of the links is known, the
predicted time decides.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import inf

from flwr_gossip.server_free.algorithms import ExactDiffusion
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import format_count, time_text
from flwr_gossip.server_free.support.validation import check_int, check_size
from flwr_gossip.server_free.topologies import from_spec

from .calibration import fit_gamma
from .candidates import Candidate, Excluded, Scenario, possible, predicted

DEFAULT_GAMMA = 0.95
MAX_GAMMA = 1 - 1e-9
TARGET = 1e-2
TIE = 1.05
"""Candidates within this factor of the fewest rounds count as equally fast; traffic decides."""
WIDE_TIE = 1.5
"""The same factor if no limit was given."""

_QUADRATICS = (
    "Rounds are predicted for quadratic objectives: they rank the candidates, but do not tell how "
    "many rounds your model needs."
)
_MOMENTUM = (
    "The predictions are for plain averaging. momentum=0.7 makes Gossip more accurate with non-IID "
    "data, and sends nothing more."
)
_EXACT_DIFFUSION = (
    'With fixed neighbours like these, algorithm="exact-diffusion" is often better than momentum, '
    "as long as models are rarely missing."
)
_SPEED = (
    "Times are for nodes and links that are all equally fast. simulate(..., network=Network(...)) "
    "plays your own network."
)
_TIME_PER_ROUND = (
    "If the nodes' data are IID, Gossip can still take less time: a node continues from its own "
    "model, while in Teleportation models move to other nodes each round."
)


@dataclass(frozen=True, slots=True)
class Recommendation:
    """The ranked candidates, with the reasons.

    Parameters
    ----------
    num_nodes : int
    gamma, heterogeneity, target : float
        The values that the predictions are based on.
    candidates : tuple of Candidate
        The candidates within the budget, the best first. They are ranked by rounds or, if it is
        known, by time; those within 5 % of the fastest are ranked by traffic. Without a budget and
        times, that tolerance is 50 %, and candidates with more than log2 n neighbours come last,
        unless they were named.
    excluded : tuple of Excluded
        The candidates that exceed the budget or were left out, each with its reason.
    why : str
        One or two sentences on why the first candidate is the best.
    notes : tuple of str
        Assumptions, and limits of the predictions.
    """

    num_nodes: int
    gamma: float
    heterogeneity: float
    target: float
    candidates: tuple[Candidate, ...]
    excluded: tuple[Excluded, ...]
    why: str
    notes: tuple[str, ...]

    @property
    def best(self) -> Candidate:
        """The first of the candidates."""
        return self.candidates[0]

    @property
    def code(self) -> str:
        """The best strategy as a line of Python, for Gossip with momentum if the data differ."""
        if self.best.strategy == "Gossip" and self.heterogeneity and self.num_nodes > 1:
            return f"{self.best.code[:-1]}, momentum=0.7)"
        return self.best.code


def recommend(
    num_nodes: int,
    *,
    gamma: float | None = None,
    complete_losses: Mapping[int, float] | None = None,
    losses: Mapping[str, float] | None = None,
    heterogeneity: float = 1.0,
    max_degree: int | None = None,
    max_bytes: int | None = None,
    model_bytes: int | None = None,
    train_s: float | None = None,
    latency_s: float | None = None,
    bytes_per_s: float | None = None,
    num_active: Iterable[int] | None = None,
    target: float = TARGET,
    candidates: Sequence[str] | None = None,
) -> Recommendation:
    """Rank strategies and topologies for ``num_nodes`` nodes by predicted rounds.

    Parameters
    ----------
    num_nodes : int
        Number of nodes n, at least 1.
    gamma : float, optional
        Memory decay of the training, 0 <= gamma < 1. The default is 0.95, close to the 0.951 that
        arXiv:2301.02151 fits to CIFAR-10.
    complete_losses, losses : mapping, optional
        Measured losses to which gamma is fitted instead (:func:`fit_gamma`): those of complete
        graphs, ``{workers: loss}``, and those of topologies over all n nodes, ``{spec: loss}``.
    heterogeneity : float (default: 1.0)
        How much the nodes' data differ, as zeta^2 / sigma^2: the variance of the gradients between
        nodes, divided by that of the gradient noise within a node. 0 means that data are IID.
    max_degree : int, optional
        Maximum number of neighbours in a round, 0 or more. :class:`Recommendation` describes the
        ranking without limits.
    max_bytes : int, optional
        Maximum number of bytes that an active node receives in a round; needs ``model_bytes``.
    model_bytes : int, optional
        Size of a model in bytes.
    train_s, latency_s, bytes_per_s : float, optional
        Seconds that a node trains between two exchanges, seconds until a transfer begins, and the
        rate at which a node sends and receives (needs ``model_bytes``). If at least one is given,
        candidates are ranked by time; the others are then 0, 0 and unlimited.
    num_active : iterable of int, optional
        The numbers of active nodes to consider for Teleportation; by default the powers of two up
        to n, and n.
    target : float (default: 1e-2)
        Squared error at which the training is complete. It starts at 10.
    candidates : sequence of str, optional
        The topology specs to consider, both over the nodes and over the slots. By default all that
        n allows; for more than 600 nodes only those with a spectrum in closed form.

    Raises
    ------
    PlanError
        If an argument is invalid, or no candidate within the budget reaches the target.
    """
    num_nodes = check_size("num_nodes", check_int("num_nodes", num_nodes))
    budget = max_degree, max_bytes, model_bytes
    scenario = Scenario(num_nodes, heterogeneity, target, *budget, train_s, latency_s, bytes_per_s)
    if isinstance(candidates, str) or not all(isinstance(spec, str) for spec in candidates or ()):
        raise PlanError(
            f"candidates must be a list of specs, such as ['ring'], got {candidates!r}."
        )
    decay, notes = _choose_gamma(num_nodes, gamma, complete_losses, losses)
    if isinstance(num_active, int):
        raise PlanError(
            f"num_active must be a list of numbers, got {num_active}: write [{num_active}]."
        )
    if num_active is None:
        num_active = [*(1 << power for power in range(num_nodes.bit_length())), num_nodes]
    advice = " (the number of nodes)"
    actives = {check_int("num_active", k, maximum=num_nodes, advice=advice) for k in num_active}

    feasible: list[Candidate] = []
    excluded: list[Excluded] = []
    # The list is complete before the predictions begin, so that a wrong spec is reported at once.
    for option in list(possible(num_nodes, sorted(actives), candidates)):
        if isinstance(option, Excluded):
            excluded.append(option)
            continue
        strategy, topology = option
        try:
            feasible.append(predicted(strategy, topology, scenario, decay))
        except PlanError as error:
            excluded.append(Excluded(strategy, topology.spec, topology.num_nodes, str(error)))

    # Known links are a limit too: many neighbours take long.
    is_limited = max_degree is not None or max_bytes is not None or scenario.is_timed
    # log2 n, rounded up, is the degree of the exponential graph, which averages nearly as well as
    # the complete graph (Ying et al. 2021, arXiv:2110.13363).
    degree_limit = (num_nodes - 1).bit_length()
    if is_limited or candidates is not None:
        degree_limit = num_nodes
    tie = TIE if is_limited else WIDE_TIE
    sparse = [c for c in feasible if c.degree <= degree_limit]
    dense = [c for c in feasible if c.degree > degree_limit]
    never = [c for c in feasible if c.rounds is None]
    ranked = [*_rank(sparse, tie), *_rank(dense, tie), *never]
    if not ranked or ranked[0].rounds is None:
        raise PlanError(_why_none(ranked, excluded))
    if not is_limited:
        notes.append(_ranking_note(ranked, tie, degree_limit))
    if scenario.is_timed:
        notes.append(_SPEED)
    return Recommendation(
        num_nodes,
        decay,
        heterogeneity,
        target,
        tuple(ranked),
        tuple(excluded),
        _why_best(ranked, heterogeneity, degree_limit),
        (*notes, *_prediction_notes(ranked, excluded, heterogeneity)),
    )


def _choose_gamma(
    num_nodes: int,
    gamma: float | None,
    complete_losses: Mapping[int, float] | None,
    losses: Mapping[str, float] | None,
) -> tuple[float, list[str]]:
    """Return gamma, which is given, fitted or assumed, and the notes on it."""
    if complete_losses is None and losses is None:
        if gamma is None:
            return DEFAULT_GAMMA, [
                f"gamma = {DEFAULT_GAMMA} is assumed; fit it to your own losses if you have any."
            ]
        if not 0.0 <= gamma <= MAX_GAMMA:
            raise PlanError(f"gamma must be between 0 and 1 - 1e-9, got {gamma}.")
        return float(gamma), []
    if gamma is not None or complete_losses is None or losses is None:
        raise PlanError("give both complete_losses and losses, or only gamma, or none of them.")
    pairs = [(from_spec(spec, num_nodes), loss) for spec, loss in losses.items()]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        fitted = fit_gamma(complete_losses, pairs)
    fit = (
        f"gamma = {fitted.gamma:.4g} is fitted; the predicted losses deviate by "
        f"{fitted.residual:.2g} (rms)."
    )
    doubts = [str(w.message) for w in caught if issubclass(w.category, UserWarning)]
    return fitted.gamma, [fit, *doubts]


def _rank(candidates: Iterable[Candidate], tie: float) -> list[Candidate]:
    """Rank the candidates that reach the target by cost; within the factor ``tie``, by traffic."""
    remaining = sorted((c for c in candidates if c.rounds is not None), key=lambda c: c.cost)
    ranked: list[Candidate] = []
    while remaining:
        limit = remaining[0].cost * tie
        equal = [c for c in remaining if c.cost <= limit]
        ranked += sorted(equal, key=lambda c: (c.total_models, c.cost))
        remaining = remaining[len(equal) :]
    return ranked


def _why_none(ranked: Sequence[Candidate], excluded: Sequence[Excluded]) -> str:
    """Return the error text if there is no candidate to recommend."""
    if ranked:
        specs = ", ".join(sorted({c.spec for c in ranked}))
        return (
            f"none of the {len(ranked)} candidates within the budget ({specs}) reaches the target; "
            "allow a larger degree, more bytes or more topologies, or a larger target."
        )
    reasons = "; ".join(dict.fromkeys(f"{e.spec}: {e.reason}" for e in excluded[:3]))
    return f"no candidate is left: {reasons or 'none was given'}"


def _why_best(ranked: Sequence[Candidate], heterogeneity: float, degree_limit: int) -> str:
    """Return one or two sentences on the first candidate."""
    best, max_degree = ranked[0], max(ranked[0].degree, degree_limit)
    min_cost = min(c.cost for c in ranked if c.degree <= max_degree)
    excess = best.cost / min_cost - 1 if min_cost else 0.0
    text = f"{best.code} needs about {_rounds(best)}, "
    text += (
        f"{excess:.0%} more than the fastest, and has the least traffic among the fast ones"
        if excess
        else ("the fewest" if best.seconds is None else "the shortest time")
    )
    if any(c.cost < min_cost for c in ranked):  # a denser graph, which the ranking puts last
        text += f" (among graphs with up to {max_degree} neighbours)"
    gossips = best.strategy == "Gossip"
    rival = next((c for c in ranked if c.strategy != best.strategy), None)
    if rival is not None and rival.rounds is not None:
        active = f" with {rival.num_active} active" if gossips else ""
        text += f"; the best {rival.strategy}, over {rival.spec}{active}, about {rival.rounds:,}"
        text += "" if rival.seconds is None else f" in {time_text(rival.seconds)}"
    if gossips and best.num_active == 1:
        return f"{text}. A single node has no other nodes to exchange models with."
    if rival is not None and rival.cost <= best.cost:
        totals = f"{_total(best):,.0f} models are received, against {_total(rival):,.0f}"
        return f"{text}. In total, {totals}."
    if heterogeneity == 0.0:
        return (
            f"{text}. It has {best.effective_neighbors:.3g} effective neighbours, which allow "
            f"{best.learning_rate_multiplier:.3g} times the learning rate of training alone"
            f"{'' if gossips else '; more active nodes would hardly help'}."
        )
    if gossips:
        return (
            f"{text}. It averages so fast that differences between the nodes' data do not add up."
        )
    return (
        f"{text}. The data are non-IID: in Gossip each model is always trained on the same "
        "node's data, while in Teleportation it moves to another node each round, and differences "
        "average out."
    )


def _ranking_note(ranked: Sequence[Candidate], tie: float, degree_limit: int) -> str:
    """Return how candidates are ranked if no limit was given."""
    note = (
        f"No limit was given, so candidates that need up to {tie:g} times the fewest rounds are "
        "ranked by traffic; with a limit on neighbours or bytes per round, the fastest comes first."
    )
    dense = [c for c in ranked if c.degree > degree_limit and c.rounds is not None]
    if dense and ranked[0] not in dense:
        fastest = min(dense, key=lambda c: c.rounds or 0)
        note += (
            f" Candidates with more than {degree_limit} neighbours (log2 of the nodes) come last; "
            f"the fastest of these, {fastest.code}, needs about {_rounds(fastest)}, and a node "
            f"receives {fastest.models_received} models per round."
        )
    return note


def _prediction_notes(
    ranked: Sequence[Candidate], excluded: Sequence[Excluded], heterogeneity: float
) -> list[str]:
    """Return notes on the predictions' limits, on traffic and on topologies that were left out."""
    best = ranked[0]
    notes = [_QUADRATICS]
    if heterogeneity and best.strategy == "Gossip" and best.num_active > 1:
        notes.append(_MOMENTUM)
        topology = from_spec(best.spec, best.num_active)
        # On a complete graph, the corrections of exact diffusion cancel out.
        if best.spec != "complete" and ExactDiffusion().works_with(topology):
            notes.append(_EXACT_DIFFUSION)
    if heterogeneity == 0.0 or best.strategy == "Teleportation":
        notes.append(_TIME_PER_ROUND)
    leanest = min(ranked, key=_total)
    if _total(leanest) < _total(best):
        notes.append(
            f"Least traffic in total: {leanest.code}, {_total(leanest):,.0f} models in about "
            f"{_rounds(leanest)}; the first candidate needs {_total(best):,.0f}."
        )
    skipped = sorted({e.spec for e in excluded if e.is_skipped})
    if skipped:
        notes.append(
            "Left out, because predictions for them take long with so many nodes: "
            f"{', '.join(skipped)}; name them as candidates to include them."
        )
    return notes


def _rounds(candidate: Candidate) -> str:
    time = "" if candidate.seconds is None else f" in {time_text(candidate.seconds)}"
    return format_count(f"{candidate.rounds:,}", "round") + time


def _total(candidate: Candidate) -> float:
    return inf if candidate.total_models is None else candidate.total_models
