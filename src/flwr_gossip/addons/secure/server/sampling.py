"""Replaces Flower's samples by fixed batches in a secure run, and refuses other selections."""

from __future__ import annotations

from collections.abc import Sequence
from logging import INFO

from flwr_gossip.server_free.plans import VACANT, batches_of, num_first_nodes
from flwr_gossip.server_free.schedules import Batches, batch_size, batches_text, warn_of_waiting
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.bridge.refusals import Refusals
from flwr_gossip.strategies.bridge.rounds import Sent
from flwr_gossip.strategies.bridge.strategy_info import StrategyInfo
from flwr_gossip.strategies.loop.training_run import TrainingRun

_WHY = "Comparing secure sums over changing sets of nodes can reveal single nodes."


class SecureSampling:
    """Decides which nodes train in a secure run or, if it is ``evaluating``, which evaluate."""

    def __init__(
        self,
        run: TrainingRun,
        traits: StrategyInfo,
        is_imposed: bool,
        refusals: Refusals,
        evaluating: bool,
    ) -> None:
        self._run = run
        self._traits = traits
        self._is_imposed = is_imposed and not evaluating
        self._refusals = refusals
        self._evaluating = evaluating
        self._is_planned = not (evaluating or run.spec.orders_models)
        self._size = 0  # of the batches, once there are any
        self._batch: set[int] = set()  # the node ids of the latest one
        self._waiting: set[int] = set()

    def drawn(self, round: int, offered: Sequence[int]) -> list[int]:
        """Return the node ids that replace Flower's sample of the ``offered`` ones."""
        run, traits = self._run, self._traits
        if self._is_imposed:
            return self._as_batch(run.state.plan.active(round))
        # Even then Flower samples, if nodes have come after it has counted them.
        if not (traits.samples_evaluators if self._evaluating else traits.samples):
            return list(offered)
        batches, plan, roster = self._batches(round), run.state.plan, run.roster
        there = set(map(roster.node_of, offered))
        if self._is_planned:
            active = plan.active(round)
        elif self._evaluating:
            active = batches.active(max(1, round), sorted(there & roster.live & roster.evaluating))
        else:
            live = plan.live_in(round) or range(plan.num_nodes)
            active = batches.active(round, sorted(there.intersection(live)))
            waiting = batches.waiting(round, live)
            warn_of_waiting(batches, round, waiting - self._waiting)
            self._waiting = waiting
        return self._as_batch(active)

    def _as_batch(self, active: Sequence[int]) -> list[int]:
        node_ids = [self._run.roster.members[node].node_id for node in active if node != VACANT]
        self._batch = set(node_ids)
        return node_ids

    def check(self, round: int, sent: Sequence[Sent], offered: Sequence[int] | None) -> None:
        """Stop unless the messages are for all nodes that are there, or for the latest batch.

        ``offered`` is None if the strategy has never asked for the nodes.
        """
        roster, written = self._run.roster, {one.node_id for one in sent}
        there = {roster.members[node].node_id for node in roster.live}
        if offered is not None:
            there.intersection_update(offered)
        if not written or there <= written or there & self._batch <= written <= self._batch:
            return
        task = "evaluate" if self._evaluating else "train"
        deed = f"selects {len(written & there)} of {len(there)} nodes to {task}"
        remedy = (
            f"{_WHY} With secure=True, select all nodes, or leave the choice to FedAvg's "
            f"{self._fraction}, which then takes fixed batches."
        )
        if self._evaluating:
            remedy += " If the metrics of single nodes are no secret, set site_metrics=True."
        self._refusals.refuse(deed, round, remedy)

    @property
    def _fraction(self) -> str:
        if self._evaluating:
            return "fraction_evaluate"
        return "fraction_fit" if self._traits.is_old else "fraction_train"

    def _batches(self, round: int) -> Batches:
        """Return the batches, and announce the first ones. Stop if the strategy wants others."""
        traits, plan = self._traits, self._run.state.plan
        count = num_first_nodes(plan)
        wanted = traits.num_evaluating(count) if self._evaluating else traits.num_trained(count)
        size = batch_size(wanted, count)
        batches = batches_of(plan, size, self._run.spec.settings.seed)
        if self._size not in (0, size) or (self._is_planned and batches != plan.schedule):
            remedy = f"{_WHY} With secure=True, keep {self._fraction} as it was at the start."
            self._refusals.refuse("samples another number of nodes", round, remedy)
        if not self._size:
            self._size = size
            text = "With secure=True, Flower's random sample for %s is replaced by %s."
            log(INFO, text, self._fraction, batches_text(batches))
        return batches
