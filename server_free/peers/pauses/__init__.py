"""A client that has lost its connections pauses, by the rules of :mod:`...quorum`."""
