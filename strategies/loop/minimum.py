"""Before a segment, makes the ServerApp wait until the strategy's minimum of nodes is available.

This applies only to deployments. Flower's strategies wait forever, but this wait times out after
``join_timeout``, not counting outages, so that a site that is gone for good cannot block the run.
The run then waits again only after it has regained the minimum. It does not wait if removals have
put the minimum out of reach.

Rounds that were ordered before a node's loss was noticed are still trained, and a warning names
them.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from logging import INFO, WARNING

from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.support.logs import (
    WaitLog,
    format_count,
    log,
    node_list,
    rounds_text,
    time_text,
)
from flwr_gossip.strategies.control.grid import Stopwatch
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.records.chronicle import absences
from flwr_gossip.strategies.values.outcome import NewEvents

from .preparation import readmit
from .training_run import TrainingRun

_POLL_INTERVAL_S = 0.25

_WAITING = (
    "Round %d waits for up to %s (join_timeout): the strategy's minimum is %d nodes, and the run "
    "has only %d without %s. To go on at once, lower that minimum."
)
_GOING_ON = "From round %d on, the run has %s, although the strategy's minimum is %d.%s"
_WAIT_LONGER = " To wait longer for the others, raise join_timeout."
_ORDERED_BEFORE = (
    "The run has trained %s with fewer nodes than the strategy's minimum of %d, since they were "
    "planned before %s left."
)


@dataclass(slots=True)
class Minimum:
    """Waits for the minimum of nodes in one run, and warns while the run has fewer."""

    run: TrainingRun
    save_models: Callable[[], None]
    """Called before a real or simulated wait, during which the remaining nodes may leave."""
    is_stopped: Callable[[], bool]
    _has_waited: bool = field(init=False)
    _announced: int | None = None  # the number of nodes in the latest warning

    def __post_init__(self) -> None:
        self._has_waited = self._is_short()  # a resumed run has already waited for its nodes
        self._warn_if_short()
        self.run.runtime.time.before_waiting(self.save_models)

    def await_nodes(self) -> bool:
        """Wait if there are too few nodes; return False if the user stops the run meanwhile."""
        run = self.run
        if self._can_grow() and self._is_short() and not self._has_waited:
            self.save_models()
            self._wait()
            # At its very beginning, the run has no model to end with; its first order raises.
            if self.is_stopped() and run.state.last > run.spec.resumed:
                return False
        self._has_waited = self._is_short()
        self._warn_if_short()
        return True

    def check_segment(self, first: int, answers: Answers) -> None:
        """Warn if the segment from round ``first`` on trained rounds with too few nodes."""
        run = self.run
        if self._has_waited or not self._is_short():
            return
        missing = [entry for entry in answers.missing if entry.round >= first]
        holders = {entry.holder for entry in missing}.intersection(answers.recipients)
        events = absences(run.roster, [(node, "") for node in holders], missing, first)
        losses = sorted((event.round, node) for event in events for node in event.nodes)
        planned = run.state.plan.live_in(first) or range(run.state.plan.num_nodes)
        num_spare = max(0, len(planned) - run.spec.min_nodes)
        if len(losses) <= num_spare:
            return
        # The round in which a node leaves does not count: Flower would lack its reply too.
        since = losses[num_spare][0] + 1
        if since <= answers.last:
            rounds, nodes = rounds_text(since, answers.last), node_list(node for _, node in losses)
            log(WARNING, _ORDERED_BEFORE, rounds, run.spec.min_nodes, nodes)

    def _wait(self) -> None:
        run, present, minimum = self.run, self._present(), self.run.spec.min_nodes
        round, timeout_s = run.state.last + 1, run.spec.settings.join_timeout
        absent = node_list(set(range(len(run.roster.members))) - present)
        log(WARNING, _WAITING, round, time_text(timeout_s), minimum, len(present), absent)
        pause = Event.now("pause", round, present, f"the strategy's minimum is {minimum} nodes")
        run.apply(NewEvents((pause,)))
        started_at, stopwatch, waiting = time.monotonic(), Stopwatch(run.roster.grid), WaitLog()
        while (
            stopwatch.now() - started_at < timeout_s and self._can_grow() and not self.is_stopped()
        ):
            run.runtime.keep_leases()
            run.record_outages()
            if not run.follow_outage() and run.planner.arrivals.watch():
                readmit(run)
            if not self._is_short():
                waited_s = time.monotonic() - started_at
                log(INFO, "Round %d begins after %s.", round, time_text(waited_s))
                break
            waiting.update(f"round {round} still waits for {minimum} nodes")
            time.sleep(_POLL_INTERVAL_S)
        run.apply(NewEvents((pause.over(),)))

    def _warn_if_short(self) -> None:
        """Warn that the run has too few nodes, and again whenever their number drops further."""
        if not self._is_short():
            self._announced = None
            return
        run, count = self.run, len(self._present())
        if self._announced is None or count < self._announced:
            self._announced = count
            advice = _WAIT_LONGER if self._can_grow() else ""
            details = run.state.last + 1, format_count(count, "node"), run.spec.min_nodes, advice
            log(WARNING, _GOING_ON, *details)

    def _can_grow(self) -> bool:
        """Return whether nodes that return or join could make up the minimum."""
        run = self.run
        num_members = len(run.roster.members) - len(run.roster.removed)
        return run.planner.arrivals.admits or num_members >= run.spec.min_nodes

    def _is_short(self) -> bool:
        # A simulated network has its own wait, and in other simulations no node leaves.
        return self.run.runtime.deployed and len(self._present()) < self.run.spec.min_nodes

    def _present(self) -> set[int]:
        return self.run.roster.live - self.run.runtime.unreached()
