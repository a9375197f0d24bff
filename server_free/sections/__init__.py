"""The parts of orders and reports that only an add-on fills.

They are data without rules. The core validates those that travel, and checkpoints store some.
"""
