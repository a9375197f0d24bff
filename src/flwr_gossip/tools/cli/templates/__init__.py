"""The files of the app that ``flwr-gossip new`` writes."""
