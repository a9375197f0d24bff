"""Encodes a node's metrics in fixed point for a secure sum, and decodes the group's means.

The integers (*words*) form the *head* of the vector that each member of the group adds.

Each number becomes its weighted mean over the members. A second mean with other weights would show
too much: if all sites but one are equally large, the two give that one's value. The total of the
examples is divided evenly among the replies. If the project aggregates the metrics itself, so is
that of each integer metric, which keeps sums of counts right. A metric that is NaN, infinite or,
times its weight, above 1e42 at any member becomes NaN.

The members see the names of each other's metrics, the lengths of lists, and which values are
integers. Only metrics that all have are summed. The others stay at their node, as do texts and
arrays.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from flwr_gossip.server_free.messages import OLD_RESULT, PlainRecords

from .masks import MODULUS, signed
from .messages import MAX_WORDS, MOST_ABOUT_BYTES

ONE = 1 << 100
"""The fixed-point representation of 1 in a *word*, a wide integer of a vector's head."""

LARGEST = 2.0**140
"""The sum of any group's numbers up to this one fits into a word."""

MAX_NUMBERS = MAX_WORDS // 4 - 8
"""The limit on summed numbers, which take two words each. Further metrics stay at their node."""

_SCALAR = -1
_MAX_TEXT = MOST_ABOUT_BYTES // 4
"""The bytes for the names of a layout's records. Its entries get twice as many."""
_EXACT = 2**53
"""Larger means stay floats: their last digits are unknown, and Flower's integers have 64 bits."""


class Reply(NamedTuple):
    """The ``metrics`` that a function of the user has returned, and its ``records`` if wanted."""

    metrics: dict[str, Any]
    records: PlainRecords

    def blank(self, count_key: str) -> Reply:
        """Return a reply with the same records, in which there is only a count of 1."""
        records: PlainRecords = {}
        for key, (kind, _) in self.records.items():
            if kind == "metrics":
                records[key] = kind, {count_key: 1}
            elif kind == "config":
                records[key] = kind, {_OLD_COUNT[1]: 1} if key == OLD_RESULT else {}
        return Reply({count_key: 1}, records)


class Entry(NamedTuple):
    """A metric in a ``record`` (None for ``Reply.metrics``); ``length`` is -1 for a scalar."""

    record: str | None
    name: str
    length: Annotated[int, msgspec.Meta(ge=_SCALAR, le=MAX_NUMBERS)]

    @property
    def size(self) -> int:
        """The count of its numbers."""
        return 1 if self.length == _SCALAR else self.length


class MetricLayout(msgspec.Struct, frozen=True, array_like=True):
    """The form of a reply, without any of its values."""

    records: tuple[tuple[str, Literal["metrics", "config"]], ...] = ()
    entries: tuple[Entry, ...] = ()
    floats: frozenset[Entry] = frozenset()
    """The entries that are not integers."""

    def __post_init__(self) -> None:
        if (size := sum(entry.size for entry in self.entries)) > MAX_NUMBERS:
            raise ValueError(f"a layout has {size} numbers, above the limit of {MAX_NUMBERS}")

    @staticmethod
    def of(reply: Reply) -> MetricLayout:
        """Return the layout of the numbers in a reply, as far as they fit into a sum."""
        entries, floats = [], set()
        num_numbers = name_bytes = 0
        for (record, name), value in _values(reply).items():
            numbers = value if isinstance(value, list) else [value]
            if not all(type(n) is not bool and isinstance(n, int | float) for n in numbers):
                continue
            entry = Entry(record, name, len(value) if isinstance(value, list) else _SCALAR)
            full_name = f"{record}{name}"
            length = 2 * len(full_name.encode(errors="ignore")) + 32
            fits = num_numbers + entry.size <= MAX_NUMBERS and name_bytes + length <= 2 * _MAX_TEXT
            if fits and full_name.isprintable():
                num_numbers += entry.size
                name_bytes += length
                entries.append(entry)
                if not all(isinstance(number, int) for number in numbers):
                    floats.add(entry)
        return MetricLayout(tuple(_records(reply)), tuple(entries), frozenset(floats))

    @staticmethod
    def common(layouts: Sequence[MetricLayout]) -> MetricLayout:
        """Return the part that all layouts have, in the order of the first."""
        if not layouts:
            return MetricLayout()
        records = set(layouts[0].records).intersection(*(layout.records for layout in layouts))
        entries = set(layouts[0].entries).intersection(*(layout.entries for layout in layouts))
        keys = {None, *(key for key, _ in records)}
        return MetricLayout(
            tuple(record for record in dict.fromkeys(layouts[0].records) if record in records),
            tuple(
                e for e in dict.fromkeys(layouts[0].entries) if e in entries and e.record in keys
            ),
            frozenset[Entry]().union(*(layout.floats for layout in layouts)),
        )


