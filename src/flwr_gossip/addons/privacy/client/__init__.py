"""Observes the noise of each training, and counts it."""
