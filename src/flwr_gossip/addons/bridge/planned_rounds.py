"""Serves a project's strategy from rounds in which a fixed plan decides how models are mixed.

The ServerApp uses these rounds in two cases. A Flower class without callbacks has rounds that are
known in advance, so without masks the nodes train long segments, whose replies are buffered and
handed out round by round. Or Gossip, Teleportation or an option such as a sparse topology gives
each node its own model. The strategy then still writes the configs, and under ``serverless``
chooses the nodes, but a change to the mean stops the run.

Models are passed as *contents*, the containers of arrays inside Flower's records, and are fetched
lazily. Under Gossip and Teleportation, the plan picks the trainers (``imposes_nodes``); a
``Chosen`` schedule takes them from the strategy's messages.

The *policy* shapes the orders: ``by_round`` gives each round its own, ``pauses`` ends segments at
evaluations, ``fetches_mean`` brings the mean to the ServerApp then, and ``waits_for_metrics`` gives
an evaluation its own order, instead of a share in the next segment.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import INFO, WARNING
from math import isclose
from typing import Any, NoReturn

from flwr.app import ArrayRecord, ConfigRecord, RecordDict

from flwr_gossip.server_free.arrays.weighting import EQUAL
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.flower_internals import metrics_of
from flwr_gossip.server_free.messages import ReplyForm
from flwr_gossip.server_free.plans import Plan, holders, with_turn
from flwr_gossip.server_free.schedules import AllActive, Chosen
from flwr_gossip.server_free.support.logs import log, warn_once
from flwr_gossip.strategies.loop.evaluating import (
    Evaluated,
    add_evaluation,
    evaluate_at_nodes,
    evaluation_order,
)
from flwr_gossip.strategies.loop.fetching import mix_again
from flwr_gossip.strategies.loop.preparation import readmit
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.loop.start_arguments import StartArguments
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.planning.mean_model import is_between_averages, may_evaluate_mean
from flwr_gossip.strategies.planning.resting import refilled
from flwr_gossip.strategies.values.order import Policy, UserRecords
from flwr_gossip.strategies.values.outcome import Contributions, NodeChange, ProgressChange

from .arrays.deferred import content_in, deferred, has_numbers_of, is_unread, record_of
from .arrays.sealed import TrainedModels, Weights
from .project_strategy import ProjectStrategy
from .refusals import Refusals
from .rounds import Reply, Rounds, Sent, records_of, unchecked_in

_FURTHER_MEAN = (
    "The code of %s reads the global model after round %d, between two averages. Each time, the "
    "nodes wait and send about two more models each. Read it only every %d rounds to avoid that."
)


class PlannedMeans:
    """Hands out the global model lazily, and checks that the strategy does not change it."""

    def __init__(
        self,
        run: TrainingRun,
        strategy: ProjectStrategy,
        refusals: Refusals,
        evaluate_every: int | None,
        is_plain: bool = False,
    ) -> None:
        self._run = run
        self._evaluate_every = evaluate_every
        self._strategy = strategy
        self._refusals = refusals
        self.round = run.state.last  # the last round whose replies the strategy has received
        self.fetched: set[int] = set()
        self._logged: set[str] = set()
        self._project_refs: list[weakref.ref[Any]] = []
        self._snapshots: list[tuple[Any, ArrayRecord]] = []  # each loaded content and its copy
        self._is_plain = is_plain  # the strategy has shown that it takes a plain mean

    def mean(self, for_loop: bool = False) -> Any:
        """Return the global model as a lazy content, tracked for :meth:`fetch_kept`.

        One ``for_loop`` is untracked, since Flower's loops only pass it on.
        """
        content = deferred(
            self, partial(self._lend, self.round), self._strategy.strategy_info.is_old
        )
        if not for_loop:
            self._project_refs.append(weakref.ref(content))
        return content

    def mean_of(self, examples: Weights, weights: Weights) -> Any:
        """Return the mean; refuse ``weights`` that omit replies or ignore their ``examples``.

        Uniform weights pass if the run's weighting is equal, or can still become so.
        """
        self._strategy.check_mean(self._refusals, self.round)
        examples = {index: count for index, count in examples.items() if count}
        if len(weights) < len(examples):
            self.refuse(f"averages only {len(weights)} of {len(examples)} replies")
        is_uniform = isclose(min(weights.values()), max(weights.values()))
        if is_uniform and self._strategy.settings.weighting == EQUAL:
            return self.mean()
        if self._is_plain:
            self.refuse("takes a plain mean, but later changes the weights of the replies")
        scale = sum(examples.values()) / sum(weights.values())
        if all(isclose(scale * w, examples.get(i, 0.0)) for i, w in weights.items()):
            return self.mean()
        if not is_uniform:
            self.refuse("changes the weights of the replies")
        run = self._run
        # After an exact mean, as before round 1, all nodes have the same model.
        has_one_start = self.round == 1 or run.state.plan.is_complete
        is_unmixed = self.round == run.state.last and self.round not in run.collected.sketches
        has_all_models = weights.keys() <= examples.keys()  # none is published without examples
        if not (
            has_one_start and is_unmixed and has_all_models and self._strategy._weigh_equally()
        ):
            self._refuse_plain()
        self._is_plain = True
        for reference in self._project_refs:  # the nodes no longer compute these weighted means
            if (weighted := reference()) is not None:
                weighted.load = self._refuse_plain
        plain = Contributions(
            weights={self.round: dict.fromkeys(range(run.state.plan.num_slots), 1.0)}
        )
        run.apply(NodeChange(contributions=(plain,)))
        name = self._strategy.strategy_info.name
        log(INFO, "%s takes a plain mean, so the nodes have equal weight instead.", name)
        return self.mean()

    def check(self, content: Any) -> None:
        """Refuse any content but the global model, except after a resume: the loop has none yet."""
        if is_unread(content) and content.load == self._refuse_plain:
            self._refuse_plain()
        if is_unread(content) or 0 < self._run.spec.resumed == self.round:
            return
        if not has_numbers_of(record_of(content), self._record(self.round)):
            self.refuse("changes or replaces the averaged model")

    def next_round(self, round: int) -> None:
        """Fetch the mean if the strategy has kept it, since the nodes are about to replace it.

        Refuse a change to the mean in place, since a server would continue from the changed model.
        """
        # Skip empty contents, which a conversion with keep_input=False has cleared.
        if any(
            lent and not has_numbers_of(record_of(lent), mean) for lent, mean in self._snapshots
        ):
            self.refuse("changes or replaces the averaged model")
        self.fetch_kept()
        self._project_refs, self._snapshots, self.round = [], [], round

    def fetch_kept(self) -> None:
        """Load the means that the project's code still references."""
        for content in (reference() for reference in self._project_refs):
            if content is not None:
                _ = content.data

    def refuse(self, action: str) -> NoReturn:
        """End the run, because the plan cannot follow what the strategy does."""
        cause, advice = self._strategy.planned_by, self._strategy.without_plan
        remedy = f"With {cause}, the nodes mix their models by a fixed rule. {advice}"
        self._refusals.refuse(action, self.round, remedy)

    def _refuse_plain(self) -> NoReturn:
        remedy = (
            "The nodes can take only one kind of mean, and have counted by their examples. If the "
            "plain mean is your model, write weighting='equal'."
        )
        self._refusals.refuse("takes a plain mean of the replies", self.round, remedy)

    def _lend(self, round: int) -> Any:
        record = self._record(round)
        lent = content_in(record, self._strategy.strategy_info.is_old)
        self._snapshots.append((lent, record_of(lent)))
        return lent

    def _record(self, round: int) -> ArrayRecord:
        """Return the global model of ``round``, fetching it from the nodes if necessary."""
        run, result = self._run, self._run.state.result
        if round == run.state.last and result.served_round < round:
            mix_again(run, with_mean=True)
        if result.served_round != round:
            raise PeerError(
                f"{self._strategy.strategy_info.name} needs the global model of round {round}, but "
                f"no node has delivered it. The newest one is from round {result.served_round}."
            )
        plan = run.state.plan
        is_extra = round < plan.num_rounds and not (
            self._evaluate_every and round % self._evaluate_every == 0
        )
        if plan.average_every and is_extra and not plan._is_complete_in(round):
            details = self._strategy.strategy_info.name, round, plan.average_every
            warn_once(self._logged, "cost", _FURTHER_MEAN, *details, level=INFO)
        self.fetched.add(round)
        is_old = self._strategy.strategy_info.is_old
        return record_of(content_in(result.arrays, is_old)) if is_old else result.arrays


