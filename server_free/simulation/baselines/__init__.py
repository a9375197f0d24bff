"""Strategies with a server in a simulation, timed and recorded for comparison."""
