"""The flag ``--strategy`` of ``flwr-gossip convert`` and ``new``: which strategy the app gets."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum


class StrategyChoice(StrEnum):
    """The strategies to choose from: the name is as in Python, the value as on the command line."""

    Gossip = "gossip"
    Teleportation = "teleportation"
    serverless = "serverless"


def choice_line(names: Sequence[str], remark: str = "") -> str:
    """Return the line that names a project's strategies, and the flag for the others."""
    others = " or ".join(f"--strategy {s}" for s in StrategyChoice if [s.name] != list(names))
    calls = " or ".join(f"{name}(...)" for name in names)
    return f"The strategy is {calls}. {remark}For another: {others}"
