"""The number of examples that travels with each model, for ``weighting="examples"``."""

from __future__ import annotations

from dataclasses import dataclass, field

from ...server_free.arrays.mixing import Mixture
from ...server_free.arrays.models import Model, metadata_of, with_metadata
from ...server_free.arrays.roles import BY_NAME, Roles
from ...server_free.arrays.weighting import EXAMPLES, MAX_EXAMPLES, WeightedMixture, is_examples
from ...server_free.peers.types import Missing, ModelId
from ...server_free.support.logs import brief


@dataclass(slots=True)
class Examples:
    """Writes and reads that number; does nothing unless the run ``is_weighted``.

    ``by_slot`` has the number of each slot whose model was read or published since the last mixing
    began.
    """

    is_weighted: bool
    roles: Roles = BY_NAME
    by_slot: dict[int, float] = field(default_factory=dict)

    def attach(self, message: Model, slot: int) -> Model:
        """Return a message with the number of the slot's model."""
        if not self.is_weighted:
            return message
        return with_metadata(message, **{EXAMPLES: repr(self.by_slot.get(slot, 0.0))})

    def read(self, id: ModelId, answer: Model | Missing) -> Model | Missing:
        """Keep the number of a model and return the model, or else why it does not count."""
        if not self.is_weighted or isinstance(answer, Missing):
            return answer
        text = brief(metadata_of(answer).get(EXAMPLES, ""), 32)
        try:
            number = float(text)
        except ValueError:
            number = -1.0
        if not is_examples(number):
            reason = f"node {id.node} claims {text} examples, allowed are 0 to {MAX_EXAMPLES:g}"
            return Missing(id, "refused", reason)
        self.by_slot[id.slot] = number
        return answer

    def mixture(
        self, own: int, is_exact: bool, in_parts: bool = False
    ) -> Mixture | WeightedMixture:
        """Return an empty sum of models; ``is_exact`` if a group averages exactly."""
        if self.is_weighted:
            return WeightedMixture(own, self.by_slot.__getitem__, is_exact, self.roles, in_parts)
        return Mixture(own, roles=self.roles, in_parts=in_parts)
