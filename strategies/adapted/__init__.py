"""``serverless``: runs a project's own strategy object without a server that averages.

Flower's loop, or the object's own, calls the object's methods as always. Its messages become rounds
of Gossip or Teleportation (:mod:`.driven_run`), and the average that it asks for is the one that
the nodes have computed (:mod:`.handed_arrays`). :mod:`.message_api` and :mod:`.old_api` translate
for Flower's two kinds of strategies.
"""
