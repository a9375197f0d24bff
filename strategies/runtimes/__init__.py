"""The runtimes, which hide from the ServerApp's loop where the nodes run; see :mod:`.runtime`.

- "deployment": every SuperNode has its own peer.
- "simulation": in Flower's simulation, one gRPC peer serves all virtual nodes. The ServerApp starts
  it in a process of its own, since a process with a gRPC server must not fork, and data loaders do.
- "in-process": all clients run in this process and share one peer in memory, without gRPC.
- "sharded": each process of a ``ShardedGrid`` has such a peer for its own nodes.

The last two can also run on the clock of a simulated network.
"""
