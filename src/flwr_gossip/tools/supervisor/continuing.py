"""Keeps a stopped training for ``flwr-gossip run --continue``, and tells the user how to go on."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from flwr_gossip.addons.resume.supervised.dropping import drop
from flwr_gossip.addons.resume.supervised.notes import (
    PROGRESS,
    STOPPED,
    trainings_folder,
    was_stopped,
)
from flwr_gossip.server_free.runs.redaction import may_be_secret
from flwr_gossip.server_free.support.shells import shell_line
from flwr_gossip.server_free.support.validation import CONFIG_PAIR

from .attempts import look
from .submission import Submission, SubmissionFile, differences, forget, recorded

DROPPED = (
    "Only the app's last stopped run is kept, so the checkpoint of the one of {} is dropped. Its "
    "run folder, final models and privacy counts stay."
)
_HIDDEN = "..."


class LogWatch:
    """Learns from the log what the note cannot tell if the ServerApp is on another machine.

    Attributes
    ----------
    stopped_run : str
        The Flower run whose ServerApp has reported a stop. For Flower, it is completed.
    """

    def __init__(self, record: SubmissionFile) -> None:
        self.stopped_run = ""
        self._record = record
        self._has_round = False

    def read(self, line: str) -> None:
        """Read a line of the log, in any thread."""
        self._has_round |= line.endswith(PROGRESS)
        if line.endswith(STOPPED):
            self.stopped_run = self._record.content.run_id

    def save(self) -> None:
        """Update the record, in the thread that owns it."""
        if self._has_round and not self._record.content.has_round:
            self._record.update(has_round=True)


def is_stop_unreported(training: Submission) -> bool:
    """Return whether a training was stopped, but no command has seen the end of its run."""
    if not training.run_id:
        return False
    folder = trainings_folder() / training.training
    has_begun = look(folder, training.run_id) is not None  # or the note is of an earlier stop
    return training.is_stopping or (has_begun and was_stopped(folder))


def introduce(record: SubmissionFile, echo: Callable[[str], None]) -> None:
    """Print that a training is continued, or list the earlier ones that have stored a round."""
    current = record.content
    if not record.is_new:
        if record.has_round:
            kind = "stopped" if current.was_stopped else "unfinished"
            echo(f"Continuing the {kind} run {current.training} of {current.began}.")
        if current.run_id:
            echo(f"The log of its Flower run {current.run_id} is shown again from the beginning.")
        return
    for other in [other for other in recorded(current.request.app) if other.has_round][-3:]:
        live = f" Its Flower run {other.run_id} may still be at work." if other.run_id else ""
        if not other.was_stopped:
            echo(
                f"This is a new run. The unfinished one of {other.began} has "
                f"{differences(other.request, current.request)}, so it is not continued. Its "
                f"checkpoints stay in gossip/trainings/{other.training} in the ServerApp's Flower "
                f"home.{live} To continue it instead, press Ctrl-C, undo the change, and run the "
                "command again."
            )
        elif other.request.connection == current.request.connection:
            echo(new_run_notice(other) + live)


def new_run_notice(stopped: Submission) -> str:
    """Return what a new run says about a stopped training."""
    return (
        f"This is a new run. The stopped one of {stopped.began} is dropped if you stop this run "
        "after it has stored a round. To go on with that one instead, press Ctrl-C now, and run: "
        f"{stopped.command or 'its command with --continue'}"
    )


def keep_stopped(record: SubmissionFile, command: str, echo: Callable[[str], None]) -> None:
    """Keep a stopped training in place of the app's earlier ones at the same SuperLink."""
    record.update(was_stopped=True, has_round=True, command=command)
    current = record.content
    for other in recorded(current.request.app):
        is_earlier = other.was_stopped and not other.run_id and other.training != current.training
        is_replaced = is_earlier and other.request.connection == current.request.connection
        if is_replaced and drop(trainings_folder() / other.training):
            forget(other)
            echo(DROPPED.format(other.began))


def continue_command(
    words: Sequence[object], configs: Mapping[str, Sequence[str] | None], cwd: Path | None = None
) -> str:
    """Return the command that continues a run, without secrets; ``configs`` has flag -> values.

    It first changes to ``cwd``, if the app reads and writes its files there.
    """
    given = [(flag, text) for flag, texts in configs.items() for text in texts or ()]
    options = [word for flag, text in given for word in (flag, _shown(text))]
    command = shell_line(["flwr-gossip", "run", *words, *options, "--continue"])
    return f"{shell_line(['cd', cwd])} && {command}" if cwd else command


def continue_advice(command: str) -> str:
    """Return the last line of a stopped run."""
    secrets = f", put the same values in place of {_HIDDEN} in" if f"={_HIDDEN}" in command else ""
    return f"Without --continue, a new run begins. To go on with this one{secrets}: {command}"


def _shown(text: str) -> str:
    """Return the value of a config's flag without secrets, or its file's whole path."""

    def hide(pair: re.Match[str]) -> str:
        name, value = pair.groups()
        is_text = value[0] in "'\""
        is_hidden = may_be_secret(name, value[1:-1] if is_text else None)
        return f"{name}={_HIDDEN}" if is_hidden else pair[0]

    if text.endswith(".toml"):
        return str(Path(text).expanduser().absolute())
    return CONFIG_PAIR.sub(hide, text)
