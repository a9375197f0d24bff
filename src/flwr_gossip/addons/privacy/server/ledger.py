"""The ServerApp's privacy ledger: bounds each node's epsilon, and ends a run when budgets run out.

Each node counts its own epsilon (:mod:`..client.budget`) for each *mechanism* (kind of noise, such
as Opacus's), and only for the rounds with noise. The ServerApp knows which rounds a node has
trained, so it can tell whether a count covers all of them or has a *gap*.

A run ends when fewer than 75 % of the nodes have a budget left; otherwise the last ones would
overwrite the model. So one small site cannot end the training for all, and no node gets more than
4/3 of an equal share of the final model. Of four nodes, one or two with larger budgets stop with
the others. If one stops early, the other three go on; its share fades, and a warning names it.
Nodes that have a budget but are absent do not count for the rule.

The rule counts nodes, not examples: with ``weighting="examples"``, the others gain more if a large
site stops. To keep every share, end the run with the first budget: set ``rounds_per_message=1``,
and pass ``should_stop=lambda round, result: bool(result.without_budget)`` to ``start``.

These situations have no ordinary count:

- The node has published a round without noise, such as a warm-up without the ``dp-*`` metrics.
  Epsilon: ``inf``; with ``max_epsilon`` the node refuses such a round.
- The node was asked to train, and has not reported since. Epsilon: ``inf``, or else
  ``max_epsilon``, until it reports again.
- With Opacus and without ``max_epsilon``: a report was lost before the node had reported a count
  since the start or resume. Epsilon: ``inf``, since those rounds may have had no noise.
- Its peer has lost the count, or the run is resumed from a checkpoint without one. Epsilon:
  ``inf``. That includes a node that misses the resume of its first order, and returns without one.
- ``flwr-gossip run`` begins a run again without a checkpoint. Epsilon: ``inf``; with
  ``max_epsilon`` such a run is refused.
- The first training changes the model's shapes, and is interrupted and resumed. Epsilon: ``inf``.
- Opacus draws from a generator with a fixed seed. Epsilon: ``inf`` in a simulation; a real site,
  or a node with ``max_epsilon``, refuses such a round.
- ``compare="cross-site"`` hands out a second model of each node. Epsilon: ``result.epsilon`` and
  delta are the sums of both trainings; the run folder and the checkpoint have ``inf``.
- A search trains several times. Epsilon: none in the result, ``inf`` in the run folder.

With ``compare="alone"``, the second model stays at its node, and no sketch of it is sent.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Set
from dataclasses import dataclass, field
from logging import INFO

from msgspec.structs import replace

from flwr_gossip.addons.secure.noise import epsilon_of, multipliers
from flwr_gossip.server_free.messages import MAX_TEXT, MECHANISMS, OPACUS, Mechanism, PrivacySpent
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.sections.secure_sums import SharedNoise
from flwr_gossip.server_free.support.logs import log, node_list, sanitize, warn_once
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.loop.start_arguments import RunKind
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.replies import Reported
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.results import GossipResult, SearchResult, rounds_left, without_budget
from flwr_gossip.strategies.seams import AddOn
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.order import Order, SegmentOrder
from flwr_gossip.strategies.values.outcome import Outcome, PrivacyChange
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

QUORUM = 0.75
"""The share of the nodes that must have a budget for a run to go on.

