"""Backward compatibility: ``Loss``, the old name of :class:`.messages.MissingModel`.

A loss here is a model that did not arrive, not a training loss. The module keeps its name so that
old imports work; it has nothing to do with the ServerApp's orders.
"""

from __future__ import annotations

import json
from dataclasses import astuple

from .errors import PlanError
from .files import to_json
from .messages import MissingModel
from .migrations.fields import MISSING_FIELDS

__all__ = ["Loss"]


class _AnyMissingModel(type):
    """Metaclass that makes ``isinstance(x, Loss)`` true for any ``MissingModel``."""

    def __instancecheck__(cls, instance: object) -> bool:
        return issubclass(type(instance), MissingModel if cls is Loss else cls)


class Loss(MissingModel, metaclass=_AnyMissingModel):
    """A ``MissingModel`` with its old JSON form. Every ``MissingModel`` counts as an instance."""

    __slots__ = ()
    __hash__ = MissingModel.__hash__

    def __eq__(self, other: object) -> bool:
        return isinstance(other, MissingModel) and astuple(self) == astuple(other)

    @staticmethod
    def dump(losses: list[MissingModel]) -> str:
        """Return missing models as a JSON object with ``texts`` and ``rows``."""
        texts, rows = json.loads(MissingModel.dump(losses))
        return to_json(
            {"texts": texts, "rows": [row[: len(MISSING_FIELDS)] for row in rows]}
        ).decode()

    @staticmethod
    def load(text: str) -> list[MissingModel]:
        """Return the missing models that :meth:`dump` wrote; otherwise raises ``PlanError``."""
        try:
            content = json.loads(text)
            pair = json.dumps([content["texts"], content["rows"]])
        except (ValueError, TypeError, KeyError, RecursionError) as error:
            raise PlanError(f"the text is not one that Loss.dump wrote: {error}") from error
        return MissingModel.load(pair)
