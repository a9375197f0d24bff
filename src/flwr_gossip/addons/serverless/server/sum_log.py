"""Notes a round's masked sums in the checkpoint, and finds those of an interrupted round again."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.summed_round import Replay, SummedRound


class StoredSum(NamedTuple):
    """A masked sum of an interrupted run that sites still have, and the slots that it lacks."""

    mean: ModelAtNodes
    absent: frozenset[int]

    def gives(self, wanted: ModelAtNodes) -> bool:
        """Return whether the sum has the arrays of a mean, and its weights up to a factor."""
        own = self.mean
        has_arrays = not own.arrays or (wanted.arrays and wanted.arrays <= own.arrays)
        if not has_arrays or own.round != wanted.round or {*own.weights} != {*wanted.weights}:
            return False
        weights = np.array([[mean.weights[slot] for slot in own.weights] for mean in (own, wanted)])
        shares = weights / weights.sum(axis=1, keepdims=True)
        return np.allclose(shares[0], shares[1], rtol=1e-9, atol=0)


@dataclass(slots=True)
class SumLog:
    """The write-ahead log of the latest round. It writes nothing until a round has begun."""

    run: TrainingRun
    _record: SummedRound | None = None
    _stored: Sequence[StoredSum] = ()

    def begin(self, record: SummedRound) -> None:
        """Begin a round that the nodes have just trained."""
        self._record = record

    def resume(self, replay: Replay) -> None:
        """Go on with the round of an interrupted run."""
        self._record = replay.record
        self._stored = [StoredSum(mean, absent) for mean, absent in replay.stored]

    def find(self, mean: ModelAtNodes) -> StoredSum | None:
        """Return the interrupted run's sum that must replace a new one, if there is any."""
        return next((stored for stored in self._stored if stored.gives(mean)), None)

    def write_ahead(self, mean: ModelAtNodes) -> None:
        """Add a sum to the checkpoint; call this before it is ordered."""
        if self._record:
            self._record = replace(self._record, sums=(*self._record.sums, mean))
            self.run.checkpointer.write_ahead(self._record)
