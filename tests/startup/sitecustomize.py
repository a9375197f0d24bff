"""Let the programs of Flower and Ray start faster. ``conftest.py`` puts this on PYTHONPATH.

A SuperNode starts a process for every message, so a small deployment mostly imports modules.
Other programs, including ``flwr-gossip`` and its peers, start as they do for users, except that
the child process of a client follows the ``running_clock`` of its test.
"""

import atexit
import gc
import os
import sys
from types import SimpleNamespace

program = os.path.basename(sys.argv[0])
of_flower = program.startswith(("flwr", "flower-", "fork_server.py")) and program != "flwr-gossip"

if of_flower or "/ray/" in sys.argv[0]:
    # The collector would search the modules many times during their import, and again at the exit.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)

if of_flower:
    sys.modules["httpx._main"] = None  # its optional command, a tenth of Flower's imports

if program in ("flwr-clientapp", "fork_server.py"):
    # Its package also imports the SuperNode's command, and with it a database that no client uses.
    sys.modules["flwr.supernode.cli.flower_supernode"] = SimpleNamespace(flower_supernode=None)

if program == "flower-superexec":
    # The same holds for the other commands of its package, which are half of what it imports.
    for name in ("flwr_agentapp", "flwr_connector", "flwr_model"):
        sys.modules[f"flwr.supercore.cli.{name}"] = SimpleNamespace(**{name: None})

if program == "flwr":
    sys.modules["flwr.cli.chat"] = SimpleNamespace(chat=lambda: None)  # a fifth of its imports

if program == "flower-superexec" and "START_CLIENTS_ANEW" not in os.environ:
    import functools
    import json
    import subprocess

    @functools.cache
    def fork_server():
        script = os.path.join(os.path.dirname(__file__), "fork_server.py")
        return subprocess.Popen([sys.executable, script], stdin=subprocess.PIPE, text=True)

    class Popen(subprocess.Popen):
        def __new__(cls, args, *others, **options):
            if args[0] != "flwr-clientapp" or others or options:
                return super().__new__(cls)
            print(json.dumps(args), file=fork_server().stdin, flush=True)
            return None  # Flower does not keep the process

    subprocess.Popen = Popen

installs_packages = os.environ.get("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION") == "0"
if program == "flwr-simulation" and installs_packages:
    import flwr.supercore.exit.exit

    # Flower has five seconds to delete the run's packages and then report the result. On a busy
    # machine that is too short, and a finished run counts as failed for lack of a heartbeat.
    flwr.supercore.exit.exit.FORCE_EXIT_TIMEOUT_SECONDS = 120

clock_of_parent = os.environ.get(f"RUNNING_CLOCK_OF_{os.getppid()}")
is_child = sys.orig_argv[-2:-1] == ["flwr_gossip.server_free.peers.client.subprocess"]
if is_child and clock_of_parent:
    import time
    from pathlib import Path

    from running_clock import follow

    time.monotonic = follow(Path(clock_of_parent))
