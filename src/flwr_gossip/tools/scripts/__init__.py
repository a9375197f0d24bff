"""Runs scripts that call ``start_server``, ``start_client``, or one of Flower's two simulations.

:class:`Scripts` turns a project of such scripts into a Flower app. The app runs each script as
``__main__`` and intercepts its call of Flower. The server's script gets its ``History`` and goes
on. ``working-dir`` in the run config is the working directory, relative to the project, or "" for
each script's own folder. A SuperNode's node config may set its own ``client-command``.

With ``flwr-gossip simulate`` in one process:

- ``start_client``: each node runs the script once, with its own modules and its own generators of
  ``random``, NumPy and PyTorch (CPU). The code after the call runs at the end.
- ``start_simulation``: the script runs once. As with Ray, each call of a client gets a copy of the
  closures and of the script's globals.

With ``flwr run``, and in shards:

- ``start_client``: a SuperNode keeps the script's process for the whole run. In Flower's
  simulation, a client can lose its state, and the log warns. The code after the call does not run.
- ``start_simulation``: each node also runs the script up to the call, with its side effects. A
  second call is refused.

A client runs in its script's thread, so ``torch.cuda.set_device``, autocast and SQLite connections
work. The exception is ``start_simulation`` in one process with several ``--workers``, or with a
strategy that has a server.

The clients of one process take turns, so more ``--workers`` are not faster. The number of nodes
must equal ``num_clients``.

All that holds for ``start_simulation`` also does for ``run_simulation`` and its ``num_supernodes``.
But such a script has apps of its own, in which ``convert`` wraps the strategy.
"""

from .apps import Scripts

__all__ = ["Scripts"]
