"""The models that a strategy keeps in its own state, for the checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from flwr_gossip.addons.resume.own_state.values import Untouched
from flwr_gossip.strategies.bridge.arrays.deferred import Deferred, is_unread
from flwr_gossip.strategies.bridge.arrays.sums import SumOfReplies


@dataclass(frozen=True, slots=True)
class KeptModels:
    """See :class:`.own_state.values.Models`."""

    current: Callable[[], Any]
    """Returns the content with which the loop goes on, or None if a plan decides on that."""

    def is_current(self, value: object) -> bool:
        """Return whether this is that content. Storing it would fetch a model in each round."""
        return is_unread(value) and value is self.current()

    def loaded(self, value: object) -> object | None:
        """Return the numbers of a content or a mean. The run would fetch a kept one anyway."""
        if type(value) is SumOfReplies:
            value.settle()
            return None if value.weights or value.offset is None else value.numbers()
        if not isinstance(value, Deferred):
            return None
        if value.model is None:  # the state of an optimizer whose steps the nodes take
            raise Untouched
        return value.copy()  # type: ignore[no-any-return]
