"""Pauses a client during a network partition, by the rules of :mod:`...connectivity.quorum`."""
