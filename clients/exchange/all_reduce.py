"""Exact averages in parts: each node of a group averages one part of the models for all others.

See :mod:`.arrays.parts` for the idea. A node publishes its half-step model in parts, each for
the node that averages it. When these nodes start the next round, they fetch their part of all
models, publish its average, and fetch the other averages.

The result is the same as with whole models, except for rounding. If another node has averaged its
part from other models than this one, this one averages that part itself. If its own model is
missing, if different models are missing in different parts, if only some models tie a large array,
or if a training has changed integers that are averaged, it fetches all parts of each model.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from ...server_free.arrays import parts
from ...server_free.arrays.mixing import mix
from ...server_free.arrays.models import LazyModel, Model, metadata_of, with_metadata
from ...server_free.arrays.parts import Array
from ...server_free.arrays.roles import Handling
from ...server_free.compression import Codec
from ...server_free.compression.encoding import rounded_names
from ...server_free.messages import OTHER_MODELS, OWN_MODEL
from ...server_free.peers.types import Kind, Missing, ModelId
from ...server_free.plans import VACANT, in_turn
from . import ties
from .averaging import Averaging, Mixed, Publication
from .fetcher import Fetcher, NotArrived

ABSENT = "absent"
"""Name of the metadata with the slots whose models are not in an average."""

INTEGERS = "integers"
"""Name of the metadata that marks a model with changed integers, which are in only one part."""


@dataclass(frozen=True, slots=True)
class _Reduced:
    """The ``average`` of one part over the models that arrived; the others are ``absent``.

    ``rounded`` are the names of the tensors that any of their holders has compressed, and ``tied``
    those that all of them have tied. ``left_out`` are those that any of them has not sent.
    ``has_integers`` is True if any has the mark ``INTEGERS``.
    """

    average: Model
    absent: NotArrived
    rounded: set[str]
    tied: ties.Ties
    left_out: set[str]
    has_integers: bool


@dataclass(slots=True)
class AllReduce:
    """An :class:`.Averaging` in parts, which falls back on ``whole`` if the parts disagree."""

    fetcher: Fetcher
    whole: Averaging

    def encode(self, slot: int, round: int, h: Model) -> tuple[list[Publication], Model]:
        """Return the parts of a half-step model, and the model that readers see."""
        fetcher = self.fetcher
        messages: list[Publication] = []
        decoded_parts: dict[parts.Part, Model] = {}
        is_rounded = False
        handling = fetcher.options.roles.handling(h, fetcher.validator.frozen.arrays)
        signature = fetcher.validator.signature
        tied = ties.notable(handling.tied, signature)
        left_out = ties.left_out(tied, signature)
        handling = _for_parts(handling, left_out, Codec(fetcher.options.codec))
        roles = fetcher.options.roles
        has_integers = not all(roles.is_unchanged(n, h[n]) for n in roles.averaged_integers(h))
        for part_slot in fetcher.parts.group(slot, round):
            part = fetcher.parts.part(round, part_slot, owner=slot)
            content = {name: one for name, one in part.of(h).items() if name not in left_out}
            number = part.number(slot, fetcher.plan.num_slots)
            message, decoded = fetcher.validator.compressor.encode(
                number, round, content, whole=True, handling=handling
            )
            decoded_parts[part] = decoded
            is_rounded |= decoded is not content
            message = ties.attach(message, tied, signature)
            if has_integers:
                message = with_metadata(message, **{INTEGERS: "1"})
            readers = {fetcher.plan.next_holder(part_slot, round)} - {fetcher.node, VACANT}
            messages.append(
                Publication(ModelId(round, part_slot, fetcher.node, Kind.PART), message, readers)
            )
        return messages, LazyModel(partial(_joined, decoded_parts, tied)) if is_rounded else h

    def average(self, slot: int, round: int) -> Mixed:
        """Return the average of the group; the next holders of its other slots must do the same."""
        average = self._in_parts(slot, round)
        if average is None:
            return self.whole.average(slot, round)
        if self.fetcher.plan.algorithm.own:
            average = dict(self.fetcher.private(slot, round, average)) | average
        return Mixed(average, round + 1)

    def _in_parts(self, slot: int, round: int) -> dict[str, np.ndarray] | None:
        """Return the mixed model if the group can average in parts, else None."""
        fetcher = self.fetcher
        reduced = self._reduce(slot, round)
        absent = reduced.absent
        fetcher.report_dead_nodes(absent)
        if reduced.has_integers or not reduced.left_out <= reduced.tied.keys():
            return None  # the other nodes see the same notes, so they do not use its average either
        average = self._gather(slot, round, reduced.average, absent)
        if average is None:
            return None
        ties.restore(average, reduced.tied)
        if not absent:
            return average
        if fetcher.examples.is_weighted:
            fetcher.record_missing(absent, slot, OTHER_MODELS)
            return average
        # The average is over the other models. The weight of the missing ones goes to the own slot.
        sources = fetcher.plan.row(slot, round)
        (holder,) = (source.node for source in sources if source.slot == slot)
        own = fetcher.fetch(ModelId(round, slot, holder))
        if isinstance(own, Missing):
            return None
        fetcher.record_missing(absent, slot, OWN_MODEL)
        share = len(absent) / len(sources)
        return mix({0: own, 1: average}, {0: share, 1: 1.0 - share}, 0, fetcher.options.roles)

    def _average_id(self, round: int, node: int) -> ModelId:
        """Return the id of the average that ``node`` computes when it mixes ``round``.

        It counts as a model of the next round. The node may have joined after this one had ended,
        and its peer would say that no more models of it will come.
        """
        return ModelId(round + 1, 0, node, Kind.AVERAGE)

    def _reduce(self, slot: int, round: int) -> _Reduced:
        """Average the part of ``slot`` for the whole group, and publish the result.

        Returns the average as all nodes see it, with the own bool and integer tensors.
        """
        fetcher = self.fetcher
        reduced = self._reduced(slot, round, slot)
        average, rounded = reduced.average, reduced.rounded
        left_out = {name: one for name, one in reduced.tied.items() if name in reduced.left_out}
        floats = {n: a for n, a in average.items() if a.dtype.kind in "fc" and n not in left_out}
        # An algorithm with state would keep this error, which the other nodes cannot know.
        exact = frozenset(
            floats if fetcher.plan.algorithm.keeps_errors else floats.keys() - rounded
        )
        handling = Handling(exact, fragile=fetcher.handling(floats).fragile)
        message, seen = fetcher.validator.compressor.encode(
            slot, round, floats, whole=True, handling=handling
        )
        message = ties.attach(message, left_out, fetcher.validator.signature)
        readers = {
            fetcher.plan.next_holder(other, round) for other in fetcher.parts.group(slot, round)
        }
        others = readers - {fetcher.node, VACANT}
        fetcher.link.publish(
            self._average_id(round, fetcher.node),
            with_metadata(message, **{ABSENT: _slots(reduced.absent)}),
            others,
        )
        return replace(reduced, average={**average, **seen})

    def _gather(
        self, slot: int, round: int, own: Model, absent: NotArrived
    ) -> dict[str, Array] | None:
        """Return the whole average, from the ``own`` part and those that the others publish.

        ``own`` and ``absent`` are the result of :meth:`_reduce`. Returns None if the slot's own
        model is absent, or if other models are absent in other parts.
        """
        fetcher = self.fetcher
        if any(source.slot == slot for source, _ in absent):
            return None
        average = parts.empty(fetcher.validator.signature)
        fetcher.parts.part(round, slot, owner=slot).write(own, average)
        left = [
            one.slot for one in in_turn(fetcher.plan.row(slot, round), slot) if one.slot != slot
        ]
        holders = {other: fetcher.plan.next_holder(other, round) for other in left}
        ids = {s: self._average_id(round, node) for s, node in holders.items() if node != VACANT}
        answers = fetcher.link.fetch_each(list(ids.values()), fetcher.timeouts)
        for (other, id), answer in zip(ids.items(), answers, strict=True):
            part = fetcher.parts.accept(replace(id, round=round), answer, other)
            if isinstance(part, Missing) or isinstance(answer, Missing):
                continue
            if metadata_of(answer).get(ABSENT) != _slots(absent):
                continue  # it was averaged from other models
            fetcher.parts.part(round, other).write(part, average)
            fetcher.parts.surplus[id.node] += 1
            left.remove(other)
        for other in left:
            reduced = self._reduced(slot, round, other)
            if _slots(reduced.absent) != _slots(absent):
                return None
            fetcher.parts.part(round, other).write(reduced.average, average)
        return average

    def _reduced(self, slot: int, round: int, part_slot: int) -> _Reduced:
        """Fetch one part of all models that ``slot`` mixes, and average it."""
        fetcher = self.fetcher
        sources, absent = in_turn(fetcher.plan.row(slot, round), part_slot), NotArrived()
        wanted = [ModelId(round, part_slot, source.node, Kind.PART) for source in sources]
        own = fetcher.latest.parts if fetcher.latest else {}
        remote = fetcher.link.fetch_each([id for id in wanted if id not in own], fetcher.timeouts)
        answers = (own[id] if id in own else next(remote) for id in wanted)
        # Without an own slot, the others share the weight of the absent models.
        mixture = fetcher.examples.mixture(VACANT, is_exact=True, in_parts=True)
        rounded: set[str] = set()
        has_integers = False
        signature, notes = fetcher.validator.signature, list[ties.Ties]()
        counters: dict[str, Array] = {}  # they come with the own part, also if it has no weight
        for source, answer in zip(sources, answers, strict=True):
            id = ModelId(round, source.slot, source.node)
            part = fetcher.parts.accept(id, answer, part_slot, owner=source.slot)
            if isinstance(part, Missing):
                absent.append((source, part))
            else:
                mixture.add(source.slot, part, source.weight)
                if not isinstance(answer, Missing):
                    rounded |= rounded_names(answer)
                    has_integers |= INTEGERS in metadata_of(answer)
                    notes.append(ties.noted(answer, signature))
                counters |= {name: one for name, one in part.items() if one.dtype.kind in "biu"}
        tied = ties.common(notes, signature)
        left_out = {name for note in notes for name in ties.left_out(note, signature)}
        return _Reduced(counters | mixture.finish(), absent, rounded, tied, left_out, has_integers)


def _for_parts(handling: Handling, left_out: set[str], codec: Codec) -> Handling:
    """Return what the codec must observe for the slices of a model."""
    # Tied arrays are cut in different places, so they cannot be rounded alike.
    pairs = [
        one for one in handling.tied.items() if not codec.sends_updates or one[0] not in left_out
    ]
    exact = handling.exact.union(*pairs)
    if codec.sends_updates:  # an update of zeros keeps the bits of a frozen array
        return Handling(exact, handling.unchanged, handling.fragile)
    return Handling(exact | handling.unchanged, fragile=handling.fragile)


def _joined(contents: dict[parts.Part, Model], tied: ties.Ties) -> Model:
    """Return the model that has these parts."""
    model = parts.empty(next(iter(contents)).whole)
    for part, content in contents.items():
        part.write(ties.with_zeros(content, part.signature()), model)
    ties.restore(model, tied)
    return model


def _slots(absent: NotArrived) -> str:
    """Return the slots of the absent models as text, to compare them."""
    return ",".join(str(slot) for slot in sorted(source.slot for source, _ in absent))
