"""Checkpoints, and runs that go on from one: by ``resume=``, or under ``flwr-gossip run``."""
