"""The ServerApp's side of ``flwr-gossip run``, which resubmits a dead run; see :mod:`.notes`."""
