"""Discrete-event simulation of a run's time and traffic on slow, fast and unreliable nodes."""
