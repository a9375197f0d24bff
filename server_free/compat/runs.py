"""Old members of a run, its configuration and its rows."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import make_dataclass
from functools import cache
from numbers import Integral
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from ..files import to_json
from ..messages import MissingModel
from .constructors import OldFields

if TYPE_CHECKING:
    from ..runs.reader import Run, RunConfig
    from ..runs.rows import MissingModelRow, SegmentRow


def _has_losses(args: tuple[Any, ...]) -> bool:
    if len(args) > 7:
        return isinstance(args[7], Integral)
    return len(args) == 7 and any(isinstance(one, MissingModel) for one in args[6])


old_run_fields = OldFields(
    "folder config rounds segments evaluations server_evaluations losses losses_left_out "
    "simulated end",
    {"losses": "missing_models", "losses_left_out": "missing_left_out"},
    _has_losses,
)


class OldRun:
    """Old members of ``Run``."""

    __slots__ = ()

    @property
    def losses(self) -> tuple[MissingModel, ...]:
        """The old name of ``missing_models``."""
        return cast("Run", self).missing_models

    @property
    def losses_left_out(self) -> int:
        """The old name of ``missing_left_out``."""
        return cast("Run", self).missing_left_out


class OldRunConfig:
    """Old members of ``RunConfig``."""

    __slots__ = ()

    @staticmethod
    def of(content: Mapping[str, Any], path: Path) -> RunConfig:
        """Return the configuration in a parsed ``config.json``; a ``RunError`` names ``path``."""
        from ..runs.reader import parse_config  # not at the top: the reader imports this module

        return parse_config(to_json(dict(content)), path)


@cache
def _as_dataclass(names: tuple[str, ...]) -> Any:
    return make_dataclass("Row", names)


class _DataclassFields:
    def __get__(self, row: object, kind: Any) -> Any:
        return _as_dataclass(kind.__struct_fields__).__dataclass_fields__


class OldRow:
    """Rows were dataclasses: ``asdict``, ``replace`` and pandas still take them for such."""

    __slots__ = ()
    __dataclass_fields__ = _DataclassFields()


class OldSegmentRow(OldRow):
    """Old members of ``SegmentRow``."""

    __slots__ = ()

    @property
    def consensus_distance(self) -> float | None:
        """The consensus distance after the segment's last round, if it was measured."""
        row = cast("SegmentRow", self)
        return row.consensus_distances.get(row.last)


class OldMissingModelRow(OldRow):
    """Old members of ``MissingModelRow``."""

    __slots__ = ()

    @property
    def loss(self) -> MissingModel:
        """The old name of ``missing``."""
        return cast("MissingModelRow", self).missing
