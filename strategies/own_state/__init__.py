"""What the project's code at the ServerApp remembers between rounds, as part of a checkpoint."""
