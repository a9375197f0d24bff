"""The ServerApp's loop: assembles a run, and drives it from one order to the next."""
