"""Times and records simulated runs of server-based strategies, such as FedAvg, as baselines.

Flower has no hook for the start and the end of a run, and its loops wait in real time. So they are
patched while a grid with a network is open, and in ``flwr-gossip simulate``:

- :mod:`.flower_loops` wraps Flower's loops, and starts the timing and the recording;
- :mod:`.patches` has the other patches, and :mod:`.call_stack` reads Flower's frames;
- :mod:`.timing` answers the grid's calls on a clock, with :mod:`.round_trips`;
- :mod:`.server_folders` writes a run folder.
"""
