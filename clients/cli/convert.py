"""The two functions that earlier releases had here."""

from __future__ import annotations

from flwr_gossip.tools.convert.command import convert_app
from flwr_gossip.tools.convert.planning import plan_conversion

__all__ = ["convert_app", "plan_conversion"]
