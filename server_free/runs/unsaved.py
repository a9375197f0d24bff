"""Keeps a final model that its run folder could not take, for ``flwr-gossip simulate``.

A script gets the model as its result, and a deployment has a checkpoint. But when that command
ends, the only copy of the model is gone.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from logging import WARNING
from pathlib import Path

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.support.logs import log

from .reader import MODEL
from .saved_models import write_model

_failures: list[list[OSError]] = []  # for each open block of saving_elsewhere


@contextmanager
def saving_elsewhere() -> Iterator[None]:
    """Write the block's unsaved models to temporary folders; raise ``RunError`` if that fails.

    The error comes at the end, so that the app's own code may still save the model.
    """
    _failures.append([])
    try:
        yield
    finally:
        failures = _failures.pop()
    if failures:
        raise RunError(
            "the final model could not be saved in its run folder, nor in a temporary one: "
            f"{failures[0].strerror}. Make room, or set FLWR_GOSSIP_RUNS to another folder."
        )


def note_unsaved(model: Callable[[], Model]) -> None:
    """Pass on a model that its folder lacks; does nothing outside :func:`saving_elsewhere`."""
    if not _failures:
        return
    try:
        with ExitStack() as undo:
            folder = Path(tempfile.mkdtemp(prefix="flwr-gossip-model-"))
            undo.callback(folder.rmdir)
            write_model(folder / MODEL, model(), {}, durable=True)
            undo.pop_all()
        log(WARNING, "The model is in %s instead. Move it to a safe place.", folder / MODEL)
    except OSError as error:
        _failures[-1].append(error)
