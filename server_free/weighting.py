"""An import path in the pickles of version 0.8."""

from __future__ import annotations

from .arrays.weighting import SizeCheck  # noqa: F401