@dataclass(frozen=True, slots=True)
class MetricSum:
    """The metrics of one sum; ``layout`` is common to all members with a real input."""

    count_key: str
    layout: MetricLayout = field(default_factory=MetricLayout)
    totals: bool = False
    """True if all integer metrics are counts, which keep their totals."""

    def words(
        self, reply: Reply | None, model_weight: float, weight: float, hides: bool
    ) -> tuple[int, ...]:
        """Return a member's head. Its metrics count only if it ``hides`` the others' inputs.

        A real input does, unlike a failed training's zeros. Such a member has all metrics of the
        layout.
        """
        values = _values(reply) if reply and hides else {}
        words = [_fixed(model_weight), _fixed(weight) if values else 0]
        for entry in self.layout.entries:
            value = values.get((entry.record, entry.name), [0] * entry.size)
            factor = 1 if self._is_count(entry) else weight
            for number in value if isinstance(value, list) else [value]:
                is_valid = abs(number) < LARGEST and abs(number * factor) < LARGEST
                product = round(Fraction(number) * Fraction(factor) * ONE) if is_valid else 0
                words += [product % MODULUS, int(factor > 0 and not is_valid)]
        return tuple(words)

    def weight(self, total: Sequence[int]) -> float:
        """Return the sum of the members' weights."""
        return total[0] / ONE

    def reply(self, total: Sequence[int], index: int, num_replies: int) -> Reply:
        """Return reply ``index`` of ``num_replies``, from the sum of the heads."""
        _, weight, *metric_words = total
        pairs = zip(metric_words[::2], metric_words[1::2], strict=True)
        metrics: dict[str, Any] = {}
        records: PlainRecords = {key: (kind, {}) for key, kind in self.layout.records}
        for entry in self.layout.entries:
            divisor = num_replies * ONE if self._is_count(entry) else weight
            sums = [next(pairs) for _ in range(entry.size)]
            means = [signed(s) / divisor if divisor and not bad else math.nan for s, bad in sums]
            numbers = self._typed(entry, means, (index + 0.5) / num_replies)
            values = metrics if entry.record is None else records[entry.record][1]
            values[entry.name] = numbers[0] if entry.length == _SCALAR else numbers
        return Reply(metrics, records)

    def withheld(self, reply: Reply) -> list[str]:
        """Return the names of the values in a reply that are not summed."""
        summed = {(entry.record, entry.name) for entry in self.layout.entries}
        arrays = [key for key, (kind, _) in reply.records.items() if kind == "arrays"]
        names = [name for record, name in _values(reply) if (record, name) not in summed]
        return list(dict.fromkeys([*names, *arrays]))

    def _is_count(self, entry: Entry) -> bool:
        return self._is_examples(entry) or (self.totals and entry not in self.layout.floats)

    def _is_examples(self, entry: Entry) -> bool:
        return entry.name == self.count_key or (entry.record, entry.name) == _OLD_COUNT

    def _typed(self, entry: Entry, means: list[float], offset: float) -> Sequence[float]:
        """Return means of integers as integers, if that loses nothing or they are counts.

        The replies' offsets are spread evenly from 0 to 1, so their counts have the true total.
        """
        if entry in self.layout.floats or not all(abs(mean) < _EXACT for mean in means):
            return means
        if self._is_examples(entry):
            return [max(math.floor(mean + offset), int(mean > 0)) for mean in means]
        if self.totals:
            return [math.floor(mean + offset) for mean in means]
        return [int(mean) for mean in means] if all(m.is_integer() for m in means) else means


_OLD_COUNT = (OLD_RESULT, "num_examples")


def _records(reply: Reply) -> Iterator[tuple[str, Literal["metrics", "config"]]]:
    name_bytes = 0
    for key, (kind, _) in reply.records.items():
        length = len(key.encode(errors="ignore")) + 16
        if kind != "arrays" and key.isprintable() and name_bytes + length <= _MAX_TEXT:
            name_bytes += length
            yield key, kind


def _values(reply: Reply) -> dict[tuple[str | None, str], Any]:
    by_record: dict[str | None, Mapping[str, Any]] = {None: reply.metrics}
    by_record |= {key: values for key, (kind, values) in reply.records.items() if kind != "arrays"}
    return {(key, name): v for key, values in by_record.items() for name, v in values.items()}


def _fixed(number: float) -> int:
    return round(Fraction(number) * ONE)
