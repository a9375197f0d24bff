"""The arrays that stay at their node, as the option ``private`` says.

In the models that nodes exchange, these arrays are empty. The user's functions get this node's own
ones instead.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np
from flwr.app import ArrayRecord, RecordDict

from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import ModelError, ModError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import PRIVATE_RECORD
from flwr_gossip.server_free.messages.requests import RunSetup

from .records import record_of, state_key


@dataclass(frozen=True, slots=True)
class PrivateLayers:
    """A node's private arrays. They are under ``key`` in the ``state`` that Flower keeps for it."""

    state: RecordDict
    key: str
    roles: Roles

    @staticmethod
    def of(run: RunSetup, content: RecordDict, state: RecordDict) -> PrivateLayers | None:
        """Return a node's private layers, if the run has any; ``content`` may have initial ones."""
        initial = record_of(content, PRIVATE_RECORD, ArrayRecord)
        key = state_key(state, PRIVATE_RECORD, run.training)
        if initial is not None:
            state.setdefault(key, initial)
        return PrivateLayers(state, key, run.options.roles) if key in state else None

    def snapshot(self) -> PrivateLayers:
        """Return the current layers, which later trainings do not change."""
        return replace(self, state=RecordDict({self.key: self.state[self.key]}))

    def complete(self, model: Model) -> Model:
        """Return the model with this node's private arrays."""
        own = self._own()
        return {name: own.get(name, array) for name, array in model.items()}

    def separate(self, trained: Model) -> tuple[dict[str, np.ndarray], Model]:
        """Return a trained model with empty private arrays, and the real ones.

        Raises ``ModError`` if one of them would leave this node under another name.
        """
        before = self._own()
        own = {name: trained[name].astype(one.dtype, copy=False) for name, one in before.items()}
        changed = [name for name in own if not same_bits(own[name], before[name])]
        for name, alias in self.roles.aliases(trained, changed, own):
            raise ModError(
                f"the private array {name!r} is tied to {alias!r}, under whose name it would leave "
                f"this node. Add {alias!r} to private, or untie them. If it may leave, write "
                f"roles={{{alias!r}: 'weights'}}."
            )
        shared = {n: np.empty(0, own[n].dtype) if n in own else a for n, a in trained.items()}
        return shared, own

    def keep(self, trained: Model) -> None:
        """Store the private arrays after a training; raise ``ModelError`` if it broke one."""
        for name, before in self._own().items():
            for is_bad in (np.isnan, np.isinf) if before.dtype.kind in "fc" else ():
                if is_bad(trained[name]).any() and not is_bad(before).any():
                    raise ModelError(
                        f"its trained model has NaN or infinite values in the private array "
                        f"{name!r}; lower the learning rate."
                    )
        self.state[self.key] = to_record(trained)

    def _own(self) -> dict[str, np.ndarray]:
        return from_record(record_of(self.state, self.key, ArrayRecord) or ArrayRecord())
