"""Decides on the next order: its rounds, its nodes, their tasks, and the codec."""
