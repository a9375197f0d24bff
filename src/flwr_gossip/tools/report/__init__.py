"""Reports about runs: an HTML page that can be mailed, and its charts as pictures."""

from __future__ import annotations

from .page import page, write_pngs, write_report
from .reading import Reading, read_all

__all__ = ["Reading", "page", "read_all", "write_pngs", "write_report"]
