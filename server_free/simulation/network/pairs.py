"""Compact mappings for a simulated round's outcome: when models arrived, and which were missing.

They are keyed by pairs of slots, but stay small if thousands of nodes average the same models.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass
from typing import NamedTuple

Pair = tuple[int, int]
"""Two slots or two nodes; in ``Step.arrivals``, (receiving slot, sending slot)."""

MissingEdge = tuple[int, int, int]
"""(receiving slot, round t, sending slot): a model of round t that a slot had to mix without."""


class Average(NamedTuple):
    """The time at which a slot had an average, and the slots whose models are in it."""

    seconds: float
    slots: Set[int]


@dataclass(frozen=True, slots=True, eq=False)
class ArrivalTimes(Mapping[Pair, float]):
    """``Step.arrivals``: a model arrived with the reader's average, or at its ``direct`` time."""

    direct: Mapping[Pair, float]
    averages: Mapping[int, Average]

    def __getitem__(self, pair: Pair) -> float:
        match pair:
            case (reader, source) if reader in self.averages:
                average = self.averages[reader]
                if source not in average.slots:
                    raise KeyError(pair)
                return average.seconds
        return self.direct[pair]

    def __iter__(self) -> Iterator[Pair]:
        yield from self.direct
        for reader, average in self.averages.items():
            yield from ((reader, source) for source in sorted(average.slots))

    def __len__(self) -> int:
        return len(self.direct) + sum(len(average.slots) for average in self.averages.values())


@dataclass(frozen=True, slots=True, eq=False)
class MissingEdges(Mapping[MissingEdge, str]):
    """``Step.missing``: the models of one round that slots had to mix without, and the reasons."""

    round: int
    by_reader: Mapping[int, Mapping[int, str]]
    """Receiving slot -> sending slot -> the reason. Readers of one average share one mapping."""

    def __getitem__(self, edge: MissingEdge) -> str:
        match edge:
            case (reader, self.round, source) if source in self.by_reader.get(reader, ()):
                return self.by_reader[reader][source]
        raise KeyError(edge)

    def __iter__(self) -> Iterator[MissingEdge]:
        for reader, sources in self.by_reader.items():
            yield from ((reader, self.round, source) for source in sources)

    def __len__(self) -> int:
        return sum(map(len, self.by_reader.values()))

    def __repr__(self) -> str:
        return repr(dict(self))
