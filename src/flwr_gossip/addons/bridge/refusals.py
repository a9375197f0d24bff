"""Stops a run when a project's strategy does something that decentralized rounds cannot do.

A *refusal* is a ``PlanError``, for example for reading a single node's arrays, which stay at that
node. If the action needs a server, the error names the project's source line. A *doubt* is a
provisional refusal that can be withdrawn.
"""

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
"""Libraries that need real arrays raise a ``TypeError`` that names one of these placeholders."""


@dataclass(slots=True)
class Refusals:
    """Collects the refusals for the strategy called ``name``."""

    name: str
    first: PlanError | None = None
    """The first refusal, stored because the strategy's code may catch exceptions."""
    _doubts: list[PlanError] = field(default_factory=list)

    def check(self) -> None:
        """Raise the first refusal, if any. A doubt that was not withdrawn counts as one."""
        self.first = self.first or next(iter(self._doubts), None)
        if self.first:
            raise self.first

    def doubt(self, action: str, round: int) -> Callable[[], None]:
        """Record a doubt at the project's current line; return a function that withdraws it."""
        error = self._error(action, round, walk_stack(sys._getframe()))
        self._doubts.append(error)
        return partial(self._doubts.remove, error)

    def needs_server(self, action: str, round: int) -> NoReturn:
        """Raise a refusal that names the project's current line."""
        self.first = self.first or self._error(action, round, walk_stack(sys._getframe()))
        raise self.first

    def refuse(self, action: str, round: int, remedy: str) -> NoReturn:
        """Raise a refusal that names the strategy's ``action`` and a ``remedy``."""
        text = f"{self.name} {action}{f' in round {round}' if round else ''}. {remedy}"
        self.first = self.first or PlanError(text)
        raise self.first

    def cause_of(self, error: BaseException, round: int) -> BaseException:
        """Return the exception to report for an ``error`` that has ended the run."""
        is_sealed = isinstance(error, TypeError) and any(n in str(error) for n in _SEALED_TYPES)
        if is_sealed and not self.first:
            return self._error(READS, round, reversed(list(walk_tb(error.__traceback__))))
        if self._doubts and isinstance(error, Exception):  # the code went on with a wrong array
            return self.first or self._doubts[0]
        return self.first or error

    def _error(self, action: str, round: int, frames: Iterable[tuple[FrameType, int]]) -> PlanError:
        """Build a refusal that points to the first project frame in ``frames``."""
        where = ""
        for frame, line in frames:
            if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
                where = f" ({frame.f_code.co_filename}:{line})"
                break
        return PlanError(
            f"{self.name} {action} in round {max(1, round)}{where}, which needs a server that has "
            f"all models. {_SIZES if action == READS else ''}{INSTEAD}"
        )