class PlannedRounds(Rounds):
    """Implements :class:`.Rounds`, and buffers a segment's replies until they are requested."""

    def __init__(self, strategy: ProjectStrategy, loop: SegmentLoop, refusals: Refusals) -> None:
        self._strategy = strategy
        self._run = run = loop.run
        self._loop = loop
        self._refusals = refusals
        # A planned run records weights only for the round in which a plain mean has shown.
        is_plain = any(part.weights for part in run.state.contributions)
        if is_plain:
            strategy._weigh_equally()
        self._means = PlannedMeans(run, strategy, refusals, loop.arguments.evaluate_every, is_plain)
        self._policy = loop.policy.round_by_round() if run.runtime.sequential else loop.policy
        self._config = loop.arguments.train  # the latest train config
        self._is_complete = True
        self._awaits_weights = (
            False  # the latest segment has left the mixing of its pause for later
        )
        self._is_saved = False  # the nodes were asked to save the final model
        # (round, whether it is an evaluation) -> node -> the records of its reply
        self._replies: dict[tuple[int, bool], dict[int, RecordDict]] = {}
        self._forms: dict[int, ReplyForm] = {}
        self._signature = run.spec.signature  # of the model when these were recorded
        self._trained: TrainedModels | None = None
        self._warned: set[str] = set()

    @property
    def fetched(self) -> set[int]:
        """The rounds whose global model the ServerApp has fetched."""
        return self._means.fetched

    @property
    def unevaluated(self) -> int | None:
        """The last round that was trained, if the nodes evaluate it in the next segment."""
        run, last = self._run, self._run.state.last
        return last if run.evaluations.last_complete(run.state, self._policy, last) < last else None

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return a round's replies, training it first unless an earlier segment has covered it."""
        messages = self._by_node(sent)
        if round == self._run.spec.resumed:  # its evaluation starts a segment, which needs a config
            self._keep_config(messages)
            return [None] * len(sent)
        if self._trained:
            self._trained.close()
        self._means.next_round(round)
        idle = self._idle(round, messages)
        messages = {node: m for node, m in messages.items() if m.node_id not in idle}
        if round > self._run.state.last:
            self._fit_plan(round, messages)
            self._train_segment(messages)
        records = self._replies.pop((round, False), {})
        records = {node: reply for node, reply in records.items() if node in self._forms}
        key = self._strategy.settings.weighted_by_key
        examples = {node: metrics_of(reply).get(key, 1.0) for node, reply in records.items()}
        summed = self._run.state.result.secure_sums.get(round)
        if summed and summed.skipped and not any(examples.values()):
            records = {}  # the strategy could not average the replies that a lost sum has left
        forms = {node: self._forms[node] for node in records}
        mean_of = partial(self._means.mean_of, examples)
        non_finite = {node: r.model.non_finite for node, r in self._strategy.reports.items()}
        unchecked = unchecked_in(self._run.spec, records, non_finite)
        self._trained = TrainedModels(round, forms, mean_of, self._refusals, unchecked)
        replies = _replies_to(self._run, sent, records, self._trained)
        return [None if m.node_id in idle else r for m, r in zip(sent, replies, strict=True)]

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies of an evaluation after the current round."""
        self._mix_for_pause()
        run, state, round = self._run, self._run.state, self._means.round
        messages = self._by_node(sent)
        of_mean = self._evaluates_mean()
        if not self._policy.waits_for_metrics:
            if round == state.last and not state.is_over:
                self.complete()
            if round == state.last and not state.is_over and not self._loop.prepare():
                self.complete(is_done=True)
            if round == state.last and not state.is_over:
                self._train_segment({})  # the nodes evaluate a model before they train it
            if round < state.last:
                return _replies_to(run, sent, self._replies.pop((round, True), {}))
        if state.is_over:
            readmit(run)  # a removed node must not get the final model
        slots = run.evaluations.evaluators.candidates(
            state.plan, round, range(state.plan.num_slots)
        )
        nodes = sorted(slots.keys() & run.roster.evaluating & messages.keys())
        evaluated = _evaluate(run, {node: slots[node] for node in nodes}, messages, of_mean)
        self._is_saved = state.is_over
        if nodes:
            add_evaluation(self._strategy, run, evaluated)
        run.roster.check_alive()
        return _replies_to(run, sent, _with_metrics(evaluated))

    def for_project(self, model: Any) -> Any:
        """Return the mean in a new content, whose lifetime shows whether the project keeps it."""
        self._means.check(model)
        return self._means.mean()

    def for_loop(self, model: Any) -> Any:
        """Return the mean in an untracked content, which does not count as kept by the project."""
        self._means.check(model)
        return self._means.mean(for_loop=True)

    def aggregated(self, model: Any | None) -> Any | None:
        """Return the mean; refuse to discard a round, since the nodes go on from their models."""
        if model is not None:
            return self.for_loop(model)
        if self._trained and self._trained.forms:
            self._means.refuse("discards the trained models")
        return self._means.mean(for_loop=True)

    def complete(self, is_done: bool = False) -> None:
        """Have the segment logged and saved if the strategy has seen all its rounds."""
        self._mix_for_pause()
        state = self._run.state
        is_due = not self._is_complete and self._means.round == state.last
        if is_due or (is_done and not (self._is_complete and state.is_over)):
            self._is_complete = True
            if state.is_over:
                self.finish()
            self._loop.complete(is_done)

    def finish(self) -> None:
        """Let the nodes save the final model, unless an evaluation has done so."""
        if not self._is_saved:
            self._is_saved = True
            readmit(self._run)
            _evaluate(self._run, {}, {})

    def close(self, final: Any | None) -> None:
        """End the run. The sites keep the last mean, whichever model the strategy returns."""
        self.complete(is_done=True)
        if self._trained:
            self._trained.close()
        self._means.next_round(self._means.round)

    def rescue(self) -> None:
        """Fetch the mean if the project's code has kept it, before its error ends the run."""
        self._means.fetch_kept()

    def _evaluates_mean(self) -> bool:
        """Return whether the nodes evaluate the global model."""
        settings, plan = self._run.spec.settings, self._run.state.plan
        # The policy does not count configure_train as a reader, but it may have read the mean.
        is_read = self._strategy.imposes_nodes and bool(self.fetched - {0})
        return self._policy.evaluates_mean or (is_read and may_evaluate_mean(settings, plan))

    def _by_node(self, sent: Sequence[Sent]) -> dict[int, Sent]:
        for model in {id(message.model): message.model for message in sent}.values():
            self._means.check(model)
        if len({message.node_id for message in sent}) < len(sent):
            self._means.refuse("asks a node more than once")
        by_node = {self._run.roster.node_of(message.node_id): message for message in sent}
        return {node: message for node, message in by_node.items() if node >= 0}

    def _idle(self, round: int, messages: Mapping[int, Sent]) -> set[int]:
        """Return the ids of the nodes that have a message from the strategy, but get no slot."""
        if not self._strategy.imposes_nodes:
            return set()
        active = set(refilled(self._run.state.plan, round, messages.keys()))
        return {message.node_id for node, message in messages.items() if node not in active}

    def _fit_plan(self, round: int, messages: Mapping[int, Sent]) -> None:
        """Adapt the plan of a round, or the policy, to the nodes that have ``messages``."""
        run, plan = self._run, self._run.state.plan
        if self._strategy._is_sampled and len(messages) < len(holders(plan, round)):
            text = (
                "num_active is 'sampled', but the code of %s trains only %d of the %d active nodes "
                "in round %d, which could not be observed in advance. The others rest, and the "
                "round is planned without them."
            )
            counts = len(messages), len(holders(plan, round)), round
            warn_once(self._warned, "sampled", text, self._strategy.strategy_info.name, *counts)
        if isinstance(plan.schedule, Chosen):
            live = plan.live_in(round) or range(plan.num_nodes)
            nodes = [node for node in messages if node in live]
            if len(nodes) > plan.num_slots:
                text = "%s samples %d nodes, but with %s only the first %d can train."
                cause = self._strategy.planned_by
                details = self._strategy.strategy_info.name, len(nodes), cause, plan.num_slots
                warn_once(self._warned, "slots", text, *details)
            run.apply(ProgressChange(plan=with_turn(plan, round, nodes[: plan.num_slots])))
        elif plan.has_idle_nodes:
            active = holders(plan, round).keys()
            if not self._strategy.imposes_nodes:
                if self._policy.by_round and not messages.keys() <= active:
                    self._means.refuse("replaces nodes that Flower's code has sampled by others")
            elif not messages.keys() >= active & run.roster.live:
                self._policy = self._policy.round_by_round()
        elif len(messages) < plan.num_nodes:
            self._policy = self._policy.round_by_round()

    def _train_segment(self, messages: Mapping[int, Sent]) -> None:
        """Train the next segment, and keep the replies of its rounds."""
        # If the mean is needed regularly, it comes with the replies, which saves two orders.
        run, last = self._run, self._run.state.last
        every = 1 if self._policy.by_round else self._policy.evaluate_every or 1
        is_needed = last > 0 and {last, last - every} - {0} <= self.fetched
        is_needed = is_needed or self._policy.fetches_mean
        policy = replace(self._policy, fetches_mean=is_needed and not run.runtime.sequential)
        if policy.by_round:
            policy = replace(policy, pauses=policy.pauses or policy.fetches_mean)
        if self._strategy._weighs_by_default and policy.by_round:
            # Nothing is mixed before the strategy has shown which weights it gives the replies.
            if run.state.plan.is_complete and not self._strategy.strategy_info.weighs_by_examples:
                policy = replace(policy, mixes_later=True)
            elif last == 0:
                policy = replace(policy, pauses=False, fetches_mean=False)
        if self._loop.arguments.on_round and _loses_only_round_trips(run):
            policy = replace(policy, length=policy.length or 1)  # on_round runs in Flower's loop
        evaluations = self._loop.train(policy, lambda _: self._records(messages))
        self._is_complete = False
        self._awaits_weights = policy.mixes_later
        trained = self._strategy.take_trained()
        self._add_forms({node for records in trained.values() for node in records})
        for round, records in trained.items():
            self._replies[round, False] = records
        for evaluated in evaluations:
            self._replies[evaluated.round, True] = _with_metrics(evaluated)

    def _mix_for_pause(self) -> None:
        """Catch up on the mixing that has waited for the strategy's weights."""
        if self._awaits_weights:
            self._awaits_weights = False
            self._loop.mix_for_pause()
            self._loop.checks.check_exchange()

    def _add_forms(self, nodes: set[int]) -> None:
        """Record the form (array names, dtypes and shapes) of these nodes' models.

        Only a final reply has a form. A node that died before its first one gets another node's.
        """
        reports = {node: r for node, r in self._strategy.reports.items() if r.rounds}
        if self._signature != self._run.spec.signature:
            self._signature, self._forms = self._run.spec.signature, {}
        self._forms |= {
            node: report.model.form for node, report in reports.items() if report.model.form
        }
        if fallback := next(iter(self._forms.values()), None):
            self._forms = dict.fromkeys(nodes - reports.keys(), fallback) | self._forms

    def _records(self, messages: Mapping[int, Sent]) -> UserRecords:
        """Return the user's records for a segment, which may outlast the round of ``messages``."""
        if self._policy.by_round:
            return records_of(messages)
        self._keep_config(messages)
        return UserRecords(self._config)

    def _keep_config(self, messages: Mapping[int, Sent]) -> None:
        # Flower's classes send the same config to all nodes.
        if message := next(iter(messages.values()), None):
            self._config = message.records.config_records.get(message.keys[1], ConfigRecord())


