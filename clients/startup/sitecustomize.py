"""Makes a ClientApp's process withhold error texts even if the app fails in its first line.

In the process of ``flower-supernode``, it patches the loop that takes the messages.

Every Python program below the SuperNode imports this module, perhaps with another interpreter. It
hides the machine's own ``sitecustomize``, and therefore runs that one first.
"""

import os
import sys
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import module_from_spec

if __name__ == "sitecustomize":
    sys.path[:] = [folder for folder in sys.path if folder != os.path.dirname(__file__)]
    try:
        spec = PathFinder.find_spec(__name__)
        if spec and spec.loader:
            sys.modules[__name__] = module_from_spec(spec)
            spec.loader.exec_module(sys.modules[__name__])
    finally:
        # As in is_under_supernode, which another interpreter could not import.
        if "flwr-clientapp" in map(os.path.basename, sys.orig_argv):
            import_module("flwr_gossip")  # in that program, the import is enough
        elif os.path.basename(sys.argv[0]) == "flower-supernode":  # join has a wrapper instead
            module = import_module("flwr_gossip.server_free.flower_internals.supernode")
            module.SuperNodeLoop().patch()