A model forgets the data of nodes that no longer train. With this share, no other node gets more
than 4/3 of an equal weight.
"""

_NOTHING = PrivacySpent({}, {})
_LOST_COUNT = "a peer has lost count of its privacy budget. Start it with the store that it had"


Bounds = dict[int, PrivacySpent]
"""Node -> the privacy that it has used up, in which each epsilon is an upper bound."""


@dataclass(slots=True)
class PrivacyLedger(AddOn):
    """Turns the nodes' own counts into upper bounds."""

    settings: Settings
    roster: Roster
    bounds: Bounds
    """The current bounds; a resumed run begins with the bounds in its checkpoint."""
    is_partial: bool
    """True while further trainings of the same ``start`` are not counted: the other passes of a
    search, or that of ``compare="cross-site"``. No epsilon is finite then."""
    is_alone: bool
    """True if the nodes train alone, so that there is no global model."""
    quorum: float
    """The share of the nodes that need a budget; 0 if their models stay apart."""
    logged: set[str]
    """The warnings so far, without their numbers."""
    noise: SharedNoise | None = None
    """The noise in secure sums; None in a resumed run, which does not know all earlier orders."""
    unreported: Counter[int] = field(default_factory=Counter)
    """Node -> the rounds that it was asked to train since its newest count."""
    counts: dict[int, PrivacySpent] = field(default_factory=dict)
    """Node -> its newest count."""
    gaps: dict[tuple[int, Mechanism], str] = field(default_factory=dict)
    """Node and mechanism -> why its count leaves something out. This is never undone."""
    silent: set[int] = field(default_factory=set)
    """The nodes that were asked to train, and have not reported a count since."""
    reported: set[int] = field(default_factory=set)
    """The nodes that have reported a count since the run was started or resumed."""
    interrupted: Set[int] = frozenset()
    """The nodes of the earlier run's unfinished order, until this run's first training."""
    unsurveyed: set[int] = field(default_factory=set)
    """Those of them that were away at the resume, and had never reported a count."""

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the new bounds."""
        return self.read_discarded(order, answers)

    def read_discarded(self, order: Order, answers: Answers) -> Outcome:
        """Return the new bounds: published models cost privacy even if they are discarded."""
        num_rounds = order.last - order.first + 1 if isinstance(order, SegmentOrder) else 0
        trainers = set(answers.recipients if num_rounds > 0 else ())
        return [PrivacyChange(self.add(trainers, num_rounds, answers.reports))]

    def last_round(self, state: RunState, rounds: range) -> int:
        """Return the round after which the budgets are expected to end the segment."""
        if self.settings.max_epsilon is None:
            return rounds[-1]
        spent, live = state.result.privacy, self.roster.live
        return last_affordable(state.plan, spent, live, rounds, self.quorum)

    def ends_run(self, state: RunState) -> bool:
        """Return whether too few nodes have a budget left, and log that."""
        live, exhausted = self.roster.live, state.result.without_budget
        if not lacks_quorum(live, exhausted, self.quorum):
            return False
        able = live - exhausted
        who = f"Only {node_list(able)}" if able else "No node"
        log(INFO, "%s could train another round within max_epsilon, so the run ends.", who)
        return True

    def resume(self, num_nodes: int, live: Set[int], resumed: int) -> None:
        """Record what is known of the rounds up to ``resumed``, before the first segment."""
        nodes, settings = range(num_nodes), self.settings
        self.counts = dict(self.bounds)
        self.silent = set(nodes) - live
        if not self.counts and settings.max_epsilon is None:
            text = "the checkpoint has no privacy count, so epsilon may leave out rounds 1 to"
            self._add_gap(nodes, f"{text} {resumed}")
        for node, count in self.counts.items():
            if count.is_silent:
                self.silent.add(node)
            else:
                unbounded = [name for name, value in count.epsilon.items() if value == math.inf]
                self._add_gap([node], "the checkpoint has none", unbounded)

    def add_silent(self, nodes: Set[int]) -> None:
        """Record nodes that may have trained for the earlier run, and report nothing about it."""
        self.silent |= nodes
        self.unsurveyed = {node for node in nodes if not self.counts.get(node, _NOTHING).rounds}

    def add_interrupted(self, nodes: Set[int]) -> None:
        """Record the nodes of an unfinished order, which report on it only if they train again."""
        self.interrupted = nodes

    def add_mixer(self, num_nodes: int) -> None:
        """Record that the user's mixer, which can read the nodes' data, computes their models."""
        self._add_gap(range(num_nodes), "the noise covers neither the mixer nor its shared metrics")

    def forget_earlier_run(self, state: RunState) -> None:
        """Record that the nodes count from zero, although they may have trained for this run."""
        nodes = range(state.plan.num_nodes)
        self._add_gap(nodes, "the local updates of an earlier attempt are not counted")

    def add_uncounted(self, nodes: Iterable[int]) -> None:
        """Record nodes whose peers may have lost a count that the checkpoint does not have."""
        self._add_gap(nodes, _LOST_COUNT)

    def add(self, trainers: Set[int], num_rounds: int, replies: Mapping[int, Reported]) -> Bounds:
        """Return the bounds after an order that asked ``trainers`` to train ``num_rounds``."""
        self.unreported.update(dict.fromkeys(trainers, num_rounds))
        exhausted = without_budget(self.bounds)
        self.silent |= trainers - replies.keys()
        if trainers:
            self.silent |= self.interrupted - trainers
            self.interrupted = frozenset()
        if self.settings.max_epsilon is None:
            # Until it has a count, a node does not store that a round lacked the noise of Opacus.
            reason = "a report was lost before the first count. Set max_epsilon to rule out rounds"
            self._add_gap(
                trainers - replies.keys() - self.reported, f"{reason} without noise", [OPACUS]
            )
        for node in sorted(replies):
            report = replies[node].report
            count = report.privacy or _NOTHING
            published = len(report.rounds) - report.trainings.unpublished
            if published > 0:
                unbounded = [m for m in MECHANISMS if count.epsilon.get(m, math.inf) == math.inf]
                reason = "models were published without fresh noise that could be counted"
                self._add_gap([node], reason, unbounded)
            if report.privacy is None:
                continue
            # A node that was away cannot show otherwise that it has kept the earlier count.
            earlier = max(self.counts.get(node, _NOTHING).rounds, node in self.unsurveyed)
            if count.rounds < earlier + published:
                self._add_gap([node], _LOST_COUNT)
            for warning in count.warnings:
                self._warn(node_name(node), sanitize(warning, MAX_TEXT))
            self.counts[node] = count
            del self.unreported[node]
            self.silent.discard(node)
            self.reported.add(node)
        self._update_bounds()
        if stopped := without_budget(self.bounds) - exhausted:
            text = (
                "%s: no more training, since another round would exceed max_epsilon=%s. A global "
                "model is trained only while %.0f %% of the nodes have a budget."
            )
            log(INFO, text, node_list(stopped), self.settings.max_epsilon, 100 * QUORUM)
        self._warn_if_left_behind({node: r.report.rounds for node, r in replies.items()})
        return dict(self.bounds)

    def _warn_if_left_behind(self, trained: Mapping[int, list[int]]) -> None:
        """Warn if others have ``trained`` in later rounds than a node without a budget."""
        newest = max((rounds[-1] for rounds in trained.values() if rounds), default=0)
        behind = [n for n in without_budget(self.bounds) if newest not in trained.get(n, ())]
        if newest and behind and not self.is_alone:
            text = (
                "no privacy budget left while the others train on, so the global model gradually "
                "forgets these data. More noise makes a budget last longer"
            )
            self._warn(node_list(behind), text)

    def add_comparison(self, alone: GossipResult) -> Bounds:
        """Return the bounds with the training ``alone``, if its models have left their nodes."""
        if self.is_partial or alone.traffic.bytes_between_clients:
            self.is_partial = False
            self._update_bounds()
            for node, spent in alone.privacy.items():
                bound = self.bounds.get(node, _NOTHING)
                epsilon, delta = _sum(bound.epsilon, spent.epsilon), _sum(bound.delta, spent.delta)
                self.bounds[node] = replace(bound, epsilon=epsilon, delta=delta)
        return dict(self.bounds)

    def _add_gap(
        self, nodes: Iterable[int], reason: str, mechanisms: Collection[Mechanism] = MECHANISMS
    ) -> None:
        for node in nodes:
            for mechanism in mechanisms:
                self.gaps.setdefault((node, mechanism), reason)

    def _update_bounds(self) -> None:
        """Compute the upper bounds, and warn about infinite epsilons."""
        if not self.counts:
            return
        mechanisms = [m for m in MECHANISMS if any(m in c.epsilon for c in self.counts.values())]
        if mechanisms and self.settings.compare == "cross-site":
            text = "epsilon is infinite until it is over, and then only result.epsilon has it"
            self._warn("The comparison hands out a second model of each node", text)
        unbounded: dict[str, set[int]] = {}
        for node in sorted(self.counts.keys() | self.silent | {node for node, _ in self.gaps}):
            count = self.counts.get(node, _NOTHING)
            epsilon = dict(count.epsilon)
            gaps = {m: self.gaps[node, m] for m in mechanisms if (node, m) in self.gaps}
            if node in self.silent:  # it obeys the maximum even if its reports are lost
                limit = self.settings.max_epsilon or math.inf
                epsilon = {m: min(limit, self._if_all_were_summed(node, m)) for m in mechanisms}
                if math.inf in epsilon.values():
                    reason = "models may have been published after the last report"
                    unbounded.setdefault(f"{reason}. A new one may correct this", set()).add(node)
            for reason in gaps.values():
                unbounded.setdefault(reason, set()).add(node)
            epsilon |= dict.fromkeys(mechanisms if self.is_partial else gaps, math.inf)
            is_silent = node in self.silent and not gaps
            self.bounds[node] = replace(count, epsilon=epsilon, warnings=(), is_silent=is_silent)
        for reason, nodes in unbounded.items():
            self._warn(node_list(nodes), f"no finite epsilon, since {reason}")

    def _if_all_were_summed(self, node: int, mechanism: Mechanism) -> float:
        """Return a silent node's epsilon if it has done all its orders; only for shared noise."""
        multiplier = multipliers(self.noise).get(mechanism) if self.noise else None
        if multiplier is None:
            return math.inf
        sums = self.counts.get(node, _NOTHING).rounds + self.unreported[node]
        return epsilon_of({multiplier: sums})

    def _warn(self, who: str, text: str) -> None:
        """Log a warning, unless there was one that differs only in its numbers."""
        warn_once(self.logged, re.sub(r"[\d.]+", "", text), "%s: %s.", who, text)


