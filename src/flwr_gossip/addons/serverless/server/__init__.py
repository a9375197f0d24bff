"""Gives an order for each step of a strategy, and knows where each of its models is."""
