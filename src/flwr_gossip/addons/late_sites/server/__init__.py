"""Closes orders early, and keeps track of the nodes that are late."""
