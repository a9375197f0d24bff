"""The ServerApp's main loop: sends orders to the nodes, and applies their outcomes to the run."""
