"""A Flower app that times strategies, by the real or the simulated clock."""
