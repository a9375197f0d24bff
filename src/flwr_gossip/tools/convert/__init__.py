"""``flwr-gossip convert``: edits a Flower project to train without a server.

``command.py`` runs it, and ``planning.py`` plans the edits; start there. ``source/`` analyses the
code, ``scripts/`` handles projects of scripts, and ``packaging/`` the requirements and the bundle.
"""
