"""Attacks on a run: by a member, by a stranger, and on the way of orders and reports."""
