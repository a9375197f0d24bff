"""The sections of the ServerApp's orders and the nodes' reports that only an add-on fills.

These are plain data types, whose logic is in the add-ons. The core validates the sections that are
sent, and checkpoints store some sections.
"""
