"""The flag ``--strategy`` of ``convert`` and ``new``."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum


class StrategyChoice(StrEnum):
    """A member's name is that in Python, and its value that on the command line."""

    Gossip = "gossip"
    Teleportation = "teleportation"
    serverless = "serverless"


def choice_line(names: Sequence[str]) -> str:
    """Return the line that names a project's strategies, and the flag for the others."""
    others = " or ".join(f"--strategy {one}" for one in StrategyChoice if [one.name] != list(names))
    return f"The strategy is {' or '.join(f'{one}(...)' for one in names)}. For another: {others}"