def _sum(first: dict[Mechanism, float], second: dict[Mechanism, float]) -> dict[Mechanism, float]:
    return {name: first.get(name, 0.0) + second.get(name, 0.0) for name in first | second}


def lacks_quorum(live: Set[int], exhausted: Set[int], quorum: float = QUORUM) -> bool:
    """Return whether too few nodes have a privacy budget for the run to go on."""
    able = len(live) - len(live & exhausted)
    return bool(exhausted) and (not able or able < quorum * (able + len(exhausted)))


def last_affordable(
    plan: Plan, spent: Mapping[int, PrivacySpent], live: Set[int], rounds: range, quorum: float
) -> int:
    """Return the round of ``rounds`` after which the budgets are expected to end the segment.

    That is when too few nodes have a budget (``quorum``), or when no active node has one. Until
    then, nodes without a budget pass on the mixed models.
    """
    remaining = rounds_left(spent)
    if not remaining:
        return rounds[:2][-1]  # a short segment shows what a round costs
    # Until a node has trained, the smallest budget of the others stands for its own.
    remaining = dict.fromkeys(live, min(filter(None, remaining.values()), default=1)) | remaining
    exhausted = {node for node in remaining if not remaining[node]}
    for round in rounds:
        training = [n for n in plan.active(round) if n != VACANT and remaining.get(n)]
        if not training:
            return max(rounds[0], round - 1)
        remaining |= {node: remaining[node] - 1 for node in training}
        exhausted |= {node for node in training if not remaining[node]}
        if lacks_quorum(live, exhausted, quorum):
            return round
    return rounds[-1]


def open_ledger(
    spec: RunSpec, state: RunState, roster: Roster, kind: RunKind, warned: set[str]
) -> PrivacyLedger:
    """Return the ledger of a run that begins in this ``state``."""
    settings = spec.settings
    is_compared = settings.compare == "cross-site"
    is_partial = is_compared or kind.follows_search or isinstance(state.result, SearchResult)
    noise = None if spec.run_no else spec.noise
    bounds = dict(state.result.privacy)
    quorum = QUORUM if spec.has_common_model else 0.0
    ledger = PrivacyLedger(
        settings, roster, bounds, is_partial, kind.is_alone, quorum, warned, noise
    )
    if spec.resumed:
        ledger.resume(len(roster.members), roster.live | roster.removed, spec.resumed)
    if settings.mixer:
        ledger.add_mixer(len(roster.members))
    return ledger
