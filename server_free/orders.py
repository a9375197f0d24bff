"""The old name of :class:`.messages.MissingModel`."""

from __future__ import annotations

from .messages import MissingModel as Loss

__all__ = ["Loss"]
