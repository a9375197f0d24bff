"""The ServerApp's loop for Gossip with ``wait_for``, which does not wait for stragglers.

No plan can predict who is on time, so the ServerApp orders each round separately, and then directs
the nodes to average their models.
"""

from __future__ import annotations

from collections.abc import Callable

from flwr_gossip.addons.serverless.server.directed_steps import Cohort, DirectedSteps
from flwr_gossip.server_free.sections.model_orders import INITIAL_NUMBER, ModelAtNodes
from flwr_gossip.strategies.loop.contract import SegmentStrategy
from flwr_gossip.strategies.loop.evaluating import add_evaluation, evaluate_at_server
from flwr_gossip.strategies.loop.hooks import Hooks
from flwr_gossip.strategies.loop.segment_metrics import add_training
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.loop.start_arguments import StartArguments
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.order import EvaluationOrder, Policy, SegmentOrder, Task


class ExactGossip:
    """Trains one run, with the messages and the aggregation of ``strategy``."""

    def __init__(
        self,
        strategy: SegmentStrategy,
        run: TrainingRun,
        arguments: StartArguments,
        policy: Policy,
        is_stop_requested: Callable[[], bool],
    ) -> None:
        self._strategy = strategy
        self._run = run
        self._hooks = Hooks(strategy, run, arguments)
        self._loop = SegmentLoop(
            strategy, run, arguments, policy, lambda _: self._evaluate(), is_stop_requested
        )
        self._steps = DirectedSteps(self._loop, type(strategy).__name__, reuses=True)
        current, initial = run.state.current or ModelAtNodes(), run.spec.initial.full_model
        is_initial = current.number == INITIAL_NUMBER
        self._model = self._steps.store.add(current, initial if is_initial else None)
        self._evaluated = run.state.last

    def run(self) -> None:
        """Train to the end of the run."""
        run, loop = self._run, self._loop
        with loop.interruptible():
            while not run.state.is_over:
                loop.prepare()
                self._train(run.state.last + 1)
                if loop.policy.evaluates(run.state.last, run.state.plan.num_rounds):
                    self._evaluate()
                self._steps.end_round()
                if run.checkpointer.is_saving:
                    self._steps.make_resumable(self._model)
                loop.complete()
        self._hooks.close()

    def _train(self, round: int) -> None:
        """Let all nodes that can do so train, and order the mean of their models."""
        run, steps, roster = self._run, self._steps, self._run.roster
        planned = roster.live.intersection(run.state.plan.live_in(round) or roster.live)
        online = run.runtime.time.offered(
            [roster.members[node].node_id for node in sorted(planned)]
        )
        tasks = dict.fromkeys(sorted(map(roster.node_of, online)), Task())
        records = self._hooks.train_records(SegmentOrder(first=round, last=round, tasks=tasks))
        nodes = [node for node in tasks if records.by_node is None or node in records.by_node]
        slots = {node: slot for slot, node in enumerate(nodes)}
        cohorts = [Cohort(self._model, slots, records)] if nodes else []
        trained, _ = steps.train(round, nodes, cohorts)
        reports = run.answers.reports
        add_training(self._strategy, run, round, run.answers)
        steps.end_training()

        sizes = {slot: reports[nodes[slot]].examples for slot in trained}
        weights = {slot: size for slot, size in sizes.items() if size}
        if weights and (mean := steps.mean(round, weights, run.state.names)):
            self._model = steps.store.add_mean(mean)

    def _evaluate(self) -> None:
        """Evaluate at the nodes and at the server; at the end, let the nodes save the model."""
        run, steps, state = self._run, self._steps, self._run.state
        if run.evaluations.enabled and self._evaluated < state.last:
            self._evaluated = state.last
            slots = run.evaluations.evaluators.sample(state.plan, state.last)
            records = self._hooks.evaluate_records(EvaluationOrder.of_slots(state.last, slots))
            slots = {n: 0 for n in slots if records.by_node is None or n in records.by_node}
            evaluated = steps.evaluate(Cohort(self._model, slots, records))[0] if slots else None
            if evaluated and evaluated.replies:
                add_evaluation(self._strategy, run, evaluated)
            run.roster.check_alive()
        evaluate_fn = self._loop.arguments.evaluate_fn
        if state.is_over:
            steps.finish(self._model)
        elif evaluate_fn:
            steps.serve(self._model)
        evaluate_at_server(run, evaluate_fn, is_due=False)
