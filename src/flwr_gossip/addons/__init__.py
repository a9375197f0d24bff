"""Features that Gossip and Teleportation can do without, one in each folder.

Each has a ``server`` part for the ServerApp and a ``client`` part for the nodes. The core knows
them only through its seams, which ``strategies/assembly.py`` and ``clients/assembly.py`` fill.
"""
