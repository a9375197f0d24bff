"""The ServerApp's side of ``flwr-gossip run``; see :mod:`...server_free.runs.supervised`."""
