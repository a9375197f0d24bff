"""The files of a checkpoint that hold the variables of the user's ServerApp code.

``state/ROUND.json`` has the state after that round and until the next such file. It is written
before the round's line in the journal, so a round never lacks it. A large state is delta-encoded,
as edits of the previous file, and large arrays have files of their own. So a growing history costs
only its new entries.
"""

from __future__ import annotations

import hashlib
import json
import re
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.migrations.formats import OWN_STATE

_INLINE_BYTES = 1 << 14
_FILE_BYTES = 1 << 12
"""The space that even the smallest file takes."""
_BLOCK = 32


class Origin(msgspec.Struct, frozen=True):
    """Where to find an object that existed when the run began; see :mod:`.sharing`."""

    paths: dict[str, int]
    """Each path to it -> its rank among the objects with that path, which begin equal."""
    first: str
    """The digest of its value, if that could be read."""


class StoredValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a variable; see :mod:`.values`."""

    tree: Any
    origins: dict[str, Origin] = {}
    """The origins of its objects that existed when the run began, by label."""
    inline: dict[str, bytes] = {}
    """Digest -> the bytes of an array, as long as these are few."""
    files: dict[str, dict[str, int]] = {}
    """The files with the other arrays: name -> digest -> size, in order."""


class StoredState(msgspec.Struct, frozen=True):
    """The variables that have changed since the training began."""

    values: dict[str, StoredValue] = {}
    lost: dict[str, str] = {}
    """Name -> reason, for the variables that may have changed but could not be stored."""
    before_stop: dict[str, StoredValue] | msgspec.UnsetType = msgspec.UNSET
    """After a run's last round, ``values`` as they were when ``should_stop`` was asked."""
    digests: dict[str, str] | None = None
    """The digests of the values with which the app began; see :mod:`.start_values`."""
    numbers: dict[str, Any] = {}
    """Digest -> value, for the small numbers among these; see :mod:`.first_start`."""
    num_rounds: int | None = None
    """The number of rounds that the app has asked for, even if the run was stopped earlier."""
    node_ids: tuple[int, ...] = ()
    format: int = OWN_STATE.number


class _Edits(msgspec.Struct, frozen=True):
    """The text of a state, made of ranges of the text of the round ``base`` and of new pieces."""

    base: int
    pieces: list[tuple[int, int] | str]
    checksum: int
    format: int = OWN_STATE.number


class _Written(NamedTuple):
    """A state on disk."""

    state: StoredState
    text: str
    rounds: tuple[int, ...]
    """The rounds of the files that make it up."""
    edit_bytes: int


