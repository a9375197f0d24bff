"""The ServerApp's side of ``flwr-gossip run``; see :mod:`.notes`."""
