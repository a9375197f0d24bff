"""Stores a node's update, and reuses it in the rounds in which that node is late."""
