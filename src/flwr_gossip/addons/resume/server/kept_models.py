"""Checkpoints the models that a user's strategy keeps in its state.

Such a model may be a lazy placeholder, whose arrays are still at the nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from flwr_gossip.addons.bridge.arrays.deferred import Deferred, is_unread
from flwr_gossip.addons.bridge.arrays.sums import SumOfReplies
from flwr_gossip.addons.resume.own_state.values import Untouched


@dataclass(frozen=True, slots=True)
class KeptModels:
    """Resolves placeholders for the serializer; implements :class:`.own_state.values.Models`."""

    current: Callable[[], Any]
    """Returns the model from which the loop continues, or None if a plan decides on that."""

    def is_current(self, value: object) -> bool:
        """Return whether this is the unread current model; storing it would fetch it each round."""
        return is_unread(value) and value is self.current()

    def loaded(self, value: object) -> object | None:
        """Return the arrays of a placeholder or a mean. The run would fetch a kept one anyway."""
        if type(value) is SumOfReplies:
            value.settle()
            return None if value.weights or value.offset is None else value.numbers()
        if not isinstance(value, Deferred):
            return None
        if value.model is None:  # the state of an optimizer whose steps the nodes take
            raise Untouched
        return value.copy()  # type: ignore[no-any-return]
