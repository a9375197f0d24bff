"""Replaces Flower's random node samples by fixed batches of nodes, and refuses other subsets.

The ServerApp does so for a project's strategy under secure aggregation, because sums over changing
sets of nodes can reveal single nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from logging import INFO

from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.addons.bridge.rounds import Sent
from flwr_gossip.addons.bridge.strategy_info import StrategyInfo
from flwr_gossip.server_free.plans import VACANT, batches_of, num_first_nodes
from flwr_gossip.server_free.schedules import Batches, batch_size, batches_text, warn_of_waiting
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.loop.training_run import TrainingRun

_WHY = "Comparing secure sums over changing sets of nodes can reveal single nodes."


class SecureSampling:
    """Decides which nodes train in a secure run or, if it is ``evaluating``, which evaluate."""

    def __init__(
        self,
        run: TrainingRun,
        strategy_info: StrategyInfo,
        is_imposed: bool,
        refusals: Refusals,
        evaluating: bool,
    ) -> None:
        self._run = run
        self._strategy_info = strategy_info
        self._is_imposed = is_imposed and not evaluating
        self._refusals = refusals
        self._evaluating = evaluating
        self._is_planned = not (evaluating or run.spec.orders_models)
        self._size = 0  # of the batches, once there are any
        self._batch: set[int] = set()  # the node ids of the latest one
        self._waiting: set[int] = set()

    def drawn(self, round: int, offered: Sequence[int]) -> list[int]:
        """Return the node ids that replace Flower's sample of the ``offered`` ones."""
        run, info = self._run, self._strategy_info
        if self._is_imposed:
            return self._as_batch(run.state.plan.active(round))
        # Even with a fraction of 1, Flower samples if nodes have joined after it counted them.
        if not (info.samples_evaluators if self._evaluating else info.samples):
            return list(offered)
        batches, plan, roster = self._batches(round), run.state.plan, run.roster
        available = set(map(roster.node_of, offered))
        if self._is_planned:
            active = plan.active(round)
        elif self._evaluating:
            active = batches.active(
                max(1, round), sorted(available & roster.live & roster.evaluating)
            )
        else:
            live = plan.live_in(round) or range(plan.num_nodes)
            active = batches.active(round, sorted(available.intersection(live)))
            waiting = batches.waiting(round, live)
            warn_of_waiting(batches, round, waiting - self._waiting)
            self._waiting = waiting
        return self._as_batch(active)

    def _as_batch(self, active: Sequence[int]) -> list[int]:
        node_ids = [self._run.roster.members[node].node_id for node in active if node != VACANT]
        self._batch = set(node_ids)
        return node_ids

    def check(self, round: int, sent: Sequence[Sent], offered: Sequence[int] | None) -> None:
        """Stop the run unless the messages go to all available nodes, or to the latest batch.

        ``offered`` is None if the strategy has never asked for the nodes.
        """
        roster, addressed = self._run.roster, {message.node_id for message in sent}
        available = {roster.members[node].node_id for node in roster.live}
        if offered is not None:
            available.intersection_update(offered)
        if (
            not addressed
            or available <= addressed
            or available & self._batch <= addressed <= self._batch
        ):
            return
        task = "evaluate" if self._evaluating else "train"
        deed = f"selects {len(addressed & available)} of {len(available)} nodes to {task}"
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
        return "fraction_fit" if self._strategy_info.is_old else "fraction_train"

    def _batches(self, round: int) -> Batches:
        """Return the batches, and announce the first ones. Stop if the strategy wants others."""
        info, plan = self._strategy_info, self._run.state.plan
        count = num_first_nodes(plan)
        sample_size = info.num_evaluating(count) if self._evaluating else info.num_trained(count)
        size = batch_size(sample_size, count)
        spec = self._run.spec
        batches = batches_of(plan, size, spec.settings.seed, spec.draw_offset)
        if self._size not in (0, size) or (self._is_planned and batches != plan.schedule):
            remedy = f"{_WHY} With secure=True, keep {self._fraction} as it was at the start."
            self._refusals.refuse("samples another number of nodes", round, remedy)
        if not self._size:
            self._size = size
            text = "With secure=True, Flower's random sample for %s is replaced by %s."
            log(INFO, text, self._fraction, batches_text(batches))
        return batches
