"""Runs the script ``flower-supernode`` of the first argument, and exits once it stops working.

After an unexpected answer of the SuperLink, Flower's main loop or its heartbeat thread ends, but
its HTTP server keeps the process alive. From outside, that looks like a long download.
"""

from __future__ import annotations

import hashlib
import os
import runpy
import signal
import sys
import threading
import traceback
from typing import Any

from ...server_free.flower_internals.bundles import files_in
from ...server_free.flower_internals.lookup import module_at, warn_missing
from .installed_apps import remove_if_partial

_READER = "get_fused_config_from_fab"


def _check_arriving_apps() -> None:
    """Check an app when Flower reads its bundle: once in a run, while no ClientApp is running."""
    module = module_at("flwr.supernode.start_client_internal")
    read = getattr(module, _READER, None)
    if read is None:
        warn_missing(_READER, "Removing a half-installed app")
        return

    def checked(bundle: bytes, *others: Any, **options: Any) -> Any:
        remove_if_partial(hashlib.sha256(bundle).hexdigest(), files_in(bundle), print)
        return read(bundle, *others, **options)

    setattr(module, _READER, checked)


def _on_thread_error(failure: threading.ExceptHookArgs) -> None:
    threading.__excepthook__(failure)
    os.kill(os.getpid(), signal.SIGTERM)  # Flower then signs off, so the site can return at once


if __name__ == "__main__":
    threading.excepthook = _on_thread_error
    _check_arriving_apps()
    del sys.argv[0]
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as ending:
        if isinstance(ending.code, str):
            print(ending.code)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)  # without waiting for the other threads; the output is unbuffered
