"""Rounds in which each step of a strategy becomes an order, and the models of such a run."""
