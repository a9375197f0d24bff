"""The parts of ``make demo``: its app, its FedAvg, and the processes of its peers.

Tests and benchmarks start their programs with ``local_processes`` too.
"""
