"""Exact averages in parts: each node of a group averages one part of the models for all others.

See :mod:`...server_free.arrays.parts` for the idea. A node publishes its half-step model in parts,
each for the node that averages it. When these nodes start the next round, they fetch their part of
all models, publish its average, and fetch the other averages.

The result is the same as with whole models, except for rounding. If another node has averaged its
part from other models than this one, this one averages that part itself. If its own model is
missing, if different models are missing in different parts, if only some models tie a large array,
or if a training has changed integers that are averaged, it fetches all parts of each model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from ...server_free.arrays import parts
from ...server_free.arrays.mixing import mix
from ...server_free.arrays.models import LazyModel, Model
from ...server_free.arrays.parts import Array
from ...server_free.arrays.roles import Handling
from ...server_free.compression import Base, Compressor
from ...server_free.messages import OTHER_MODELS, OWN_MODEL, ExchangeOptions, Replacement
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import Kind, Missing, ModelId, Traffic
from ...server_free.plans import VACANT, Plan, in_turn
from . import ties
from .averaging import Mixed, SentModel
from .fallback import NotArrived, missing_models, report_dead_nodes
from .fetched_sum import Sum, new_mixture
from .fetcher import Fetcher
from .model_parts import ModelParts, average_id, in_models
from .notes import Heard, Notes
from .publisher import Outgoing, Publication, Publisher
from .validator import Received
from .whole_models import WholeModels


@dataclass(frozen=True, slots=True)
class _Reduced:
    """The average of one part over the models that arrived."""

    average: Model
    missing: NotArrived
    heard: Heard
    base: Base | None
    """That of the first update among them, to which the average is sent as an update too."""
    rounded: set[str]
    """The arrays that any of their holders has compressed."""
    tied: ties.Ties
    """The ties that all of them have."""
    left_out: set[str]
    """The tied arrays that any of them has not sent."""
    has_integers: bool
    """True if any of them has that note."""


@dataclass(frozen=True, slots=True)
class AllReduce:
    """An :class:`.Averaging` in parts, for the groups that average exactly.

    ``whole`` serves all other slots and the evaluations, and steps in if the parts disagree.
    """

    plan: Plan
    link: PeerClient
    parts: ModelParts
    options: ExchangeOptions
    compressor: Compressor
    fetcher: Fetcher
    publisher: Publisher
    whole: WholeModels
    _averages: Counter[int] = field(default_factory=Counter)  # fetched ones, by holder

    def publish(self, slot: int, round: int, h: Model, private: Model, notes: Notes) -> SentModel:
        """Publish each part of the model for the node that averages it."""
        if not self.parts.group(slot, round):
            return self.whole.publish(slot, round, h, private, notes)
        return self.publisher.publish(slot, round, h, private, notes, self._encode)

    def publish_failure(self, slot: int, round: int, untrained: Model, notes: Notes) -> None:
        """Publish a notice in the place of each part."""
        self.publisher.publish_failure(slot, round, untrained, notes)

    def average(self, slot: int, round: int, trains: bool) -> Mixed:
        """Return the average of the group; the next holders of its other slots must do the same."""
        if not (trains and self.parts.group(slot, round)):
            return self.whole.average(slot, round, trains)
        reduced = self._published(slot, round, self._reduced(slot, round, slot))
        report_dead_nodes(self.link, reduced.missing)
        mixed = self._in_parts(slot, round, reduced)
        heard = reduced.heard
        del reduced  # whole models need the memory
        if mixed is None:
            mixed = self.whole.sum_of(slot, round, reader_slot=slot)
            return replace(mixed, heard=heard | mixed.heard)
        private = self.fetcher.private(slot, round, mixed.model)
        return replace(mixed, model=dict(private) | mixed.model) if private else mixed

    def counted(self, traffic: Traffic) -> Traffic:
        """Return the traffic in which a holder's part and its average count as one model."""
        return in_models(traffic, self._averages)

    def _encode(
        self, slot: int, round: int, h: Model, notes: Notes, bases: Mapping[int, Base]
    ) -> Outgoing:
        roles, signature = self.options.roles, self.parts.signature
        node = self.link.context.node
        handling = roles.handling(h, notes.frozen)
        tied = ties.notable(handling.tied, signature)
        left_out = ties.left_out(tied, signature)
        handling = self.compressor.for_slices(handling, left_out)
        has_integers = not all(roles.is_unchanged(n, h[n]) for n in roles.averaged_integers(h))
        publications = []
        decoded: dict[parts.Part, Model] = {}
        is_rounded = False
        for part_slot in self.parts.group(slot, round):
            part = self.parts.part(round, part_slot, owner=slot)
            content = {name: one for name, one in part.of(h).items() if name not in left_out}
            number = part.number(slot, self.plan.num_slots)
            encoded = self.compressor.encode(
                number, round, content, whole=True, handling=handling, base=bases.get(part_slot)
            )
            decoded[part] = encoded.seen
            is_rounded |= encoded.seen is not content
            readers = {self.plan.next_holder(part_slot, round)} - {node, VACANT}
            id = ModelId(round, part_slot, node, Kind.PART)
            publications.append(Publication(id, encoded.message, readers))
        seen = LazyModel(partial(_joined, decoded, tied)) if is_rounded else h
        notes = replace(notes, tied=tied, has_integers=has_integers)
        return Outgoing(publications, notes, seen, residual={})  # such codecs need whole models

    def _in_parts(self, slot: int, round: int, reduced: _Reduced) -> Mixed | None:
        """Return the mixed model if the group can average in parts, else None."""
        if reduced.has_integers or not reduced.left_out <= reduced.tied.keys():
            return None  # the other nodes see the same notes, so they do not use its average either
        average = self._gather(slot, round, reduced)
        if average is None:
            return None
        ties.restore(average, reduced.tied)
        used = OTHER_MODELS
        if reduced.missing and not self.options.weighted_by:
            # The average is over the other models. The own slot gets the weight of missing ones.
            sources = self.plan.row(slot, round)
            (holder,) = (source.node for source in sources if source.slot == slot)
            own = self.fetcher.fetch(ModelId(round, slot, holder))
            if isinstance(own, Missing):
                return None
            share = len(reduced.missing) / len(sources)
            weights = {0: share, 1: 1.0 - share}
            average = mix({0: own.model, 1: average}, weights, 0, self.options.roles)
            used = OWN_MODEL
        missing = missing_models(reduced.missing, self.link.context.node, slot, Replacement(used))
        return Mixed(average, round + 1, missing=missing, heard=reduced.heard)

    def _published(self, slot: int, round: int, reduced: _Reduced) -> _Reduced:
        """Publish the average of the part of ``slot`` for the whole group.

        Returns it as all nodes see it, with the own bool and integer tensors.
        """
        node = self.link.context.node
        left_out = {name: one for name, one in reduced.tied.items() if name in reduced.left_out}
        floats = {
            name: array
            for name, array in reduced.average.items()
            if array.dtype.kind in "fc" and name not in left_out
        }
        exact = frozenset(floats)
        # An algorithm with state would keep this error, which the other nodes cannot know.
        if not self.plan.algorithm.keeps_errors:
            exact -= reduced.rounded
        fragile = self.compressor.handling(floats, self.options.roles).fragile
        handling = Handling(exact, fragile=fragile)
        encoded = self.compressor.encode(
            slot, round, floats, whole=True, handling=handling, base=reduced.base
        )
        notes = Notes(tied=left_out, missing_slots=_slots(reduced.missing))
        message = notes.attached_to(encoded.message, self.parts.signature)
        readers = {self.plan.next_holder(other, round) for other in self.parts.group(slot, round)}
        self.link.publish(average_id(round, node), message, readers - {node, VACANT})
        return replace(reduced, average={**reduced.average, **encoded.seen})

    def _gather(self, slot: int, round: int, own: _Reduced) -> dict[str, Array] | None:
        """Return the whole average, from the ``own`` part and those that the others publish.

        Returns None if the slot's own model is missing, or if other models are in other parts.
        """
        missing_slots = _slots(own.missing)
        if slot in missing_slots:
            return None
        average = parts.empty(self.parts.signature)
        self.parts.part(round, slot, owner=slot).write(own.average, average)
        left = [one.slot for one in in_turn(self.plan.row(slot, round), slot) if one.slot != slot]
        holders = {other: self.plan.next_holder(other, round) for other in left}
        holders = {other: node for other, node in holders.items() if node != VACANT}
        answers = self.fetcher.fetch_averages(holders, round)
        for other, answer in zip(holders, answers, strict=True):
            # Otherwise it was averaged from other models.
            if isinstance(answer, Received) and answer.notes.missing_slots == missing_slots:
                self.parts.part(round, other).write(answer.model, average)
                self._averages[answer.id.node] += 1
                left.remove(other)
        for other in left:
            reduced = self._reduced(slot, round, other)
            if _slots(reduced.missing) != missing_slots:
                return None
            self.parts.part(round, other).write(reduced.average, average)
        return average

    def _reduced(self, slot: int, round: int, part_slot: int) -> _Reduced:
        """Fetch one part of all models that ``slot`` mixes, and average it."""
        sources = in_turn(self.plan.row(slot, round), part_slot)
        # Without an own slot, the others share the weight of the missing models.
        terms = Sum(new_mixture(self.options, VACANT, is_exact=True, in_parts=True))
        base = None
        rounded: set[str] = set()
        notes: list[Notes] = []
        counters: dict[str, Array] = {}  # they come with the own part, also if it has no weight
        answers = self.fetcher.fetch_parts(sources, round, part_slot)
        for source, part in zip(sources, answers, strict=True):
            if terms.add(source, part) and isinstance(part, Received):
                base = base or part.base
                rounded |= part.rounded
                notes.append(part.notes)
                counters |= {n: one for n, one in part.model.items() if one.dtype.kind in "biu"}
        signature = self.parts.signature
        return _Reduced(
            average=counters | terms.finish(),
            missing=terms.missing,
            heard=terms.heard,
            base=base,
            rounded=rounded,
            tied=ties.common([one.tied for one in notes], signature),
            left_out={name for one in notes for name in ties.left_out(one.tied, signature)},
            has_integers=any(one.has_integers for one in notes),
        )


def _joined(contents: dict[parts.Part, Model], tied: ties.Ties) -> Model:
    """Return the model that has these parts."""
    model = parts.empty(next(iter(contents)).whole)
    for part, content in contents.items():
        part.write(ties.with_zeros(content, part.signature()), model)
    ties.restore(model, tied)
    return model


def _slots(missing: NotArrived) -> tuple[int, ...]:
    return tuple(sorted(source.slot for source, _ in missing))
