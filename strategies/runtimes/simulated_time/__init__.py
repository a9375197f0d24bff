"""Runs on the clock of a simulated network; :mod:`.runtimes` connects it to a run."""