def policy_for(strategy: ProjectStrategy, plan: Plan, arguments: StartArguments) -> Policy:
    """Return the policy with the longest segments in which no code of the project runs."""
    info, settings = strategy.strategy_info, strategy.settings
    policy = _mean_policy(strategy, plan, arguments)
    if info.steers_training or isinstance(plan.schedule, Chosen) or not plan.is_known_ahead:
        if settings.max_staleness:
            text = (
                "max_staleness gains nothing, since code of your %s runs in each round: a function "
                "for the train config or metrics, or a subclass. Remove that code, or use "
                "serverless(strategy, wait_for=0.8, secure=False) instead."
            )
            log(WARNING, text, info.name)
        # That code may also begin to evaluate in a later round.
        every = strategy._evaluate_every(plan.num_rounds)
        return replace(policy.round_by_round(), evaluate_every=every, pauses=policy.pauses)
    # An evaluation within a segment runs at all nodes, but only the next round's trainers have the
    # model. A secure sum of metrics needs a separate order, too.
    needs_order = plan.has_idle_nodes or bool(settings.secure)
    waits = policy.pauses or info.steers_evaluation or (info.evaluates and needs_order)
    return replace(
        policy,
        length=settings.rounds_per_message,
        evaluate_every=arguments.evaluate_every,
        pauses=waits,
        waits_for_metrics=waits,
    )


