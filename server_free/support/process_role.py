"""Tells which of Flower's programs this process is, without the cost of importing Flower."""

import os
import sys


def is_under_supernode() -> bool:
    """Return whether a SuperNode's ClientApp runs in this process. A simulation's never does."""
    return "flwr-clientapp" in _command_words()


def is_flowers_app() -> bool:
    """Return whether Flower has started this process for an app or a simulation."""
    return not _command_words().isdisjoint({"flwr-clientapp", "flwr-serverapp", "flwr-simulation"})


def _command_words() -> set[str]:
    # Not sys.argv, which apps and scripts replace.
    return set(map(os.path.basename, sys.orig_argv))
