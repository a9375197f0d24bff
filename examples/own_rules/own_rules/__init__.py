"""Five rules of your own for Gossip and Teleportation."""
