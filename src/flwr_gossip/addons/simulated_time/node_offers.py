"""Lets a user's strategy sample only the nodes that are online on a simulated network.

If the strategy waits for more nodes, its ``time.sleep`` or its client manager's ``wait_for`` is
patched to advance the simulated clock.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any

from flwr_gossip.server_free.simulation.baselines.call_stack import (
    close_callers,
    is_configuring_evaluation,
)
from flwr_gossip.server_free.simulation.baselines.patches import replaced_sleep, replaced_wait_for
from flwr_gossip.server_free.simulation.network.server_clock import WaitingClock
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.runtimes.timekeeper import Timekeeper


class NodeOffers(Timekeeper):
    """The part of :class:`.OrderClock` that answers a strategy's requests for nodes."""

    def __init__(self, clock: WaitingClock, roster: Roster) -> None:
        self._clock = clock
        self._roster = roster
        self._sleep_patch = ExitStack()
        self._has_slept = False
        self._save_models: Callable[[], None] | None = None

    def before_waiting(self, save_models: Callable[[], None]) -> None:
        """Register a callback that fetches needed models, whose holders may leave during a wait."""
        self._save_models = save_models

    def offered(self, node_ids: list[int]) -> list[int]:
        """Return the online nodes, waiting for at least one. An evaluation may use all nodes."""
        clock = self._clock
        if clock.network.availability is None or is_configuring_evaluation():
            return node_ids
        clock.await_nodes(1)
        online = clock.online(clock.now)
        count = int(online.sum())
        self._sleep_patch.close()
        for caller in close_callers() if count < clock.num_nodes else ():
            self._sleep_patch.enter_context(replaced_sleep(caller, partial(self._sleep, count)))
        return [id for id in node_ids if online[self._roster.node_of(id)]]

    def waiting_in(self, manager: Any) -> AbstractContextManager[object]:
        """Return the context in which a client manager of the old API waits in simulated time."""
        return replaced_wait_for(manager, self._await_nodes)

    def end_polling(self) -> None:
        """Restore ``time.sleep``, since the strategy has its nodes or the run is over."""
        self._sleep_patch.close()
        self._has_slept = False

    def _await_nodes(self, count: int) -> None:
        if self._save_models:
            self._save_models()
        self._clock.await_nodes(count)

    def _sleep(self, num_online: int, seconds: float) -> None:
        """Let time pass for a strategy that polls. If it sleeps again, it needs more nodes."""
        self._sleep_patch.close()
        if self._has_slept:
            self._await_nodes(num_online + 1)
        else:
            self._has_slept = True
            self._clock.run_until(self._clock.now + seconds)
