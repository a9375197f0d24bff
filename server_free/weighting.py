"""Re-exports ``SizeCheck`` under the import path that pickles of version 0.8 refer to."""

from __future__ import annotations

from .arrays.weighting import SizeCheck  # noqa: F401