def _mean_policy(strategy: ProjectStrategy, plan: Plan, arguments: StartArguments) -> Policy:
    """Return the part of the policy that lets the nodes evaluate the global model, if they do."""
    info, settings = strategy.strategy_info, strategy.settings
    # These two options exist to avoid waits, so they get the mean only for code that reads results.
    may_wait = not (settings.overlap or settings.max_staleness)
    is_read = info.reads_results or (may_wait and (strategy._has_strategy or arguments.on_round))
    is_wanted = plan.average_every or is_read or not isinstance(plan.schedule, AllActive)
    if not (is_wanted and strategy.imposes_nodes and may_evaluate_mean(settings, plan)):
        return Policy()
    at_server = arguments.evaluate_fn is not None
    is_sparse = not (plan.average_every or plan.is_complete)
    is_sparse = is_sparse or is_between_averages(plan, arguments.evaluate_every)
    return Policy(
        evaluates_mean=True,
        pauses=at_server or info.evaluates,
        fetches_mean=at_server or (info.evaluates and is_sparse),
    )


def _loses_only_round_trips(run: TrainingRun) -> bool:
    """Return whether one order per round costs only a round trip to the peers."""
    settings = run.spec.settings
    return run.runtime.all_live and not (settings.overlap or settings.max_staleness)


