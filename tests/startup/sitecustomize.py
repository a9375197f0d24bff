"""Let Flower's programs start in about half the time. ``conftest.py`` puts this on PYTHONPATH.

A SuperNode starts a process for every message, so a small deployment mostly imports modules.
Other programs, including ``flwr-gossip`` and its peers, start as they do for users.
"""

import atexit
import gc
import os
import sys
from types import SimpleNamespace

program = os.path.basename(sys.argv[0])

if program.startswith(("flwr", "flower-")) and program != "flwr-gossip":
    # The collector would search the modules many times during their import, and again at the exit.
    gc.set_threshold(100_000)
    atexit.register(gc.freeze)

if program == "flwr-clientapp":
    # Its package also imports the SuperNode's command, and with it a database that no client uses.
    sys.modules["flwr.supernode.cli.flower_supernode"] = SimpleNamespace(flower_supernode=None)
