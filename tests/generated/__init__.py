"""Strategies of both APIs that are generated from a seed, and the runs that compare them."""
