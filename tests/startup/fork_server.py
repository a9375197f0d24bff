"""Start ``flwr-clientapp`` by a fork, for each line of arguments that arrives on standard input.

Each message still gets a new process, which imports the app and the add-ons that it uses. Flower
and the client's core are imported once. The server ends with its SuperExec.
"""

import gc
import json
import os
import signal
import sys
from importlib import import_module

import httpcore  # noqa: F401  (httpx imports it for its first connection)
from flwr.supernode.cli import flwr_clientapp

sys.orig_argv = [sys.executable, "flwr-clientapp"]  # by which a client knows that it is at a site
if os.environ.get("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION") != "0":  # or an app may bring one
    for name in ("clients.mod", "clients.lease.serving", "server_free.peers.client.grpc_client"):
        import_module(f"flwr_gossip.{name}")

gc.freeze()
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody waits for the clients
for line in sys.stdin:
    if os.fork() == 0:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        sys.argv = json.loads(line)
        sys.exit(flwr_clientapp())
