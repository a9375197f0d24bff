"""The old import path of :class:`.strategy.Decentralized`."""

from __future__ import annotations

from .strategy import Decentralized

__all__ = ["Decentralized"]
