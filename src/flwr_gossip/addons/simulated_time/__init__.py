"""Times a simulation on a simulated network; :mod:`.runtimes` connects the clocks to a run."""
