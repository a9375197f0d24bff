"""Reports about runs: an HTML page that can be mailed, and its charts as pictures.

``read_all`` loads run folders, and ``page`` renders them, for ``flwr-gossip report`` and
``compare``.
"""

from __future__ import annotations

from .page import page, write_pngs, write_report
from .run_data import RunData, read_all

__all__ = ["RunData", "page", "read_all", "write_pngs", "write_report"]
