"""Features that Gossip and Teleportation can do without, one in each folder.

``bridge`` and ``simulated_time`` run only in the ServerApp. The others have a ``server`` part for
it, and a ``client`` part for the nodes. The core knows them only through its seams, which the two
``assembly.py`` and ``strategies/__init__.py`` fill. No add-on imports an assembly.
"""
