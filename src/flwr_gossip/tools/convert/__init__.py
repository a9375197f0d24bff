"""``flwr-gossip convert``: edits a Flower project to train without a server.

Start at ``planning.py``.
"""
