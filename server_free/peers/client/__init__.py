"""The peer client, which publishes models to the local peer and fetches models from others."""
