"""A decentralized run whose main loop belongs to Flower or to the project's strategy.

Control is inverted: the adapters for Flower's two APIs open the run at the ServerApp, pass it the
strategy's train and evaluate messages round by round, and close it. :class:`.Rounds` executes these
messages. This module manages the run's lifetime, skips the rounds that a checkpoint has or an early
stop cancels, and replaces Flower's node sampling where a plan or a seed decides.

``orders_models`` means that the run is server-directed, and ``imposes_nodes`` that the plan picks
the trainers, among those that the strategy allows. ``refusals`` ends the run if the strategy does
something that the nodes cannot reproduce.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
from typing import Any, TypeVar

from flwr.app import ConfigRecord, MetricRecord
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import GossipError, PlanError
from flwr_gossip.server_free.flower_internals import EmptyRounds, QuietRounds
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.support.logs import format_count, log, size_text, warn_once
from flwr_gossip.strategies.control.grid import Hooks, intercepting
from flwr_gossip.strategies.control.stopping import Interrupted
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.loop.start_arguments import RunKind
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.planning.resting import refilled
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.values.outcome import MetricChange, ProgressChange

from .arrays.deferred import content_in
from .arrays.patches import Method, own_methods, sealed_arrays_in_flower
from .planned_rounds import PlannedRounds, policy_for
from .project_strategy import ProjectStrategy
from .refusals import Refusals
from .rounds import Reply, Rounds, Sampling, Sent

T = TypeVar("T")

_ABANDONED = "the Server has ended with an error of its own; see the ServerApp's log."
_OWN_MINIMUM = (
    "%s itself waits for %d nodes, but the run has only %d. To go on with these, stop the run and "
    "also lower the strategy's own minimums, such as min_available_nodes."
)


@dataclass
class FlowerLoopRun:
    """One run of a :class:`.ProjectStrategy`."""

    strategy: ProjectStrategy
    result: GossipResult = field(init=False)
    run: TrainingRun = field(init=False)
    rounds: Rounds = field(init=False)
    is_open: bool = False
    """False after the run, and if it resumes a run that is complete."""
    has_ended: bool = False
    """True once an error has aborted the run."""
    round: int = 0
    """The last round whose replies the strategy has received."""
    first_model: Any = None
    """The model with which the loop must begin, if the app has loaded a later one."""
    _loop: SegmentLoop = field(init=False)
    _num_rounds: int = 0
    _unevaluated: int | None = None
    """The checkpoint's round, if its evaluation is part of the next segment."""
    _aggregated: int = 0
    """The last round whose replies the strategy is known to have aggregated."""
    _offered: list[int] | None = None
    """The latest result of :meth:`node_ids`."""
    _refills: set[int] = field(default_factory=set)
    """The nodes that :meth:`drawn` has picked when it was limited to ``allowed`` nodes."""
    _secure: dict[bool, Sampling] = field(default_factory=dict)
    """``evaluating`` -> the node sampling, only for steps whose results are secure sums."""

    def __post_init__(self) -> None:
        self.refusals = Refusals(self.strategy.strategy_info.name)
        self._stack = ExitStack()
        self._run_stack = ExitStack()
        self._quiet = QuietRounds(0)
        self._empty = EmptyRounds(self._early_end)

    def open(
        self,
        grid: Grid,
        initial: Any,
        methods: Mapping[tuple[type, str], Method],
        train_by_round: Callable[[int], ConfigRecord] | None = None,
        **start: Any,
    ) -> None:
        """Begin the run with the arguments of ``start``; ``initial`` is the loop's first model.

        ``methods`` override methods of Flower's classes for this strategy object.
        ``train_by_round`` returns the train configs of a search for ``num_active``.
        """
        strategy, info = self.strategy, self.strategy.strategy_info
        arguments = self._stack.enter_context(strategy._starting(grid, **start))
        # Neighbours wait a quarter of the run's timeout for a slow node. Quadruple it, so that such
        # a node gets the strategy's whole timeout.
        given_s = arguments.timeout_s
        arguments = replace(arguments, timeout_s=4 * given_s, given_timeout_s=given_s)
        self.arguments = arguments
        self._num_rounds = arguments.num_rounds
        self._stack.enter_context(self._run_stack)
        resumed = arguments.resuming.state
        if resumed and not resumed.last and arguments.resuming.has_first_start:
            initial = self.first_model = content_in(arguments.initial.full_model, info.is_old)
        self._quiet = QuietRounds(resumed.last if resumed else 0)
        self._stack.callback(self._quiet.end)

        def saved_model() -> Any:
            return resumed and content_in(resumed.result.arrays, info.is_old)

        if finished := strategy._finished_result(grid, arguments, saved_model):
            self.result = finished
            self._restore_project_state(saved_model)
            return
        roster = arguments.roster(grid, strategy.settings, info.min_nodes)
        strategy.search_first(roster, replace(arguments, train_by_round=train_by_round))
        plan = strategy._plan_of(roster, arguments)
        strategy.log_plan(plan)
        policy, is_directed = policy_for(strategy, plan, arguments), strategy.orders_models(plan)
        kind = RunKind(
            counts_idle=False,
            orders_models=is_directed,
            waits_for_arrivals=is_directed,
            min_nodes=info.min_train_nodes,
            has_optimizer=bool(info.optimizers),
            masks_by_default=strategy.masks_by_default,
            growth=strategy._growth(plan),
            absent_sites=arguments.absent_sites(roster, plan),
            follows_search=strategy.searches,
        )
        enter = self._run_stack.enter_context
        run = self.run = enter(arguments.open_run(strategy, roster, plan, arguments, policy, kind))
        self.result, self.round = run.state.result, run.state.last
        if strategy.settings.secure:
            self._secure[False] = self._secure_sampling(evaluating=False)
        if strategy.settings.pools_metrics:
            self._secure[True] = self._secure_sampling(evaluating=True)
        is_stop_requested = enter(run.stoppable())
        enter(sealed_arrays_in_flower(info.is_old))
        enter(own_methods(info.strategy, methods))
        enter(strategy.standing_in(self.refusals))
        loop = self._loop = SegmentLoop(
            strategy,
            run,
            arguments,
            policy,
            lambda _: self.rounds.finish(),
            is_stop_requested,
            lambda: self.rounds.save_models(),
            vars(info.strategy),
        )
        rounds = strategy.directed_rounds(loop, self.refusals, initial)
        if rounds is None:
            rounds = planned = PlannedRounds(strategy, loop, self.refusals)
            self._unevaluated = planned.unevaluated
        self.rounds = rounds
        self._restore_project_state(lambda: rounds.current_content)
        if strategy.settings.secure:
            from flwr_gossip.addons.secure.server.rounds import SecureRounds

            self.rounds = SecureRounds(rounds, run, info, self.refusals)
        run.stop.rescue = self._rescue
        self._empty.begin()
        self.is_open = True

    def _secure_sampling(self, evaluating: bool) -> Sampling:
        from flwr_gossip.addons.secure.server.sampling import SecureSampling

        info, is_imposed = self.strategy.strategy_info, self.strategy.imposes_nodes
        return SecureSampling(self.run, info, is_imposed, self.refusals, evaluating)

    def _early_end(self) -> int | None:
        last = self.run.state.plan.num_rounds
        return last if last < self._num_rounds else None

    def _rescue(self) -> None:
        """Fetch the models that the project's code may still read, and the one to end with."""
        if self._aggregated == self.round:  # else the strategy still has the round's first model
            self.rounds.rescue()
        self._loop.rescue()

    def _complete(self, is_done: bool = False) -> None:
        if self.run.stop.has_freed_sites:
            self._loop.complete()
        else:
            self.run.stop.check()
            self.rounds.complete(is_done)

    def unless_interrupted(self, call: Callable[[], T], fallback: T) -> T:
        """Return the result of ``call``; if a stop interrupts it, end the run."""
        try:
            return call()
        except Interrupted:
            with suppress(Interrupted):  # if the last evaluation hangs, ``close`` ends the run
                if not self.run.state.is_over:
                    self._complete(is_done=True)
            self.run.stop.end_step()
            return fallback

    def step(self, call: Callable[[], T], fallback: T) -> T:
        """Run a method of the old API, whose loop is outside :meth:`guarded`."""
        with self.guarded():
            return self.unless_interrupted(call, fallback)

    def _restore_project_state(self, current_model: Callable[[], Any]) -> None:
        """Restore the checkpointed state of the project's code, before any of it runs again."""
        self.arguments.resuming.restore_code(current_model)
        if self.arguments.resuming.state and self.strategy.strategy_info.setting.has_own_server:
            text = "The checkpoint lacks the state of the app's own Server or ClientManager."
            log(WARNING, "%s", text)

    def enter(self, block: AbstractContextManager[None]) -> None:
        """Enter a context manager, and exit it when the run ends or fails."""
        self._stack.enter_context(block)

    def skip_earlier_log(self) -> None:
        """Suppress the log lines of Flower's loop about the rounds before the checkpoint."""
        self._quiet.begin()

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Abort the run if the block raises, or has swallowed an error from :class:`.Refusals`."""
        try:
            yield
            self.refusals.check()
        except BaseException as error:
            cause = self.refusals.cause_of(error, self.round)
            self._abort(cause)
            raise cause from cause.__cause__

    def end_with(self, grid: Grid, is_loop_running: Callable[[], bool]) -> None:
        """Abort the run when ``grid`` closes, if an error has ended Flower's loop.

        The old API does not notify a strategy of errors outside its methods. A loop that is still
        running, as when a signal handler closes the grid, must keep its run.
        """

        def abort() -> None:
            if not is_loop_running():
                self._abort(sys.exception() or GossipError(_ABANDONED))

        self.enter(intercepting(grid, Hooks(before_close=abort)))

    def _abort(self, cause: BaseException) -> None:
        was_open, self.is_open, self.has_ended = self.is_open, False, True
        self._empty.end()
        try:
            is_own_error = not isinstance(cause, GossipError | KeyboardInterrupt)
            if was_open and is_own_error and not self.run.stop.is_aborted:
                with suppress(GossipError):  # a lost model raises when it is read
                    self.rounds.rescue()
        finally:
            self._stack.__exit__(type(cause), cause, cause.__traceback__)

    def is_due(self, round: int, evaluating: bool = False) -> bool:
        """Return whether the strategy's code is to run for a round, or for its evaluation.

        Checkpointed rounds are skipped, unless their evaluation is pending, and so are rounds after
        an early stop. Asking about a new round completes the previous one, since that may stop the
        run.
        """
        self.refusals.check()
        if not self.is_open:
            return False
        self.run.stop.end_step(is_replay=round < self.run.state.last)
        if self.run.stop.has_freed_sites:
            self._complete()
            return False
        if evaluating:
            self._aggregated = round
        if 0 < self.run.spec.resumed >= round:
            return round == self._unevaluated
        if round:
            self._quiet.end()  # a custom loop may log no round header to end the silence
        state = self.run.state
        if round > state.last:
            self.rounds.complete()  # this may end the run
            if not state.is_over and not self._loop.prepare():
                self.rounds.complete(is_done=True)
        if round > state.plan.num_rounds:
            return False
        if not evaluating or round == 0:
            return True
        return self._loop.policy.evaluates(round, state.plan.num_rounds)

    def reach(self, round: int) -> None:
        """Extend the run to ``round``, if the project's own loop goes beyond ``num_rounds``.

        Raises ``PlanError`` if a plan has fixed the number of rounds.
        """
        if round <= self._num_rounds:
            return
        if not (
            self.is_open
            and self.run.spec.orders_models
            and self.strategy.strategy_info.has_own_loop
        ):
            raise PlanError(
                f"{self.strategy.strategy_info.name} trains in round {round}, but num_rounds is "
                f"{self._num_rounds}; pass the real number of rounds to start."
            )
        self._extend_to(round)

    def insert_round(self) -> None:
        """Add a round for an extra training that the strategy starts within a round of Flower.

        The run folder counts it as a round. That shifts the round numbers, so it is refused with
        any feature that depends on them.
        """
        settings, arguments = self.strategy.settings, self.arguments
        obstacle = f"{self.strategy.strategy_info.name} trains more than once in a round"
        conflicts = {
            "checkpoint": not self.run.checkpointer.gives_up(obstacle),
            "evaluate_every": (settings.evaluate_every or 1) > 1,
            "should_stop": arguments.should_stop,
            "on_round": arguments.on_round,
        }
        cause = next((name for name, is_set in conflicts.items() if is_set), "")
        if cause or not self.run.spec.orders_models:
            cause = cause or self.strategy.planned_by
            remedy = f"With {cause}, send all train messages of a round together."
            self.refusals.refuse("lets nodes train a second time", self.round, remedy)
        self._extend_to(self._num_rounds + 1)

    def _extend_to(self, round: int) -> None:
        plan = self.run.state.plan
        if plan.num_rounds == self._num_rounds:  # else the run was stopped
            self.run.apply(ProgressChange(plan=replace(plan, num_rounds=round)))
        self._num_rounds = round

    def node_ids(self, online: Sequence[int]) -> list[int]:
        """Return the node ids to offer to the strategy, in the order of Flower's ``online`` ids.

        Absent members are added if the strategy would otherwise wait for them forever, or if a plan
        says who trains. A replayed round has the nodes that it had in the earlier run.
        """
        run, roster = self.run, self.run.roster
        members = {member.node_id: node for node, member in enumerate(roster.members)}
        info = self.strategy.strategy_info
        min_nodes = info.min_nodes if info.extends_fedavg else 0
        # New nodes enter a plan only between two rounds, so a wait for them would never end.
        has_custom_code = info.selects or info.overridden
        may_wait = len(members) < min_nodes or (run.spec.absent_sites and has_custom_code)
        admits = run.planner.arrivals.admits and (run.spec.orders_models or may_wait)
        offered = [id for id in online if members.get(id) not in roster.removed]
        offered = [id for id in offered if id not in run.planner.arrivals.requests.refusing]
        offered = [id for id in offered if admits or id in members]
        if replay := run.checkpointer.replay:  # a reproducible sample is then the same
            earlier = [roster.members[node].node_id for node in replay.record.node_ids]
            offered = list(dict.fromkeys([*(id for id in offered if id in earlier), *earlier]))
        present = set(offered)
        absent = sorted(members.keys() - present, key=lambda id: members[id] in roster.removed)
        if not run.spec.orders_models:
            min_nodes = max(min_nodes, len(members) - len(roster.removed))
        self._offered = run.runtime.time.offered(
            offered + absent[: max(0, min_nodes - len(offered))]
        )
        if len(offered) + len(absent) < min_nodes and not info.selects:
            details = info.name, min_nodes, len(offered) + len(absent)
            warn_once(self.arguments.warned, "own minimum", _OWN_MINIMUM, *details)
        return list(self._offered)

    def drawn(
        self, round: int, count: int, evaluating: bool, allowed: Collection[int] | None = None
    ) -> list[int] | None:
        """Return the node ids that replace Flower's sample of ``count`` nodes; None keeps it.

        A plan draws among the ``allowed`` node ids, if these are given.
        """
        run, plan = self.run, self.run.state.plan
        active = () if evaluating else plan.active(round)
        if self.strategy.imposes_nodes and not evaluating:
            if allowed is not None:
                active = refilled(plan, round, set(map(run.roster.node_of, allowed)))
                self._refills.update(active)
            self._warn_of_sample(count, sum(node != VACANT for node in active))
        if secure := self._secure.get(evaluating):
            return secure.drawn(round, self._offered or ())
        if evaluating:
            return None
        if not (self.strategy.imposes_nodes or isinstance(plan.schedule, Teleport)):
            if not (self.strategy.is_seeded and 0 < count < plan.num_nodes):
                return None
            schedule = Teleport(plan.num_nodes, count, run.spec.settings.seed)
            live = plan.live_in(round) or range(plan.num_nodes)
            node_ids = run.runtime.time.offered([run.roster.members[node].node_id for node in live])
            active = schedule.active(round, tuple(map(run.roster.node_of, node_ids)))
        return [run.roster.members[node].node_id for node in active if node != VACANT]

    def _warn_of_sample(self, num_sampled: int, num_active: int) -> None:
        plan = self.run.state.plan
        if num_sampled in (num_active, plan.num_slots, len(self._offered or ())):
            return
        level = INFO if isinstance(plan.schedule, AllActive) else WARNING  # Gossip trains all
        text = "%s samples %s, but %s decides who trains, and activates %d."
        if self.strategy._is_sampled:
            text += f" 'sampled' cannot observe that in advance: write num_active={num_sampled}."
        details = (
            self.strategy.strategy_info.name,
            format_count(num_sampled, "node"),
            self.strategy.label,
            num_active,
        )
        warn_once(self.arguments.warned, "sample", text, *details, level=level)

    def readdressed(self, node_ids: Sequence[int]) -> list[tuple[int, int]]:
        """Return the index and the recipient of each train message to send; they are for these ids.

        A replayed round goes to its earlier recipients, even if the strategy now samples others.
        A recipient without a message gets the first one.
        """
        replay, members = self.run.checkpointer.replay, self.run.roster.members
        if not (replay and node_ids):
            return list(enumerate(node_ids))
        indices: dict[int, list[int]] = {}
        for index, id in enumerate(node_ids):
            indices.setdefault(id, []).append(index)
        earlier = [members[node].node_id for node in replay.record.addressed]
        return [(indices[id].pop(0) if indices.get(id) else 0, id) for id in earlier]

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies to the messages of a round."""
        if round <= self.round and round != self._unevaluated:
            remedy = "Send all train messages of a round together; a node may get several."
            self.refusals.refuse("lets nodes train a second time", round, remedy)
        self.round = round
        self.strategy.check_round(self.refusals, round)
        if secure := self._secure.get(False):
            secure.check(round, sent, self._offered)
        if round == 1 and self.strategy.imposes_nodes:
            self._check_choice({self.run.roster.node_of(message.node_id) for message in sent})
        return self.rounds.train(round, sent, timeout_s)

    def _check_choice(self, nodes: set[int]) -> None:
        """Refuse, before any training, a selection that leaves the plan no nodes to draw from."""
        plan = self.run.state.plan
        idle = (nodes & self.run.roster.live).difference(plan.active(1), self._refills)
        is_drawn = isinstance(plan.schedule, Teleport) and plan.has_idle_nodes
        if is_drawn and idle and len(nodes) <= plan.num_slots:
            remedy = (
                f"{self.strategy.label} draws the nodes itself. Move your rule to configure_round "
                "of a subclass (docs/topologies.md), or use serverless(strategy) in its place."
            )
            self.refusals.refuse("chooses idle nodes", 1, remedy)

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies to the messages of an evaluation after the current round."""
        if secure := self._secure.get(True):
            secure.check(self.round, sent, self._offered)
        return self.rounds.evaluate(sent, timeout_s)

    def add_server_metrics(self, round: int, metrics: MetricRecord) -> None:
        """Record the metrics of the strategy's own evaluation of the global model."""
        self.run.apply(MetricChange(server_metrics={round: metrics}))

    def end_round(self, round: int) -> None:
        """Log and save a segment that ends with ``round``, after the round's project code."""
        # A custom loop may still continue, or return a model other than the last one.
        has_own_loop = self.strategy.strategy_info.has_own_loop
        if self.is_open and round == self.round and not (has_own_loop and self.run.state.is_over):
            self._complete()

    def close(self, final: Any | None = None, summarizes: bool = False) -> GossipResult:
        """End the run after the current round, perhaps with a ``final`` model of the strategy.

        ``summarizes`` means that Flower's loop has yet to log its summary.
        """
        with self.guarded():
            if self.is_open:
                if self.run.stop.has_freed_sites:
                    self._complete()
                else:
                    try:
                        self.rounds.close(final)
                    except Interrupted:
                        self._complete()
                self.is_open = False
                if not summarizes:
                    self._empty.end()
                is_stopped = self._loop.is_stop_requested()
                self._run_stack.close()
                _log_fetches(self.strategy.strategy_info.name, self.run, self.rounds.fetched)
                if not is_stopped:
                    self.strategy._compare(self.run, self.arguments)
            self._stack.close()
            self.result = self.strategy.with_search(self.result)
            self.arguments.log.end(self.result, self.arguments.recording.written)
        return self.result


def _log_fetches(name: str, run: TrainingRun, rounds: set[int]) -> None:
    if run.state.plan.average_every:  # the cost of a mean between two averages is logged elsewhere
        return
    if count := len(rounds - {0, run.state.last}):
        size = size_text(count * run.spec.model_bytes)
        text = "The code of %s needed the global model after %s before the last: up to %s."
        log(INFO, text, name, format_count(count, "round"), size)
