"""A deployment with one command on each machine: ``coordinator``, ``join`` and ``run --local``.

These commands start and supervise Flower's own programs, nginx, the relay and the peers. They add
no protocol: an invitation is a SuperNode's key with the coordinator's addresses and its CA.
"""
