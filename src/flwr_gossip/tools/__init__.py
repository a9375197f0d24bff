"""The commands, and the code that only they need. Gossip and Teleportation train without them."""