class StateFiles:
    """The folder ``state`` of a checkpoint."""

    def __init__(self, checkpoint: Path) -> None:
        self._folder = checkpoint / "state"
        self._written: list[_Written] = []  # the checkpoint round's state, and the newest

    def read(self, round: int) -> StoredState | None:
        """Return the state after a round, if there is one; raises ``CheckpointError``."""
        stems = [path.stem for path in self._folder.glob("*.json")]
        candidates = [int(stem) for stem in stems if stem.isdecimal() and int(stem) <= round]
        if not candidates:
            return None
        path = self._folder / f"{max(candidates)}.json"
        try:
            text, rounds = self._text(max(candidates))
            content = json.loads(text)
            content = OWN_STATE.upgrade(content, content.get("format"), path)
            state = msgspec.convert(content, StoredState)
        except (OSError, ValueError, AttributeError, RecursionError) as error:
            raise self._damaged(path, error) from None
        self._written = [_Written(state, text, rounds, len(text))]  # the next one is written whole
        return state

    def _text(self, round: int) -> tuple[str, tuple[int, ...]]:
        """Return the text of a state, and the rounds of its files."""
        chain: dict[int, _Edits] = {}
        while round not in chain:
            path = self._folder / f"{round}.json"
            text = path.read_text("utf-8")
            content = json.loads(text)
            OWN_STATE.check(content.get("format"), path)
            if "base" not in content:
                break
            chain[round] = msgspec.convert(content, _Edits)
            round = chain[round].base
        for edits in reversed(chain.values()):
            text = "".join(p if isinstance(p, str) else text[slice(*p)] for p in edits.pieces)
            if zlib.crc32(text.encode()) != edits.checksum:
                raise ValueError("its checksum differs")
        return text, (round, *reversed(chain))

    def buffers_of(self, value: StoredValue) -> dict[str, bytes]:
        """Return the arrays of a value by their digests; raises ``CheckpointError``."""
        buffers = self._checked(self._folder, dict(value.inline))
        for name, sizes in value.files.items():
            path = self._folder / Path(name).name
            try:
                with path.open("rb") as file:
                    buffers |= self._checked(path, {d: file.read(sizes[d]) for d in sizes})
            except OSError as error:
                raise self._damaged(path, error) from None
        return buffers

    def _checked(self, path: Path, buffers: dict[str, bytes]) -> dict[str, bytes]:
        if any(hashlib.sha256(data).hexdigest() != digest for digest, data in buffers.items()):
            raise self._damaged(path, "its checksum differs")
        return buffers

    def store(
        self,
        variable: str,
        tree: Any,
        origins: dict[str, Origin],
        buffers: Mapping[str, bytes | memoryview],
    ) -> StoredValue:
        """Return a value as it is stored, once its arrays are on disk; raises ``OSError``."""
        named = re.findall("[0-9a-f]{64}", json.dumps(tree)) if buffers else []
        new = {digest: buffers[digest] for digest in named if digest in buffers}
        files = {}
        previous = self._written[-1].state.values.get(variable) if self._written else None
        for name, sizes in previous.files.items() if previous else ():
            reused = sizes.keys() & new.keys()
            if 2 * sum(sizes[digest] for digest in reused) > sum(sizes.values()):  # worth its space
                files[name] = sizes
                for digest in reused:
                    del new[digest]
        sizes = {digest: len(data) for digest, data in new.items()}
        if sum(sizes.values()) <= _INLINE_BYTES:
            inline = {digest: bytes(data) for digest, data in new.items()}
            return StoredValue(tree, origins, inline, files)
        name = hashlib.sha256("".join(sizes).encode()).hexdigest()[:32] + ".arrays"
        if not (self._folder / name).exists():
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_atomic(self._folder / name, new.values(), durable=True)
        return StoredValue(tree, origins, files=files | {name: sizes})

    def write(self, round: int, state: StoredState, kept_round: int) -> None:
        """Write the state after ``round``, and retain the state after ``kept_round``.

        Files that neither state needs are deleted. Raises ``OSError``.
        """
        older = [written for written in self._written if written.rounds[-1] <= kept_round]
        self._written = [*older[-1:], self._write(round, state)]
        # This also deletes the files of a run that died between writing them and its journal.
        names = set()
        for written in self._written:
            names |= {f"{number}.json" for number in written.rounds}
            for values in (written.state.values, written.state.before_stop or {}):
                names.update(*(value.files for value in values.values()))
        for path in self._folder.iterdir():
            if path.name not in names:
                with suppress(FileNotFoundError):
                    path.unlink()

    def _write(self, round: int, state: StoredState) -> _Written:
        """Write edits until these take more space than the state, and then the whole state."""
        text = content = json.dumps(msgspec.to_builtins(state))  # msgspec would write NaN as null
        written = _Written(state, text, (round,), 0)
        last = self._written[-1] if self._written else None
        if last and last.text == text:
            return last
        if last and last.rounds[-1] < round and last.edit_bytes + _INLINE_BYTES < len(text):
            edits = _Edits(last.rounds[-1], _pieces(last.text, text), zlib.crc32(text.encode()))
            content = json.dumps(msgspec.to_builtins(edits))
            edit_bytes = last.edit_bytes + len(content) + _FILE_BYTES
            written = _Written(state, text, (*last.rounds, round), edit_bytes)
        self._folder.mkdir(mode=0o700, exist_ok=True)
        write_atomic(self._folder / f"{round}.json", [content.encode()], durable=True)
        return written

    def _damaged(self, path: Path, reason: object) -> CheckpointError:
        return CheckpointError(
            f"{path} cannot be read: {reason}. Restore it from a copy, or delete {self._folder} to "
            "resume without the strategy's own state."
        )


def _pieces(old: str, new: str) -> list[tuple[int, int] | str]:
    """Return ``new`` as ranges of ``old`` and the texts between them, as rsync does."""
    blocks = {old[at : at + _BLOCK]: at for at in reversed(range(0, len(old), _BLOCK))}
    pieces: list[tuple[int, int] | str] = []
    done = at = 0
    while at < len(new):
        start = blocks.get(new[at : at + _BLOCK])
        if start is None:
            at += 1
            continue
        pieces.append(new[done:at])
        end = start
        while at < len(new) and new[at : at + _BLOCK] == old[end : end + _BLOCK]:
            at += _BLOCK
            end += _BLOCK
        pieces.append((start, end))
        done = at
    return [*pieces, new[done:]]
