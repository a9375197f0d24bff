"""Lets a deployment wait between two segments until it has the strategy's minimum of nodes.

Flower's strategies wait without end. This wait ends after ``join_timeout``, so that a site that is
gone for good does not cost the run. It begins again only after the minimum was reached once more.
Rounds that were ordered before a node was missed are still trained; with a standing order, that is
about two.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from logging import INFO, WARNING

from ...server_free.support.logs import WaitLog, log, node_list, time_text
from .preparation import readmit
from .training_run import TrainingRun

_LOOK_S = 0.25

_WAITING = (
    "Round %d waits for up to %s (join_timeout): the strategy's minimum is %d nodes, and only %d "
    "are left without %s. To go on at once, lower that minimum."
)
_GOING_ON = (
    "From round %d on, the run has %d nodes, although the strategy's minimum is %d. To wait longer "
    "for the others, raise join_timeout."
)


@dataclass(slots=True)
class Minimum:
    """Follows the number of nodes in one run."""

    run: TrainingRun
    _has_waited: bool = field(init=False)

    def __post_init__(self) -> None:
        self._has_waited = self._is_short()  # a resumed run has done so when it met its nodes
        if self._has_waited:
            self._warn_of_going_on()

    def await_nodes(self, save_models: Callable[[], None], is_stopped: Callable[[], bool]) -> bool:
        """Wait if there are too few nodes; return False if the user has stopped the run meanwhile.

        The nodes that are left may leave during the wait, so ``save_models`` is called before it.
        """
        if not self._is_short():
            self._has_waited = False
        elif not self._has_waited:
            save_models()
            self._wait(is_stopped)
            if is_stopped():
                return False
            self._has_waited = self._is_short()
            if self._has_waited:
                self._warn_of_going_on()
        return True

    def _wait(self, is_stopped: Callable[[], bool]) -> None:
        run, present, least = self.run, self._present(), self.run.spec.least_nodes
        round, timeout_s = run.state.last + 1, run.spec.settings.join_timeout
        absent = node_list(set(range(len(run.roster.members))) - present)
        log(WARNING, _WAITING, round, time_text(timeout_s), least, len(present), absent)
        began, waiting = time.monotonic(), WaitLog()
        while time.monotonic() - began < timeout_s and not is_stopped():
            if run.planner.arrivals.has_changes():
                readmit(run)
            if not self._is_short():
                log(INFO, "Round %d begins after %s.", round, time_text(time.monotonic() - began))
                return
            run.record_outages()
            waiting.update(f"round {round} still waits for {least} nodes")
            time.sleep(_LOOK_S)

    def _warn_of_going_on(self) -> None:
        run = self.run
        log(WARNING, _GOING_ON, run.state.last + 1, len(self._present()), run.spec.least_nodes)

    def _is_short(self) -> bool:
        # A simulated network has its own wait, and in other simulations no node leaves.
        return self.run.runtime.deployed and len(self._present()) < self.run.spec.least_nodes

    def _present(self) -> set[int]:
        return self.run.roster.live - self.run.runtime.unreached()
