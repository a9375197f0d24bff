"""``python -m flwr_gossip.clients.cli``, from when this package was a single module."""

from __future__ import annotations

from .app import app

if __name__ == "__main__":
    app(prog_name="flwr-gossip")
