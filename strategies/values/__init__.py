"""The values that the parts of a run pass on: its specification, state, orders and outcomes."""
