"""Personalization layers: the arrays that never leave their node (the option ``private``).

In the models that nodes exchange, these arrays are empty. The node fills in its local values before
it calls the user's functions, and strips them from the trained model.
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
    """A node's private arrays, stored under ``key`` in Flower's ``Context.state``."""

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
        private = self.load()
        return {name: private.get(name, array) for name, array in model.items()}

    def separate(self, trained: Model) -> tuple[dict[str, np.ndarray], Model]:
        """Return the model to share, whose private arrays are empty, and the private arrays.

        Raises ``ModError`` if a private array would leave this node under another name.
        """
        previous = self.load()
        private = {
            name: trained[name].astype(old.dtype, copy=False) for name, old in previous.items()
        }
        changed = [name for name in private if not same_bits(private[name], previous[name])]
        for name, alias in self.roles.aliases(trained, changed, private):
            raise ModError(
                f"the private array {name!r} is tied to {alias!r}, under whose name it would leave "
                f"this node. Add {alias!r} to private, or untie them. If it may leave, write "
                f"roles={{{alias!r}: 'weights'}}."
            )
        shared = {
            n: np.empty(0, private[n].dtype) if n in private else a for n, a in trained.items()
        }
        return shared, private

    def keep(self, trained: Model) -> None:
        """Store the private arrays after a training; raise ``ModelError`` if it broke one."""
        for name, previous in self.load().items():
            for is_bad in (np.isnan, np.isinf) if previous.dtype.kind in "fc" else ():
                if is_bad(trained[name]).any() and not is_bad(previous).any():
                    raise ModelError(
                        f"its trained model has NaN or infinite values in the private array "
                        f"{name!r}; lower the learning rate."
                    )
        self.state[self.key] = to_record(trained)

    def load(self) -> dict[str, np.ndarray]:
        """Return the private arrays."""
        return from_record(record_of(self.state, self.key, ArrayRecord) or ArrayRecord())
