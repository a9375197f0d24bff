"""The life cycle of a run folder, the on-disk record of a run's config, metrics and model.

Code that records a run wraps it in :func:`recorded_run`. This context manager creates and locks the
folder, and writes the final entries even if the run fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import one_line

from .reader import RunConfig
from .rows import EndRow, Row
from .writer import RunFolder, RunWriter, claim


@dataclass(frozen=True, slots=True)
class FinalModel:
    """The model that a run folder keeps; see :class:`.ModelInfo`."""

    arrays: Callable[[], Model]
    """Called only if there is a folder, since it may copy a large model."""
    round: int
    metrics: Mapping[str, Any] | None = None
    digest: str = ""
    """The model's content hash; computed if empty."""
    about: Mapping[str, str] = field(default_factory=dict)
    """Further metadata."""


@dataclass(frozen=True, slots=True)
class Ending:
    """The last entries of a run folder."""

    row: EndRow
    rows_before: Sequence[Row] = ()
    model: FinalModel | None = None
    plan_json: str = ""
    """The plan as it was carried out; "" for a run with a server."""
    config_changes: Mapping[str, Any] = field(default_factory=dict)
    """Fields of :class:`.RunConfig` that are known only at the end of the run."""


def end_row(round: int, seconds: float, error: BaseException | str | None, **more: Any) -> EndRow:
    """Return the last row of a run, which has failed if there is an ``error``."""
    if error is None:
        return EndRow(round, seconds, "finished", **more)
    if isinstance(error, SystemExit) and not error.code:  # Flower's reaction to a signal
        error = "the ServerApp was told to exit, as when its run is stopped or its SuperLink ends"
    reason = error if isinstance(error, str) else one_line(error)
    return EndRow(round, seconds, "failed", reason, **more)


@contextmanager
def recorded_run(
    folder: Path | RunFolder | None,
    config: RunConfig,
    ending: Callable[[BaseException | None], Ending],
    *,
    required: bool = False,
    on_unsaved: Callable[[FinalModel], None] = lambda model: None,
    unrecorded: Mapping[str, Any] | None = None,
) -> Iterator[RunWriter | None]:
    """Claim a run folder and yield its writer; afterwards, write the ending and release it.

    Parameters
    ----------
    folder : Path, RunFolder or None
        The requested folder; see :class:`.RunFolder`. A run that needs the path before it has a
        ``config`` passes an already claimed folder. Without a folder, None is yielded.
    config : RunConfig
        Description of the run.
    ending : callable
        Called once after the block, also without a folder. It gets the exception that has ended
        the block, including ``KeyboardInterrupt``, or None. It may still use the writer.
    required : bool
        Raise ``RunError`` if the folder cannot be used. By default, that is a warning.
    on_unsaved : callable
        Gets the ending's model if that is not written, also without a ``folder``.
    unrecorded : mapping, optional
        As in :class:`.RunWriter`.
    """
    claimed = folder if isinstance(folder, RunFolder) else claim(folder, required)
    with ExitStack() as stack:
        writer = None
        if claimed:
            # Release the lock last: `watch` treats an unlocked folder with no end row as a killed
            # run.
            stack.callback(claimed.release)
            writer = stack.enter_context(closing(RunWriter(claimed.path, config, unrecorded)))

        def end(error: BaseException | None) -> None:
            run_end = ending(error)
            if not _write(writer, run_end) and run_end.model:
                on_unsaved(run_end.model)

        try:
            yield writer
        except BaseException as error:
            end(error)
            raise
        end(None)


def _write(writer: RunWriter | None, ending: Ending) -> bool:
    """Write an ending, and return False if its model is not saved."""
    model = ending.model
    if writer is None:
        return model is None
    writer.write(ending.rows_before)
    # Before the last row, so that a reader who sees the end also finds the model.
    is_saved = model is None or writer.model(
        model.arrays, model.round, model.metrics, model.digest, **model.about
    )
    if ending.config_changes:
        writer.configure(**ending.config_changes)
    writer.end(ending.row, ending.plan_json)
    return is_saved
