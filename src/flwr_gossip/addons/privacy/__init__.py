"""Differential privacy: each node counts its epsilon, and the ServerApp keeps upper bounds."""
