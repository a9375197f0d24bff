"""The flag ``--strategy`` of ``flwr-gossip convert`` and ``new``: which strategy the app gets."""

from __future__ import annotations

from collections.abc import Sequence
from enum import StrEnum


class StrategyChoice(StrEnum):
    """The strategies to choose from: the name is as in Python, the value as on the command line."""

    Gossip = "gossip"
    Teleportation = "teleportation"
    serverless = "serverless"


MASKED = "Sites and the server will see only means of masked updates."
UNMASKED = "Sites will see each other's models."


def choice_line(names: Sequence[str], what_sites_see: str) -> str:
    """Return a line with a project's strategies, what they reveal, and the flag for the others."""
    others = " or ".join(f"--strategy {s}" for s in StrategyChoice if [s.name] != list(names))
    calls = " or ".join(f"{name}(...)" for name in names)
    return f"The strategy is {calls}. {what_sites_see} For another: {others}"
