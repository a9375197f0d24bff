"""Writes and reads the checkpoint, and adopts the rounds that the sites have finished."""
