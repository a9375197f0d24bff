"""The command line ``flwr-gossip``."""
