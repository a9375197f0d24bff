"""``flwr-gossip run``: submits an app as ``flwr run`` does, and again if its ServerApp dies."""
