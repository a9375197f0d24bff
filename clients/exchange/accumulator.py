"""Accumulates fetched models into a weighted average, and records the missing or rejected models.

Clients use it to average whole models, parts and partial sums. A *mixture* does the arithmetic.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from msgspec import Struct

from flwr_gossip.clients.user.records import display_name
from flwr_gossip.server_free.arrays.mixing import Array, Mixture, RobustMixture
from flwr_gossip.server_free.arrays.weighting import WeightedMixture
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Source

from .fallback import NotArrived
from .metadata import ModelMetadata, ReceivedMetadata
from .validator import Unusable, ValidModel

AnyMixture = Mixture | RobustMixture | WeightedMixture


def new_mixture(
    options: ExchangeOptions, local_slot: int, is_exact: bool, in_parts: bool, is_periodic: bool
) -> Mixture | WeightedMixture:
    """Return an empty mixture with the run's weighting; ``is_exact`` if a group averages exactly.

    ``is_periodic`` marks an average of ``average_every``, which must be the same for all slots even
    if models are missing.
    """
    if options.weighted_by:
        return WeightedMixture(local_slot, is_exact, options.roles, in_parts, by_number=is_periodic)
    return Mixture(
        local_slot,
        local_gets_rest=not is_periodic,
        roles=options.roles,
        in_parts=in_parts,
        by_number=is_periodic,
    )


def mean_examples(inputs: Iterable[tuple[ModelMetadata, int]]) -> float | None:
    """Return the mean number of examples per model, given (metadata, number of models) pairs."""
    sizes = [(meta.examples, count) for meta, count in inputs if meta.examples is not None]
    if not sizes:
        return None
    mean = sum(q * count for q, count in sizes) / sum(count for _, count in sizes)
    return min(mean, max(q for q, _ in sizes))  # rounding must not take it beyond the limit


def mean_late_share(inputs: Iterable[tuple[ModelMetadata, int]]) -> float:
    """Return a sum's ``ModelMetadata.late_share``, given (metadata, number of models) pairs."""
    weighted = [((m.examples or 0.0) * count, m.late_share) for m, count in inputs]
    total = sum(weight for weight, _ in weighted)
    return sum(weight * share for weight, share in weighted) / total if total else 0.0


class Accumulator(Struct):
    """Adds fetched models to a mixture one by one, and lists the ``missing`` models."""

    mixture: AnyMixture
    missing: NotArrived = []
    _metadata: dict[ModelId, ModelMetadata] = {}
    _expected: dict[str, tuple[tuple[int, ...], np.dtype[np.generic]]] = {}

    @property
    def received_metadata(self) -> ReceivedMetadata:
        """The metadata of all answers so far."""
        return ReceivedMetadata(self._metadata)

    def add(self, source: Source, answer: ValidModel | Missing) -> bool:
        """Add a source's answer, and return whether its model was accepted.

        The model itself was validated on arrival. The records that travel with it have no signature
        to compare with, so their arrays must match the shapes and dtypes of the first model added,
        which is usually the local slot's.
        """
        if isinstance(answer, ValidModel | Unusable):
            self._metadata[answer.id] = answer.metadata
        if isinstance(answer, Missing):
            self.missing.append((source, answer))
            return False
        specs = {
            name: (array.shape, array.dtype)
            for name, array in answer.model.items()
            if not self.mixture.roles.is_placeholder(name, array)
        }
        for name, (shape, dtype) in specs.items():
            expected = self._expected.get(name, (shape, dtype))
            if expected != (shape, dtype):
                reason = (
                    f"node {source.node} sent {display_name(name)!r} of shape {shape} and dtype "
                    f"{dtype}, others have {expected[0]} and {expected[1]}"
                )
                self.missing.append((source, Missing(answer.id, "refused", reason)))
                return False
        self._expected.update(specs)
        examples, late_share = answer.metadata.examples or 0.0, answer.metadata.late_share
        self.mixture.add(source.slot, answer.model, source.weight, examples, late_share)
        return True

    def finish(self) -> dict[str, Array]:
        """Return the mixed model; can be called only once."""
        return self.mixture.finish()


def common_sum(options: ExchangeOptions, in_parts: bool, is_periodic: bool) -> Accumulator:
    """Return an empty sum without a local slot, so all models share the weight of missing ones."""
    mixture = new_mixture(
        options, VACANT, is_exact=True, in_parts=in_parts, is_periodic=is_periodic
    )
    return Accumulator(mixture)
