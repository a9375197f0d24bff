"""The sum of the answers of a fetch, of which some may be missing or unfit."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from msgspec import Struct

from flwr_gossip.clients.user.records import display_name
from flwr_gossip.server_free.arrays.mixing import Array, Mixture, RobustMixture
from flwr_gossip.server_free.arrays.weighting import WeightedMixture
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.plans import Source

from .fallback import NotArrived
from .metadata import ModelMetadata, ReceivedMetadata
from .validator import Unusable, ValidModel

AnyMixture = Mixture | RobustMixture | WeightedMixture


def new_mixture(
    options: ExchangeOptions, own: int, is_exact: bool, in_parts: bool, is_periodic: bool
) -> Mixture | WeightedMixture:
    """Return an empty mixture with the run's weighting; ``is_exact`` if a group averages so.

    ``is_periodic`` marks an average of ``average_every``, which must be the same for all slots even
    if models are missing.
    """
    if options.weighted_by:
        return WeightedMixture(own, is_exact, options.roles, in_parts, by_number=is_periodic)
    return Mixture(
        own,
        local_gets_rest=not is_periodic,
        roles=options.roles,
        in_parts=in_parts,
        by_number=is_periodic,
    )


def mean_examples(terms: Iterable[tuple[ModelMetadata, int]]) -> float | None:
    """Return the examples per model of a sum, from each term's notes and number of models."""
    known = [(notes.examples, count) for notes, count in terms if notes.examples is not None]
    if not known:
        return None
    mean = sum(q * count for q, count in known) / sum(count for _, count in known)
    return min(mean, max(q for q, _ in known))  # rounding must not take it beyond the limit


def mean_late_share(terms: Iterable[tuple[ModelMetadata, int]]) -> float:
    """Return ``ModelMetadata.late_share`` of a sum, from each term's notes and number of models."""
    weighted = [((notes.examples or 0.0) * count, notes.late_share) for notes, count in terms]
    total = sum(weight for weight, _ in weighted)
    return sum(weight * share for weight, share in weighted) / total if total else 0.0


class Accumulator(Struct):
    """Adds answers to a mixture one by one, and lists those that are ``missing``."""

    mixture: AnyMixture
    missing: NotArrived = []
    _notes: dict[ModelId, ModelMetadata] = {}
    _expected: dict[str, tuple[tuple[int, ...], np.dtype[np.generic]]] = {}

    @property
    def received_metadata(self) -> ReceivedMetadata:
        """The notes of all answers."""
        return ReceivedMetadata(self._notes)

    def add(self, source: Source, answer: ValidModel | Missing) -> bool:
        """Add the answer of a source, and return whether its model counts.

        The model itself was validated on arrival. The records that travel with it have no signature
        to compare with, so their arrays must have the shapes and dtypes of the first model added,
        which is usually that of the own slot.
        """
        if isinstance(answer, ValidModel | Unusable):
            self._notes[answer.id] = answer.metadata
        if isinstance(answer, Missing):
            self.missing.append((source, answer))
            return False
        found = {
            name: (array.shape, array.dtype)
            for name, array in answer.model.items()
            if not self.mixture.roles.is_placeholder(name, array)
        }
        for name, (shape, dtype) in found.items():
            others = self._expected.get(name, (shape, dtype))
            if others != (shape, dtype):
                reason = (
                    f"node {source.node} sent {display_name(name)!r} of shape {shape} and dtype "
                    f"{dtype}, others have {others[0]} and {others[1]}"
                )
                self.missing.append((source, Missing(answer.id, "refused", reason)))
                return False
        self._expected.update(found)
        examples, late_share = answer.metadata.examples or 0.0, answer.metadata.late_share
        self.mixture.add(source.slot, answer.model, source.weight, examples, late_share)
        return True

    def finish(self) -> dict[str, Array]:
        """Return the mixed model; can be called only once."""
        return self.mixture.finish()
