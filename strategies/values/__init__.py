"""The data types of the ServerApp's loop: a run's specification, state, orders and outcomes."""
