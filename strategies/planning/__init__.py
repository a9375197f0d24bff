"""The ServerApp's planning of the next order: its rounds, nodes, tasks and codec."""
