"""The ServerApp's side of ``wait_for``: closes orders early, and tracks the stragglers."""