def _replies_to(
    run: TrainingRun,
    sent: Sequence[Sent],
    records: Mapping[int, RecordDict],
    models: TrainedModels | None = None,
) -> list[Reply | None]:
    replies: list[Reply | None] = []
    for message in sent:
        node = run.roster.node_of(message.node_id)
        is_unasked = node in run.roster.live and node not in run.answers.reports
        if node in records:
            replies.append(Reply.of(records[node], models, node))
        elif node < 0 or (run.runtime.network and models and is_unasked):  # it has not failed
            replies.append(None)
        else:
            replies.append(Reply.failed(run.roster, message.node_id))
    return replies


def _evaluate(
    run: TrainingRun,
    evaluators: Mapping[int, int],
    messages: Mapping[int, Sent],
    of_mean: bool = False,
) -> Evaluated:
    """Evaluate at ``evaluators`` (node -> slot); after the last round, nodes save the model."""
    order = evaluation_order(run, evaluators, of_mean)
    return evaluate_at_nodes(run, order, records_of({node: messages[node] for node in evaluators}))


def _with_metrics(evaluated: Evaluated) -> dict[int, RecordDict]:
    """Return node -> the contents of its reply, if that has metrics."""
    contents = {node: r.content for node, r in evaluated.replies.items() if not r.has_error()}
    return {node: content for node, content in contents.items() if metrics_of(content)}
