"""Old members and arguments of the results; see also :mod:`..server_free.compat`."""

from __future__ import annotations

from dataclasses import replace
from numbers import Integral
from typing import TYPE_CHECKING, cast
from warnings import warn

from ..server_free.compat.constructors import OldFields
from ..server_free.messages import MissingModel

if TYPE_CHECKING:
    from .results import GossipResult

old_result_fields = OldFields(
    "arrays train_metrics_clientapp evaluate_metrics_clientapp evaluate_metrics_serverapp "
    "served_slots served_round consensus_distance losses failures unreachable traffic plan",
    {"losses": "missing_models"},
    lambda args: len(args) > 5 and isinstance(args[5], Integral),  # a round, not a digest
)
old_search_fields = replace(
    old_result_fields,
    order=f"{old_result_fields.order} num_active learning_rate metric trials slots",
)


class OldResult:
    """Old members of ``GossipResult``."""

    @property
    def losses(self) -> list[MissingModel]:
        """The old name of ``missing_models``."""
        warn("result.losses is now called result.missing_models", DeprecationWarning, stacklevel=2)
        return cast("GossipResult", self).missing_models

    @losses.setter
    def losses(self, missing: list[MissingModel]) -> None:
        cast("GossipResult", self).missing_models = missing
