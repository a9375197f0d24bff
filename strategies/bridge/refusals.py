"""Stops a run whose strategy does something that needs a server, and names the line."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import NoReturn

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.options.needs_server import INSTEAD

READS = "reads the arrays of a single node"

_SIZES = (
    "If that line only counts bytes, write len(tensor) for each of parameters.tensors, or use "
    "array.nbytes or record.count_bytes(). Otherwise: "
)

_LIBRARIES = {"flwr", __name__.partition(".")[0], "numpy", "torch", *sys.stdlib_module_names}

_SEALED_TYPES = ("SealedTensor", "SumOfReplies", "StackOfReplies")
"""Libraries that want real numbers raise a ``TypeError`` that names one of these classes."""


@dataclass(slots=True)
class Refusals:
    """The reasons to stop the strategy with this ``name``."""

    name: str
    first: PlanError | None = None
    """It is kept, since the strategy's code may catch exceptions."""
    _doubts: list[PlanError] = field(default_factory=list)

    def check(self) -> None:
        """Raise the first reason to stop. A doubt that was not withdrawn counts as one."""
        self.first = self.first or next(iter(self._doubts), None)
        if self.first:
            raise self.first

    def doubt(self, deed: str, round: int) -> Callable[[], None]:
        """Note a reason to stop at the project's running line, and return what withdraws it."""
        error = self._error(deed, round, walk_stack(sys._getframe()))
        self._doubts.append(error)
        return partial(self._doubts.remove, error)

    def needs_server(self, deed: str, round: int) -> NoReturn:
        """End the run, because of the project's line that is running now."""
        self.first = self.first or self._error(deed, round, walk_stack(sys._getframe()))
        raise self.first

    def refuse(self, deed: str, round: int, remedy: str) -> NoReturn:
        """End the run for something that the strategy has done."""
        text = f"{self.name} {deed}{f' in round {round}' if round else ''}. {remedy}"
        self.first = self.first or PlanError(text)
        raise self.first

    def cause_of(self, error: BaseException, round: int) -> BaseException:
        """Return the reason to give for an error that has ended the run."""
        is_sealed = isinstance(error, TypeError) and any(n in str(error) for n in _SEALED_TYPES)
        if is_sealed and not self.first:
            return self._error(READS, round, reversed(list(walk_tb(error.__traceback__))))
        if self._doubts and isinstance(error, Exception):  # the code went on with a wrong array
            return self.first or self._doubts[0]
        return self.first or error

    def _error(self, deed: str, round: int, frames: Iterable[tuple[FrameType, int]]) -> PlanError:
        """Return the error with the first of the ``frames`` that belongs to the project."""
        place = ""
        for frame, line in frames:
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
                place = f" ({frame.f_code.co_filename}:{line})"
                break
        return PlanError(
            f"{self.name} {deed} in round {max(1, round)}{place}, which needs a server that has "
            f"all models. {_SIZES if deed == READS else ''}{INSTEAD}"
        )
