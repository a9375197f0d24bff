"""Server-directed rounds: translates the messages of a user's strategy into orders to the nodes.

Under ``serverless``, the train and evaluate messages of Flower's loop end up here. Trained models
stay at the nodes, and the replies carry placeholders. Averaging the placeholders yields a lazily
loaded *content* (the arrays of a record), whose :class:`.ModelRef` identifies the mean. What the
nodes cannot reproduce is refused with a ``PlanError``.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from weakref import WeakSet, WeakValueDictionary

from flwr.app import ArrayRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.bridge.arrays.deferred import is_unread
from flwr_gossip.addons.bridge.arrays.sealed import TrainedModels, Weights, shares_of
from flwr_gossip.addons.bridge.project_strategy import ProjectStrategy
from flwr_gossip.addons.bridge.refusals import Refusals
from flwr_gossip.addons.bridge.rounds import Reply, Rounds, Sent, records_of, unchecked_in
from flwr_gossip.addons.secure.server.conduct import unequal
from flwr_gossip.server_free.algorithms import Algorithm
from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.weighting import is_examples
from flwr_gossip.server_free.compression.codec import NONE, Codec
from flwr_gossip.server_free.errors import ModelError, PeerError
from flwr_gossip.server_free.flower_internals import metrics_of, record_with
from flwr_gossip.server_free.sections.model_orders import AT_SERVER, ModelAtNodes
from flwr_gossip.strategies.loop.evaluating import Evaluated, add_evaluation
from flwr_gossip.strategies.loop.preparation import readmit
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.values.outcome import MixingChange, ModelChange, ProgressChange

from .access import ModelRef
from .directed_steps import Cohort, DirectedSteps, Silent
from .interrupted_round import RecordedTraining
from .known_models import KnownModels
from .model_orders import is_masked
from .server_steps import STEPS_AT_NODES, NodeSteps, server_optimizer
from .step_watch import check_optimizer, is_optimizer_step
from .summed_models import SummedModels
from .uploads import needed_shapes

_Means = WeakValueDictionary[Hashable, ModelRef]
"""The means of one round, keyed by their normalized weights."""

_ONE_MODEL = "With wait_for, all nodes of a round train the same model once: leave that option out."
_UNCHANGED = (
    "wait_for adds a late node's update to several means, which a step or noise at the server "
    "would count each time: leave that option out."
)
_ONCE = (
    "With secure=True, two sums from the same model could show a single update. Go on from each "
    "round's mean, or leave secure out."
)
_BY_EXAMPLES = "wait_for cannot tell the weight of a node without a reply: leave that option out."


@dataclass(frozen=True, slots=True)
class _Batch:
    """The messages of one order: each goes to a different node, and all have the same model."""

    model: ModelRef
    indices: dict[int, int]
    """Node -> the index of its message in ``sent``."""

    def cohort(self, sent: Sequence[Sent], timeout_s: float, slots: Mapping[int, int]) -> Cohort:
        """Return the cohort for these messages. For training, ``slots`` maps index -> slot."""
        records = records_of({node: sent[index] for node, index in self.indices.items()})
        by_node = {node: slots.get(index, 0) for node, index in self.indices.items()}
        return Cohort(self.model, by_node, replace(records, timeout_s=timeout_s))


class DirectedRounds(Rounds):
    """Runs a strategy's train and evaluate messages.

    ``initial`` is the initial model's content. ``node_steps`` is None unless the nodes take the
    steps of the strategy's optimizer.
    """

    def __init__(
        self,
        strategy: ProjectStrategy,
        loop: SegmentLoop,
        refusals: Refusals,
        initial: Any,
        node_steps: NodeSteps | None,
    ) -> None:
        self._strategy = strategy
        self._run = run = loop.run
        self._loop = loop
        self._refusals = refusals
        self._is_old = strategy.strategy_info.is_old
        self._steps = DirectedSteps(
            loop, strategy.strategy_info.name, reuses=not strategy.strategy_info.samples
        )
        self._store = self._steps.store
        self._training = RecordedTraining(run, self._steps)
        self._known = KnownModels(self._store)
        self._node_steps = node_steps
        if node_steps:
            node_steps.on_step = self._set_step
            info = strategy.strategy_info
            self._store.reads_first = info.reads_results or info.setting.has_on_round
        self._trained: TrainedModels | None = None
        self._is_complete = True
        self._stepped: list[ModelRef] = []  # the optimizer's results since the last training
        self._unchanged: WeakSet[ModelRef] = WeakSet()  # the first model, and all means
        self._means: _Means = WeakValueDictionary()  # of the latest round
        self._expected: ModelRef | None = None  # the mean that the strategy is about to ask for
        self._has_begun = False
        self._has_returned = False  # True once the loop has ended, and named its final model
        self._trains_current = False  # True if all nodes have trained the model of Flower's loop
        self._start: ArrayRecord | None = None  # the latest round's start, while watching for steps
        # If transfers take time, the run may advise a codec even though it has none.
        may_compress = run.spec.settings.codec != NONE or run.runtime.has_transfers
        self._watches_steps = may_compress and not run.spec.has_optimizer
        self._summed = SummedModels(self._store)
        self._current = initial  # the model with which the strategy continues
        self._replaced = None  # after a resume, the initial model, until the loop has another one
        # Flower's loop passes its model to the run, but a user's loop does not. In that case, the
        # model sent or averaged last becomes the current model at the end of the round.
        self._last_used: Any = None
        if current := run.state.current:
            is_saved = current.number == AT_SERVER
            ref = (
                self._store.add(None, run.state.result.arrays)
                if is_saved
                else self._store.add(current)
            )
            self._current = self._known.content(ref, self._is_old)
            self._replaced = initial

    @property
    def fetched(self) -> set[int]:
        """The rounds after which the ServerApp has fetched a model."""
        return self._store.fetched

    @property
    def current_content(self) -> Any:
        """The model with which the loop continues."""
        return self._current

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Have the addressed nodes train, once per message, and return each message's reply."""
        run = self._run
        expected: list[set[str]] = []
        if self._trained:
            self._trained.close()
            expected = list(self._trained.read.values())
        self._trained = None
        if sent and not self._strategy.optimizer:
            self._known.follow_first(sent[0].model)
        if not run.checkpointer.replay:
            self._admit(sent, timeout_s, trains=True)
        batches = self._batches(sent, round, trains=True)
        if sent:
            self._last_used = sent[0].model
        self._trains_current = all(message.model is self._current for message in sent)
        if batches and self._watches_steps:
            self._watch_step(batches[0].model, round)
        self._known.begin_round([batch.model for batch in batches])
        assignments = sorted((node, i) for batch in batches for node, i in batch.indices.items())
        nodes = [node for node, _ in assignments]
        slots = {index: slot for slot, (_, index) in enumerate(assignments)}

        if len(batches) > 1 and self._steps.closes_early:
            action = "sends different models, or several messages to a node,"
            self._refusals.refuse(action, round, _ONE_MODEL)
        if batches and self._steps.reuses_updates:
            self._check_unchanged(batches[0].model, round)
        self._is_complete = False
        cohorts = [batch.cohort(sent, timeout_s, slots) for batch in batches]
        addressed = [run.roster.node_of(message.node_id) for message in sent]
        replied, silent = self._training.train(round, addressed, nodes, cohorts)
        if (summed := run.state.result.secure_sums.get(round)) and not summed.skipped:
            self._summed.add(batches[0].model)
        forms = {slot: reply.form for slot, reply in replied.items() if reply.form}
        trained = {slot: replied[slot].records for slot in forms}
        self._strategy.add_round(round, trained)
        self._steps.end_training()

        self._means = WeakValueDictionary()
        info = self._strategy.strategy_info
        may_be_discarded = info.may_discard and len(trained) < len(sent)
        # The function for the train metrics may still change the settings of this round's step.
        may_change_step = self._node_steps and info.aggregates_train_metrics
        is_mean_known = info.weighs_by_examples and not (may_be_discarded or may_change_step)
        if run.spec.is_masked and is_mean_known:
            for slot in self._sum_first(round, trained):
                del trained[slot], forms[slot]
        order_mean = partial(self._order_mean, round, run.state.names, self._means)
        non_finite = {slot: reply.non_finite for slot, reply in replied.items()}
        unchecked = unchecked_in(run.spec, trained, non_finite)
        models = self._trained = TrainedModels(
            round,
            forms,
            order_mean,
            self._refusals,
            unchecked,
            order_arrays=order_mean if is_masked(run) else None,
            expected=expected,
        )
        return [
            Reply.of(trained[slots[index]], models, slots[index])
            if slots.get(index) in trained
            else self._without_result(message, silent)
            for index, message in enumerate(sent)
        ]

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Have the addressed nodes evaluate, and return each message's reply."""
        run, round = self._run, self._run.state.last
        self._admit(sent, timeout_s, trains=False)
        records: dict[int, RecordDict] = {}
        silent = Silent(set(), set())
        combined = Evaluated(round, {}, {})
        for batch in self._batches(sent, round, trains=False):
            evaluated, batch_silent = self._steps.evaluate(batch.cohort(sent, timeout_s, {}))
            for node, reported in run.answers.reports.items():
                if not reported.report.failure:
                    records[batch.indices[node]] = evaluated.replies[node].content
            silent = silent.union(batch_silent)
            combined.replies.update(evaluated.replies)
            combined.metrics.update(evaluated.metrics)
        if combined.replies:
            add_evaluation(self._strategy, run, combined)
        run.roster.check_alive()
        return [
            Reply.of(records[index]) if index in records else self._without_result(message, silent)
            for index, message in enumerate(sent)
        ]

    def for_project(self, model: Any) -> Any:
        """Return the loop's model itself, so that in-place changes count as with a server."""
        return self._current if model is self._replaced else model

    def for_loop(self, model: Any) -> Any:
        """Return the model as it is."""
        return model

    def aggregated(self, model: Any | None) -> Any | None:
        """Adopt the strategy's result, which may be any model, as the current model."""
        self._last_used = self._expected = None
        if model is not None:
            self._current, self._replaced = model, None
        # After a round of failures, Flower's loop would go on with the model that it had.
        is_flowers_loop = not self._strategy.strategy_info.has_own_loop
        if is_flowers_loop and self._trains_current and is_unread(model):
            self._store.use_as_model(self._known.ref_of(model))
        return model

    def complete(self, is_done: bool = False) -> None:
        """Log and checkpoint the round, unless that was done. With ``is_done``, end the run."""
        state = self._run.state
        if self._is_complete and (state.is_over or not is_done):
            return
        self._is_complete = True
        self._adopt_last_used()
        self._steps.end_round()
        is_measured = is_done or self._loop.policy.evaluates(state.last, state.plan.num_rounds)
        is_single = len(self._means) <= 1 and not any(
            map(self._store.diverged, self._means.values())
        )
        if state.last and is_measured and is_single:  # all nodes continue from one model
            self._run.apply(MixingChange(consensus_distance={state.last: 0.0}))
        if self._run.checkpointer.is_saving:
            if self._node_steps:
                self._node_steps.before_checkpoint(state.last)
            self._steps.make_resumable(self._ref_of(self._current, state.last))
        if state.is_over:
            self.finish()
        elif self._loop.arguments.should_stop or self._loop.arguments.on_round:
            with suppress(ModelError):  # the model may fit the nodes only once it is sent
                ref = self._known.ref_of(self._current)
                state.show(record_with(self._known.content(ref, is_old=False)))
        self._loop.complete(is_done)

    def finish(self) -> None:
        """Fetch the final model, and let the nodes save it."""
        run = self._run
        run.planner.arrivals.wait_for(self._store.absent_holders(), run.spec.settings.join_timeout)
        ref = self._ref_of(self._current, run.state.last)
        # In a run of one round, no further training shows the step. Other codecs send it exactly.
        if self._watches_steps and run.state.last == 1 and Codec(run.codecs.current).sends_updates:
            self._watch_step(ref, 1)
        if "start" not in self._strategy.strategy_info.overridden:  # else it returns its own copy
            ref = self._store.final(ref)
        # The last mean of a project's own loop may be one for a log, or have yet to get noise.
        is_final = self._has_returned or not self._strategy.strategy_info.has_own_loop
        self._store.readers.add(ref, (), is_global=is_final)
        self._steps.finish(ref)

    def close(self, final: Any | None) -> None:
        """End the run with this model, or with the current one."""
        if final is not None and final is not self._replaced:
            with suppress(ModelError):  # the sites keep the model that they know
                self._store.use_as_model(self._known.ref_of(final))
                self._current, self._last_used = final, None
                self._has_returned = True
        was_stopped = self._is_complete and self._run.state.is_over
        self.complete(is_done=True)
        has_own_loop = self._strategy.strategy_info.has_own_loop
        if was_stopped and has_own_loop and self._has_returned and self._run.spec.is_masked:
            self.finish()
        self._fetch_kept()

    def save_models(self) -> None:
        """Fetch the models that are still needed, except means of a single site's model."""
        with suppress(PeerError):  # a lost model raises an error when it is used
            self._store.fetch_kept(without=self._store.single_replies())

    def rescue(self) -> None:
        """Fetch the models that user code still refers to, before its error ends the run."""
        self._fetch_kept()
        if self._run.state.last:
            self._adopt_last_used()
            self._steps.serve(self._known.ref_of(self._current))

    def ask_for_moments(self, tried: set[int]) -> Answers:
        """Ask a node that was not ``tried`` for the moments that belong to the current model."""
        return self._store.ask_for_moments(self._known.ref_of(self._current), tried)

    def _sum_first(self, round: int, trained: Mapping[int, RecordDict]) -> set[int]:
        """Have the mean by examples computed before the strategy asks; return the lost slots.

        The strategy then gets failures for these, and not a mean that lacks them.
        """
        key = self._run.spec.settings.weighted_by_key
        counts = {slot: metrics_of(records).get(key) for slot, records in trained.items()}
        if not (all(map(is_examples, counts.values())) and any(counts.values())):
            return set()
        weights = {slot: float(count) for slot, count in counts.items() if count}
        mean = ModelAtNodes(round=round, weights=weights, names=self._run.state.names)
        ref, info = self._add_mean(mean), self._strategy.strategy_info
        # Flower's own code hands this mean out, unless a callback changes it in place before that.
        if not (info.may_average or info.setting.has_callbacks or info.setting.has_on_round):
            self._store.readers.add(ref, (), is_global=not info.may_change_mean)
        lost = self._store.sum_now(ref)
        if lost == weights.keys():
            return set(trained)  # replies without examples have no mean either
        self._expected = self._means[shares_of(mean.without(lost).weights)] = ref
        return lost

    def _add_mean(self, mean: ModelAtNodes) -> ModelRef:
        ref = self._store.add_mean(mean)
        if self._node_steps and (optimizer := server_optimizer(self._strategy.strategy_info)):
            self._store.set_step(ref, optimizer)
        return ref

    def _set_step(self, optimizer: Algorithm) -> None:
        self._store.set_step(self._stepped[-1], optimizer)

    def _adopt_last_used(self) -> None:
        if self._last_used is not None:
            self._current, self._last_used = self._last_used, None

    def _without_result(self, sent: Sent, silent: Silent) -> Reply | None:
        """Return a failure reply, or None if ``wait_for`` closed the order without the node."""
        roster = self._run.roster
        if self._steps.closes_early and roster.node_of(sent.node_id) in silent.unawaited:
            return None
        return Reply.failed(roster, sent.node_id, silent.overdue)

    def _fetch_kept(self) -> None:
        if self._node_steps:
            self._node_steps.release()
        if self._trained:
            self._trained.close()
        self._store.fetch_kept(without=self._store.single_replies())

    def _admit(self, sent: Sequence[Sent], timeout_s: float, trains: bool) -> None:
        """Update the roster if messages address a new node (-1) or an absent one.

        In Flower, a ClientApp's crash costs only one reply, since each message starts a new
        ClientApp. So the order waits for its absent recipients. It also waits for an absent node
        whose peer has the only copy of a model, which the others must fetch from there.
        """
        run = self._run
        nodes = {run.roster.node_of(message.node_id) for message in sent}
        wait_s = min(timeout_s, run.spec.settings.join_timeout)
        has_returned = run.planner.arrivals.wait_for(
            (nodes - {-1}) | self._store.absent_holders(), wait_s
        )
        if trains and (has_returned or -1 in nodes):
            readmit(run)
            run.apply(ProgressChange(plan=run.planner.next_plan(run.spec, run.state)))
        elif has_returned or run.state.is_over:  # a removed node must not get the final model
            readmit(run)

    def _batches(self, sent: Sequence[Sent], round: int, trains: bool) -> list[_Batch]:
        """Divide the messages for live nodes into as few orders as possible."""
        roster = self._run.roster
        contents = {id(message.model): message.model for message in sent}
        refs = {key: self._ref_of(content, round) for key, content in contents.items()}
        if len(set(refs.values())) > 1:
            self._check_forms(refs.values(), round)
        if trains and refs and self._strategy.optimizer:
            self._check_steps(set(refs.values()), round)
        settings = self._run.spec.settings
        if settings.secure if trains else settings.pools_metrics:
            self._check_summable(set(refs.values()), round, trains)
        is_global = len(set(refs.values())) == 1 and self._is_current(next(iter(refs.values())))
        batches: dict[Hashable, list[_Batch]] = {}
        replay = self._run.checkpointer.replay if trains else None  # it sends no model
        recipients = set(replay.record.nodes) if replay else roster.live
        for node, index in sorted((roster.node_of(m.node_id), i) for i, m in enumerate(sent)):
            if node in recipients:
                ref = refs[id(sent[index].model)]
                self._store.readers.add(ref, [] if replay else [node], is_global)
                group = batches.setdefault((ref, sent[index].keys), [])
                if all(node in batch.indices for batch in group):
                    group.append(_Batch(ref, {}))
                next(b for b in group if node not in b.indices).indices[node] = index
        return [batch for group in batches.values() for batch in group]

    def _is_current(self, ref: ModelRef) -> bool:
        """Return whether this is the model of Flower's loop; a project's loop has none."""
        if self._strategy.strategy_info.has_own_loop or not is_masked(self._run):
            return False
        return self._known.is_model_of(self._current, ref)

    def _check_forms(self, sent: Iterable[ModelRef], round: int) -> None:
        """Refuse several models at once if any of them needs another form than the nodes have."""
        records = (
            self._store.records[ref]
            for ref in sent
            if not self._store.is_at_nodes(ref) and ref in self._store.records
        )
        if any(needed_shapes(record, self._run) for record in records):
            remedy = "Change the shapes in a round in which all nodes get the same model."
            self._refusals.refuse("sends several models, some with other shapes,", round, remedy)

    def _watch_step(self, sent: ModelRef, round: int) -> None:
        """Detect a custom server optimizer by comparing the ``sent`` model with the last mean."""
        run, records = self._run, self._store.records
        # Only the record is kept: a reference to the model would make the ServerApp fetch it.
        start, self._start = self._start, records.get(sent)
        means = [records[mean] for mean in self._means.values() if mean in records]
        if start is None or self._start is None or len(means) != 1 or self._start is means[0]:
            return
        name = self._strategy.strategy_info.name
        if is_optimizer_step(start, means[0], self._start):
            self._watches_steps, self._start = False, None
            run.apply(ModelChange(codecs=run.codecs.suit_optimizer(round)))
            check_optimizer(name, run.spec.settings, may_move=False)

    def _check_steps(self, sent: set[ModelRef], round: int) -> None:
        """Refuse unless the nodes train the result of one optimizer step, and get its moments."""
        stepped, self._stepped = self._stepped, []
        is_followed = len(sent) == 1 and stepped in ([], list(sent))
        if not (is_followed and all(map(self._store.is_at_nodes, sent))):
            self._refusals.refuse("changes or replaces the averaged model", round, STEPS_AT_NODES)

    def _check_summable(self, sent: set[ModelRef], round: int, trains: bool) -> None:
        """Refuse unless all nodes of a secure sum get the same model, a new one for training."""
        if len(sent) > 1:
            action, remedy = unequal("models", evaluating=not trains)
            self._refusals.refuse(action, round, remedy)
        if trains and any(ref in self._summed for ref in sent):
            self._refusals.refuse("lets the nodes train a model a second time", round, _ONCE)

    def _check_unchanged(self, sent: ModelRef, round: int) -> None:
        """Refuse unless training continues from a mean, or from a previously trained model."""
        if self._has_begun and sent not in self._unchanged:
            self._refusals.refuse("changes or replaces the averaged model", round, _UNCHANGED)
        self._has_begun = True
        self._unchanged.add(sent)

    def _ref_of(self, content: Any, round: int) -> ModelRef:
        try:
            return self._known.ref_of(content)
        except ModelError as error:
            action = "goes on with a model that the nodes cannot take"
            self._refusals.refuse(action, round, f"The reason: {str(error).rstrip('.')}.")

    def _order_mean(
        self,
        round: int,
        names: Names,
        means: _Means,
        weights: Weights,
        arrays: Collection[str] = (),
    ) -> Any:
        """Return a lazy mean of the round's models; called when the strategy averages replies."""
        self._strategy.check_mean(self._refusals, round)
        at_nodes = self._steps.mean(round, weights, names)
        if at_nodes is None:
            action = "gives the replies other weights than their examples"
            self._refusals.refuse(action, round, _BY_EXAMPLES)
        key = shares_of(weights)
        if arrays and key not in means and not self._strategy.optimizer:
            aliases = dict(self._run.state.layout(self._run.spec).with_names(names).names)
            summed = frozenset(aliases.get(name, name) for name in arrays)
            ref = self._add_mean(structs.replace(at_nodes, arrays=summed))
            return self._known.content(ref, self._is_old)
        ref = means[key] = means.get(key) or self._add_mean(at_nodes)
        self._unchanged.add(ref)
        if self._strategy.optimizer:
            self._stepped.append(ref)
        mean = self._known.content(ref, self._is_old)
        self._last_used = mean
        return mean
