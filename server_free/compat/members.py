"""Backward compatibility for attributes and methods that the package's classes used to have.

Each ``Old...`` class is a mixin from which the current class inherits its deprecated members.
"""

from __future__ import annotations

from dataclasses import MISSING, Field, astuple, fields, make_dataclass
from functools import cache
from operator import attrgetter
from typing import Any, TypeVar
from warnings import warn

import msgspec
import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.files import to_json

T = TypeVar("T")


def with_later_fields(data_cls: type[T]) -> type[T]:
    """Let a frozen dataclass with slots load old pickles, with defaults for its newest fields."""

    def restore(self: Any, state: list[Any]) -> None:
        defaults = [_default(field) for field in fields(self)[len(state) :]]
        for field, value in zip(fields(self), [*state, *defaults], strict=True):
            if value is not MISSING:
                object.__setattr__(self, field.name, value)

    data_cls.__setstate__ = restore  # type: ignore[attr-defined]
    return data_cls


def _default(field: Field[Any]) -> Any:
    return field.default if field.default_factory is MISSING else field.default_factory()


def _old_name_of(name: str) -> Any:
    return property(attrgetter(name), doc=f"The old name of ``{name}``.")


class OldStep:
    """Old members of ``Step``."""

    __slots__ = ()
    absent_rows = _old_name_of("absent_edges")

    @property
    def median_s(self: Any) -> float:
        """Time at which half of the slots had finished training; ``seconds`` if none trained."""
        done = self.finish[np.isfinite(self.finish)]
        return float(np.median(done) if done.size else self.seconds)


class OldModes:
    """Old members of ``Modes``."""

    __slots__ = ()
    alike = _old_name_of("vertex_transitive")


class OldCodec:
    """Old members of ``Codec``."""

    __slots__ = ()
    numbers = _old_name_of("quantizer")

    def describe(self: Any) -> str:
        """Return one line about the codec's effect on the models."""
        if self.quantizer is None:
            return "none (exact)" if self.text == "none" else str(self.text)
        feedback = "differences with error feedback"
        return f"{self.text} ({feedback if self.feeds_back else self.quantizer.description})"

    def refuse_feedback(self: Any, why: str) -> None:
        """Raise ``PlanError`` if the codec has error feedback; ``why`` says what rules it out."""
        if self.feeds_back:
            raise PlanError(f"codec is {self.text!r}, but {why}; use a codec without 'choco:'.")


class OldLayout:
    """Old members of the ``layout`` of a simulation's result."""

    __slots__ = ()

    def row_of(self: Any, model: Any) -> Any:
        """Return the trained parameters of a torch module as one row, (width,)."""
        trained = [p.detach() for p in model.parameters() if p.requires_grad]
        row = trained[0].new_zeros(self.width, dtype=self.dtype)
        for offset, parameter in zip(self.offsets, trained, strict=True):
            row[offset : offset + parameter.numel()] = parameter.flatten()
        return row

    def unpacked(self: Any, row: Any) -> dict[str, Any]:
        """Return name -> parameter, as views of a row without gaps, (d,)."""
        parts = row.split([shape.numel() for shape in self.shapes])
        entries = zip(self.names, self.shapes, parts, strict=True)
        return {name: part.view(shape) for name, shape, part in entries}


class OldResult:
    """Old members of ``GossipResult``."""

    @property
    def losses(self: Any) -> Any:
        """The old name of ``missing_models``."""
        warn("result.losses is now called result.missing_models", DeprecationWarning, stacklevel=2)
        return self.missing_models

    @losses.setter
    def losses(self: Any, missing: Any) -> None:
        self.missing_models = missing


class OldRun:
    """Old members of ``Run``."""

    __slots__ = ()
    losses = _old_name_of("missing_models")
    losses_left_out = _old_name_of("missing_left_out")


@cache
def _as_dataclass(names: tuple[str, ...]) -> Any:
    return make_dataclass("Row", names)


class _DataclassFields:
    """A descriptor that presents a msgspec row's fields as the dataclass fields of old releases."""

    def __get__(self, row: object, owner: Any) -> Any:
        names = tuple(name for name in owner.__struct_fields__ if name != "active")  # in no release
        if getattr(row, "simulated_seconds", 0) is None:  # the row then is as in the releases
            names = tuple(name for name in names if name != "simulated_seconds")
        return _as_dataclass(names).__dataclass_fields__


class OldRow:
    """Lets ``asdict``, ``replace`` and pandas treat rows as the dataclasses they once were."""

    __slots__ = ()
    __dataclass_fields__ = _DataclassFields()


class OldSegmentRow(OldRow):
    """Old members of ``SegmentRow``."""

    __slots__ = ()

    @property
    def consensus_distance(self: Any) -> Any:
        """The consensus distance after the segment's last round, if it was measured."""
        return self.consensus_distances.get(self.last)


class OldMissingModelRow(OldRow):
    """Old members of ``MissingModelRow``."""

    __slots__ = ()
    loss = _old_name_of("missing")


class OldStaleModel:
    """Old members of ``StaleModel``."""

    __slots__ = ()

    @staticmethod
    def dump(stale: list[Any]) -> str:
        """Serialize the stale models that a node has used as JSON, without their ``reader``."""
        return to_json([astuple(model)[1:] for model in stale]).decode()

    @classmethod
    def load(cls: Any, text: str, reader: int, rounds: range, num_slots: int) -> list[Any]:
        """Parse what :meth:`dump` wrote at ``reader``; raises ``ValueError`` for anything else."""
        rows = msgspec.json.decode(text, type=list[tuple[int, int, int, int]])
        stale = [cls(reader, *row) for row in rows]
        if not all(model.fits(reader, rounds, num_slots) for model in stale):
            raise ValueError(f"a model is impossible in rounds {rounds.start}..{rounds.stop - 1}")
        return stale
