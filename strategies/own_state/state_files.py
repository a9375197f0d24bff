"""The files of a checkpoint that hold the project's own state.

``state/ROUND.json`` has the state after that round and until the next such file. It is written
before the round's line in the journal, so a round never lacks it. Large values have files of their
own, which are written only when the value changes.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from ...server_free.errors import CheckpointError
from ...server_free.files import write_whole
from ...server_free.migrations.formats import OWN_STATE

_INLINE_BYTES = 1 << 14


class Origin(msgspec.Struct, frozen=True):
    """An object when the run began; see :mod:`.sharing`."""

    paths: dict[str, int]
    """Each path to it -> its rank among the objects with that path, which begin equal."""
    first: str
    """The digest of its value, if that could be read."""


class StoredValue(msgspec.Struct, frozen=True, omit_defaults=True):
    """The value of a variable; see :mod:`.values`."""

    tree: Any
    origins: dict[str, Origin] = {}
    """Those of the objects in it that were there when the run began, by label."""
    inline: dict[str, bytes] = {}
    """Digest -> the bytes of an array, if all are small."""
    file: str = ""
    sizes: dict[str, int] = {}
    """Otherwise the arrays that this file has, in order."""


class StoredState(msgspec.Struct, frozen=True):
    """The variables that have changed since the training began."""

    values: dict[str, StoredValue] = {}
    lost: dict[str, str] = {}
    """Those that may have changed, but could not be stored, each with the reason."""
    before_stop: dict[str, StoredValue] | msgspec.UnsetType = msgspec.UNSET
    """After a run's last round, ``values`` as they were when ``should_stop`` was asked."""
    format: int = OWN_STATE.number


class StateFiles:
    """The folder ``state`` of a checkpoint."""

    def __init__(self, checkpoint: Path) -> None:
        self._folder = checkpoint / "state"
        self._states: dict[int, StoredState] = {}  # those on disk, by round

    def read(self, round: int) -> StoredState | None:
        """Return the state after a round, if there is one; raises ``CheckpointError``."""
        stems = [path.stem for path in self._folder.glob("*.json")]
        rounds = [int(stem) for stem in stems if stem.isdecimal() and int(stem) <= round]
        if not rounds:
            return None
        path = self._folder / f"{max(rounds)}.json"
        try:
            content = json.loads(path.read_bytes())
            content = OWN_STATE.upgrade(content, content.get("format"), path)
            state = msgspec.convert(content, StoredState)
        except (OSError, ValueError, AttributeError, RecursionError) as error:
            raise self._damaged(path, error) from None
        self._states = {max(rounds): state}
        return state

    def buffers_of(self, value: StoredValue) -> dict[str, bytes]:
        """Return the arrays of a value by their digests; raises ``CheckpointError``."""
        found, path = dict(value.inline), self._folder / Path(value.file).name
        if value.file:
            try:
                with path.open("rb") as file:
                    found = {digest: file.read(size) for digest, size in value.sizes.items()}
            except OSError as error:
                raise self._damaged(path, error) from None
        if any(hashlib.sha256(data).hexdigest() != digest for digest, data in found.items()):
            raise self._damaged(path, "its checksum differs")
        return found

    def store(
        self, tree: Any, origins: dict[str, Origin], buffers: Mapping[str, bytes | memoryview]
    ) -> StoredValue:
        """Return a value as it is stored, once its arrays are on disk; raises ``OSError``."""
        sizes = {digest: len(data) for digest, data in buffers.items()}
        if sum(sizes.values()) <= _INLINE_BYTES:
            inline = {digest: bytes(data) for digest, data in buffers.items()}
            return StoredValue(tree, origins, inline)
        name = hashlib.sha256("".join(sizes).encode()).hexdigest()[:32] + ".arrays"
        if not (self._folder / name).exists():
            self._folder.mkdir(mode=0o700, exist_ok=True)
            write_whole(self._folder / name, buffers.values(), durable=True)
        return StoredValue(tree, origins, file=name, sizes=sizes)

    def write(self, round: int, state: StoredState, kept_round: int) -> None:
        """Write the state after a round; that after ``kept_round`` stays. Raises ``OSError``."""
        earlier = [one for one in self._states if one <= kept_round]
        needed = {max(earlier): self._states[max(earlier)]} if earlier else {}
        newest = max(self._states, default=None)
        if newest is not None and self._states[newest] == state:
            needed[newest] = state
        else:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            text = json.dumps(msgspec.to_builtins(state))  # msgspec would write NaN as null
            write_whole(self._folder / f"{round}.json", [text.encode()], durable=True)
            needed[round] = state
        self._states = needed
        # This also takes what a run has left that died between this file and its journal.
        names = {f"{one}.json" for one in needed}
        for one in needed.values():
            for values in (one.values, one.before_stop or {}):
                names |= {value.file for value in values.values()}
        for path in self._folder.iterdir():
            if path.name not in names:
                with suppress(FileNotFoundError):
                    path.unlink()

    def _damaged(self, path: Path, reason: object) -> CheckpointError:
        return CheckpointError(
            f"{path} cannot be read: {reason}. Restore it from a copy, or delete {self._folder} to "
            "resume without the strategy's own state."
        )
