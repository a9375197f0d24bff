"""Tells which of Flower's programs this process is, without the cost of importing Flower."""

import os
import sys


def is_under_supernode() -> bool:
    """Return whether a SuperNode's ClientApp runs in this process. A simulation's never does."""
    # Not sys.argv, which apps and scripts replace.
    return "flwr-clientapp" in map(os.path.basename, sys.orig_argv)
