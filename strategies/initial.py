"""The initial model of a run, with its private layers apart from what the nodes exchange."""

from __future__ import annotations

from dataclasses import dataclass
from logging import INFO, WARNING

import numpy as np
from flwr.app import ArrayRecord
from msgspec.structs import replace

from ..server_free.algorithms import DSGD
from ..server_free.compression.codec import NONE
from ..server_free.errors import PlanError
from ..server_free.flower_internals import from_record, to_record
from ..server_free.logs import counted, listed, log
from ..server_free.models import MIN_SHARED_BYTES, Model, same_bits
from ..server_free.roles import Role, Roles, find_roles, matching
from .settings import Settings


@dataclass(frozen=True, slots=True)
class InitialModel:
    """The initial model.

    Parameters
    ----------
    whole : ArrayRecord
        All arrays.
    shared : ArrayRecord
        The same with empty arrays in place of the private ones, which keeps their order. This is
        the form in which nodes exchange their models.
    private : ArrayRecord
        The private arrays.
    roles : Roles
        The roles of the arrays.
    """

    whole: ArrayRecord
    shared: ArrayRecord
    private: ArrayRecord
    roles: Roles

    @staticmethod
    def of(record: ArrayRecord, settings: Settings) -> InitialModel:
        """Split a model as the option ``private`` says, and find the roles of its arrays.

        Raises ``PlanError`` for a pattern that matches no array, or if no other array is left, and
        ``ModelError`` for NaN.
        """
        model, patterns = from_record(record), settings.private
        roles = find_roles(model, settings.roles or {}, settings.travelling)
        if settings.robust:  # the server could not tell which of the models has the right lengths
            roles = replace(roles, growing={})
        if not patterns:
            return InitialModel(record, record, ArrayRecord(), roles)
        private = {name for pattern in patterns for name in matching("private", pattern, model)}
        if len(private) == len(model):
            raise PlanError(f"private is {list(patterns)!r}, which leaves no array to exchange.")
        shared = {n: np.empty(0, a.dtype) if n in private else a for n, a in model.items()}
        own = {name: array for name, array in model.items() if name in private}
        return InitialModel(record, to_record(shared), to_record(own), roles)

    @property
    def integer_weights(self) -> list[str]:
        """The names of the integer arrays that are averaged."""
        model = from_record(self.shared)
        integers = (name for name, one in model.items() if one.dtype.kind in "iu" and one.size)
        return [name for name in integers if self.roles.is_averaged(name, model[name])]

    @property
    def fits_parts(self) -> bool:
        """True if models can be averaged in parts, which are fixed slices of the floats."""
        return not (self.integer_weights or self.roles.growing)

    def sent_bytes(self, model: Model) -> int:
        """Return the size of a model between nodes, without its unchanged and tied arrays."""
        initial, tied = from_record(self.shared), self.roles.handling(model).tied
        return sum(
            one.nbytes
            for name, one in model.items()
            if one.nbytes < MIN_SHARED_BYTES or not (name in tied or same_bits(one, initial[name]))
        )

    def log_roles(self, settings: Settings) -> None:
        """State the roles that were found, and warn of arrays that may come to harm."""
        found = self.roles.found
        groups = {role: [name for name in found if found[name] == role] for role in Role}
        groups[Role.OPTIMIZER] += [f"record {name}" for name in self.roles.travelling]
        weights = groups.pop(Role.WEIGHTS)
        others = (f"; {role}: {listed(names, 4)}" for role, names in groups.items() if names)
        log(
            INFO,
            "Roles of the arrays: %s of weights%s",
            counted(len(weights), "array"),
            "".join(others),
        )
        if integers := self.integer_weights:
            text = (
                "Integer arrays are averaged and rounded, which loses small changes: %s. To keep "
                "those, give the arrays as floats in initial_arrays. If they are no weights, write "
                "roles={%r: 'counters'}."
            )
            log(WARNING, text, listed(integers), integers[0])
        is_plain = settings.codec == NONE and type(settings.method) is DSGD
        if not is_plain and (unsure := self.roles.unprotected(from_record(self.shared))):
            text = (
                "These arrays count as weights, so the algorithm or codec may take them to zero or "
                "below: %s. For a variance, write roles={%r: 'statistics'}; 'weights' ends this "
                "warning."
            )
            log(WARNING, text, listed(unsure), unsure[0])
        private = list(self.private)
        if tied := next(self.roles.aliases(from_record(self.whole), private, private), None):
            text = (
                "The private array %r begins as a copy of %r. If the model ties them, the training "
                "fails, so that it does not leave under that name: make both private."
            )
            log(WARNING, text, *tied)

    def completed(self, model: ArrayRecord) -> ArrayRecord:
        """Return a model that nodes have exchanged, with the initial private arrays."""
        return ArrayRecord({**model, **self.private}) if self.private else model
