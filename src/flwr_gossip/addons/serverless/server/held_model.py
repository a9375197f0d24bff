"""The model that a strategy's loop holds, as far as the run can tell."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any


@dataclass(frozen=True, slots=True)
class HeldModel:
    """The model with which a strategy goes on after a round.

    Flower's loop passes it to the run. A project's own loop does not, so the model that it has sent
    or averaged last is taken instead.
    """

    model: Any
    replaces: Any = None
    """After a resume, the initial model, which the loop holds until it gets another one."""
    last_used: Any = None
    """The model that was sent or averaged last, until the loop passes one."""

    def instead_of(self, model: Any) -> Any:
        """Return the model that code of the project gets if the loop passes ``model``."""
        return self.model if model is self.replaces else model

    def after_use_of(self, model: Any) -> HeldModel:
        """Return the state after a model was sent or averaged."""
        return replace(self, last_used=model)

    def discarding(self) -> HeldModel:
        """Return the state after the loop has kept its model instead of a round's mean."""
        return replace(self, last_used=None)

    def confirmed(self) -> HeldModel:
        """Return the state at the end of a round."""
        return self if self.last_used is None else HeldModel(self.last_used, self.replaces)
