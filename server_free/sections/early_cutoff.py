"""Data types for ending an order without its stragglers, under the option ``wait_for``.

The ServerApp stops waiting soon after enough nodes have replied. The late nodes keep working, and a
later order may collect their updates. The logic is in the add-on ``late_sites``.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EarlyCutoff:
    """Lets an order end when a ``share`` of its nodes is ready."""

    share: float
    earlier: frozenset[int] | None = None
    """In a training order: the nodes whose earlier, unfinished trainings count if they end in time.

    All other unfinished trainings are abandoned. An evaluation order has None, and leaves
    unfinished trainings as they are.
    """


@dataclass(frozen=True, slots=True)
class StillWorking:
    """The stragglers after an order has ended early.

    The order has ended without the ``late`` nodes. The ``training`` and ``evaluating`` nodes still
    work on this order or an earlier one.
    """

    late: frozenset[int] = frozenset()
    training: frozenset[int] = frozenset()
    evaluating: frozenset[int] = frozenset()

    @property
    def busy(self) -> frozenset[int]:
        """The nodes that could not begin another order at once."""
        return self.training | self.evaluating
