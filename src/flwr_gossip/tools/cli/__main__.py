"""``python -m flwr_gossip.tools.cli``, which is ``flwr-gossip``."""

from __future__ import annotations

from .app import app

if __name__ == "__main__":
    app(prog_name="flwr-gossip")
