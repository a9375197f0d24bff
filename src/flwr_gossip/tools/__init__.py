"""The commands, and all that only they need. Gossip and Teleportation train without these."""
