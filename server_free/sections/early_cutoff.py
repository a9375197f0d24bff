"""The terms of an order that need not wait for all its nodes, and who is left at work."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class EarlyCutoff:
    """Lets an order end when a ``share`` of its nodes is ready."""

    share: float
    earlier: frozenset[int] | None = None
    """For a training: the nodes whose earlier trainings count for it, if they end in time.

    All other earlier ones are given up. An evaluation has None, and leaves them as they are.
    """


@dataclass(frozen=True, slots=True)
class StillWorking:
    """The nodes that an order was closed without, and those that are at any such order."""

    late: frozenset[int] = frozenset()
    training: frozenset[int] = frozenset()
    evaluating: frozenset[int] = frozenset()

    @property
    def busy(self) -> frozenset[int]:
        """The nodes that could not begin another order at once."""
        return self.training | self.evaluating
