"""Reads what a run of the app has left: the sites' ledgers, and the ServerApp's result."""

from __future__ import annotations

from pathlib import Path

import msgspec

from .app.stateful_sites import EXAMPLES, RESULT

SITES = tuple(range(len(EXAMPLES)))


class Training(msgspec.Struct, frozen=True):
    """A finished call of the train function. It began with the state of round ``state_of``."""

    site: int
    round: int
    state_of: int
    run: int
    began: float
    ended: float
    digest: list[float]


class Result(msgspec.Struct, frozen=True):
    """The product's account of a run."""

    plan: str
    weights: list[float]
    served_slots: list[int]
    missing: list[tuple[int, int, int]]
    """The models that a site has done without, as (reader, round, holder)."""
    counted: dict[int, list[int]]
    """Round -> the sites whose metrics it has."""
    evaluated: dict[int, list[float]]
    """Round -> the digest of the model that ``evaluate_fn`` got."""
    problems: list[str]
    lost: list[int] = []
    """The rounds in which sites have lost a masked sum."""


class Ledger:
    """The trainings of a run, which may be in progress."""

    def __init__(self, folder: Path) -> None:
        self._files = [folder / f"ledger-{site}.jsonl" for site in SITES]
        self._positions = dict.fromkeys(self._files, 0)
        self._trainings: list[Training] = []

    def read(self) -> list[Training]:
        """Return the trainings so far, in the order in which they have ended."""
        for file in filter(Path.exists, self._files):
            with file.open("rb") as stream:
                stream.seek(self._positions[file])
                *lines, _ = stream.read().split(b"\n")  # the last one is still being written
            self._positions[file] += sum(len(line) + 1 for line in lines)
            self._trainings += [msgspec.json.decode(line, type=Training) for line in lines]
        self._trainings.sort(key=lambda one: one.ended)
        return list(self._trainings)


def read_result(folder: Path) -> Result | None:
    """Return the result, or None if the ServerApp has not got that far."""
    file = folder / RESULT
    return msgspec.json.decode(file.read_bytes(), type=Result) if file.exists() else None
