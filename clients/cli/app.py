"""The entry point of earlier releases; an editable installation keeps it after an update."""

from __future__ import annotations

from flwr_gossip.tools.cli.app import app

__all__ = ["app"]

if __name__ == "__main__":
    app()
