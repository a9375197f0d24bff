"""Connects to Ray. On this machine, it is started by a process of its own, the *launcher*.

Ray forks to start its programs. In a process that has used gRPC, the child restarts gRPC's threads,
and now and then crashes before it has become that program. The launcher has never used gRPC, and
Python starts it without such a fork. It also keeps the terminal's signals away from Ray.

The launcher ends Ray when its standard input is closed, so also if its parent is killed.
"""

from __future__ import annotations

import atexit
import json
import os
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Mapping
from functools import partial
from logging import WARNING
from typing import Any

import ray

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.support.offline_ray import offline_ray_variables

_POLL_S = 0.5
_LEAVING_S = 2.0
"""The time for the rest of ``ray.shutdown``, which still calls Ray once it has disconnected."""
_DRIVER_OPTIONS = ("log_to_driver", "namespace", "configure_logging", "logging_format")
"""The options of ``ray.init`` that concern this process, and not the Ray that is started."""
_ADDRESS = "address="
_LAUNCHER = f"""
import json, logging, signal, sys, warnings, ray

warnings.simplefilter("ignore", FutureWarning)
options = json.loads(sys.argv[1]) | {{"logging_level": logging.WARNING, "log_to_driver": False}}
context = ray.init(**options)
signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # Ray's own handler prints a stack trace
print("{_ADDRESS}" + context.address_info["gcs_address"], flush=True)
sys.stdin.read()
"""


def connect(options: Mapping[str, Any], runtime_env: dict[str, Any]) -> None:
    """Connect to the Ray that ``ray.init(**options)`` finds or starts, or raise ``RunError``."""
    init = partial(ray.init, runtime_env=runtime_env, logging_level=WARNING)
    with warnings.catch_warnings():
        # About a coming change that does not concern the user.
        warnings.simplefilter("ignore", FutureWarning)
        if not is_local(options):
            init(**options)
            return
        launcher, address = _launch(options)
        try:
            driver_options = {name: options[name] for name in _DRIVER_OPTIONS if name in options}
            init(address=address, **driver_options)
        finally:
            watch = partial(_end_when_unused, launcher)
            threading.Thread(target=watch, name="flwr-gossip-ray", daemon=True).start()


def is_local(options: Mapping[str, Any]) -> bool:
    """Return whether neither the options of ``ray.init`` nor ``RAY_ADDRESS`` name a cluster."""
    return (options.get("address") or os.environ.get("RAY_ADDRESS") or "local") == "local"


def _launch(options: Mapping[str, Any]) -> tuple[subprocess.Popen[str], str]:
    """Return a launcher, and the address of the Ray that it has started or found."""
    launcher = subprocess.Popen(
        [sys.executable, "-P", "-c", _LAUNCHER, json.dumps(options)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | offline_ray_variables(),
        start_new_session=True,
        text=True,
    )
    atexit.register(_end, launcher)
    atexit.register(ray.shutdown)  # this runs first: a driver must leave before its Ray ends
    for line in launcher.stdout or ():
        if line.startswith(_ADDRESS):
            return launcher, line.removeprefix(_ADDRESS).strip()
    raise RunError("Ray did not start on this machine. Its error is above.")


def _end_when_unused(launcher: subprocess.Popen[str]) -> None:
    """Let ``ray.shutdown`` end Ray, as if this process had started it."""
    while ray.is_initialized():
        time.sleep(_POLL_S)
    time.sleep(_LEAVING_S)
    _end(launcher)


def _end(launcher: subprocess.Popen[str]) -> None:
    launcher.terminate()  # closing its input is not enough if a forked child has that open
    launcher.wait()
