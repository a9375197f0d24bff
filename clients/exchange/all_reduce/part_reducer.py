"""The sum of one part over the models of a cell, from those models or from the sums of its cells.

A sum is the weighted mean of its models. Its notes say which ones it lacks and, since most nodes
read few of the models themselves, what a typical one has noted.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from statistics import mode

from msgspec import structs

from flwr_gossip.clients.exchange import ties
from flwr_gossip.clients.exchange.accumulator import (
    Accumulator,
    mean_examples,
    mean_late_share,
    new_mixture,
)
from flwr_gossip.clients.exchange.fallback import report_dead_nodes
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.clients.exchange.metadata import NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.model_parts import ModelParts, ReduceGroup
from flwr_gossip.clients.exchange.validator import ValidModel, received_metadata_in
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.trees import Subgroup
from flwr_gossip.server_free.messages import NO_ANSWER, ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Source, in_fetch_order

_WITNESSES = 3
"""The typical models that a sum names: several, so that a reader whose own differs is outvoted."""


@dataclass(frozen=True, slots=True)
class Attempt:
    """One pass through the trees, for the parts in ``part_indices`` and ``without`` some slots.

    ``takes_part`` tells whether another node makes the same attempt, so that it can be waited for.
    ``one_tree`` replaces the team's trees.
    """

    number: int
    part_indices: Sequence[int]
    without: frozenset[int] = frozenset()
    takes_part: Callable[[int], bool] = lambda node: True
    one_tree: Subgroup | None = None


@dataclass(slots=True)
class PartReducer:
    """Adds up parts for the node that mixes ``slot``, and remembers what it learns on the way."""

    reduce_group: ReduceGroup
    slot: int
    peer_client: PeerClient
    parts: ModelParts
    options: ExchangeOptions
    fetcher: Fetcher
    received_metadata: ReceivedMetadata = NOTHING_RECEIVED
    """The notes of the models of which this node has read a part."""
    not_arrived: dict[int, Missing] = field(default_factory=dict)
    """Slot -> why a part of its model has not arrived here."""
    transfers: Counter[int] = field(default_factory=Counter)
    """Holder -> its messages that have arrived."""
    _rest: Model | None = None  # the bool and integer tensors of the slot's own model

    def over(self, cell: Subgroup, place: int, attempt: Attempt) -> ValidModel:
        """Return a part's sum over a cell."""
        (found,) = self.each_over(cell, [place], attempt, {})
        return found

    def each_over(
        self, cell: Subgroup, places: Sequence[int], attempt: Attempt, own: dict[int, ValidModel]
    ) -> Iterator[ValidModel]:
        """Yield the sums of these parts over a cell.

        Their terms are asked for together, so the line is not idle while the last term of one part
        arrives. ``own`` is part -> this node's sum over one of the children; used ones are removed.
        """
        if cell.children:
            asked = {place: self._child_owners(cell, place, attempt) for place in places}
            wanted = [(node, at, child) for at in places for child, node in asked[at].items()]
            sums = self.fetch(wanted, attempt)
            for place in places:
                yield self._of_sums(cell, place, attempt, own.pop(place, None), asked[place], sums)
            return
        slots = self.reduce_group.slots
        parts = [(one, slots[at]) for at in places for one in self._sources(cell, at, attempt)]
        answers = self.fetcher.fetch_parts(parts, self.reduce_group.round)
        for place in places:
            yield self._of_models(cell, place, attempt, answers)

    def alike(
        self, cell: Subgroup, sums: dict[int, ValidModel], attempt: Attempt
    ) -> dict[int, ValidModel]:
        """Return part -> its sum over a cell, without the models that any of these sums lacks."""
        while True:  # each turn but the last finds further missing models
            lacking = {place: set(one.metadata.missing_slots or ()) for place, one in sums.items()}
            missing = frozenset[int]().union(*lacking.values())
            places = [place for place in sums if lacking[place] != missing]
            if not places:
                return sums
            again = replace(attempt, without=attempt.without | missing)
            sums = sums | {place: self.over(cell, place, again) for place in places}

    def fetch(
        self,
        wanted: Sequence[tuple[int, int, Subgroup]],
        attempt: Attempt,
        into: Model | None = None,
    ) -> Iterator[tuple[ValidModel | None, Model]]:
        """Yield the valid sum and its message for each node, part and cell; else None.

        The parts may be received ``into`` their places in a whole model, whether valid or not.
        """
        team = self.reduce_group
        ids = [team.sum_id(node, place, cell, attempt.number) for node, place, cell in wanted]
        parts = [self.parts.part(team.round, team.slots[place]) for _, place, _ in wanted]
        signatures = [part.signature() for part in parts]
        views = {id: part.of(into) for id, part in zip(ids, parts, strict=True)} if into else {}
        answers = self.fetcher.fetch_sums(ids, signatures, team.round, views)
        for (node, _, cell), (answer, message) in zip(wanted, answers, strict=True):
            if isinstance(answer, ValidModel):
                self.transfers[node] += 1
                yield (answer if self._is_over(cell, answer.metadata) else None), message
                continue
            if answer.kind in NO_ANSWER:  # else each of its sums would cost a timeout
                report_dead_nodes(self.peer_client, [(Source(0, node, 0.0), answer)])
            yield None, message

    def rest_of(self, slot: int) -> Model | None:
        """Return the bool and integer tensors of a slot's model, or None if they do not arrive."""
        if slot == self.slot and self._rest is not None:
            return self._rest
        round = self.reduce_group.round
        id = ModelId(round, slot, self.parts.plan.active(round)[slot])
        answer = self.fetcher.with_counters(id)
        self.received_metadata |= received_metadata_in(answer)
        if isinstance(answer, Missing):
            return None
        self.transfers[id.node] += 1
        return _without_floats(answer.model)

    def _child_owners(self, cell: Subgroup, place: int, attempt: Attempt) -> dict[Subgroup, int]:
        """Return child -> the other node that is asked for its sum, if there is one."""
        owners = {child: self.reduce_group.owner(child, place) for child in cell.children}
        return {
            child: owner
            for child, owner in owners.items()
            if owner not in (VACANT, self.peer_client.context.node) and attempt.takes_part(owner)
        }

    def _of_sums(
        self,
        cell: Subgroup,
        place: int,
        attempt: Attempt,
        own: ValidModel | None,
        asked: Collection[Subgroup],
        answers: Iterator[tuple[ValidModel | None, Model]],
    ) -> ValidModel:
        """Add up the sums of a cell's children; the next ``answers`` are for those ``asked``."""
        team, node = self.reduce_group, self.peer_client.context.node
        terms = self._new_terms()
        for child in cell.children:
            found = own if team.owner(child, place) == node else None
            if child in asked:
                found, _ = next(answers)
            if found is None or self._has_any(found, child, attempt.without):
                found = self.over(child, place, attempt)
            terms.add_sum(found, len(child.members))
        return terms.finish(team.sum_id(node, place, cell, attempt.number))

    def _sources(self, cell: Subgroup, place: int, attempt: Attempt) -> list[Source]:
        """Return the models of a cell that count, in the order in which a part of them is added."""
        active = self.parts.plan.active(self.reduce_group.round)
        slots = self.reduce_group.slots[cell.members.start : cell.members.stop]
        sources = in_fetch_order(
            tuple(Source(slot, active[slot], 1.0 / len(slots)) for slot in slots),
            slots[place % len(slots)],
        )
        return [source for source in sources if source.slot not in attempt.without]

    def _of_models(
        self, cell: Subgroup, place: int, attempt: Attempt, answers: Iterator[ValidModel | Missing]
    ) -> ValidModel:
        """Add up a part of a cell's models, which are the next ``answers``."""
        team = self.reduce_group
        part_slot, slots = team.slots[place], team.slots[cell.members.start : cell.members.stop]
        terms = self._new_terms()
        terms.missing.update(attempt.without.intersection(slots))
        not_arrived = []
        found: Iterable[tuple[Source, ValidModel | Missing]]
        found = zip(self._sources(cell, place, attempt), answers, strict=False)
        if self.parts.plan._averages(team.round):  # for the same bits as with whole models
            found = sorted(found, key=lambda pair: pair[0].slot)
        for source, answer in found:
            self.received_metadata |= received_metadata_in(answer)
            terms.add_model(source, answer)
            if isinstance(answer, Missing):
                not_arrived.append((source, answer))
                self.not_arrived.setdefault(source.slot, answer)
                continue
            self.transfers[source.node] += 1
            is_own = source.slot == self.slot
            if is_own and part_slot == self.parts.with_rest(self.slot, team.round):
                self._rest = _without_floats(answer.model)
        report_dead_nodes(self.peer_client, not_arrived)
        return terms.finish(team.sum_id(self.peer_client.context.node, place, cell, attempt.number))

    def _new_terms(self) -> _Terms:
        is_periodic = self.parts.plan._averages(self.reduce_group.round)
        # Without an own slot, the others share the weight of the missing models.
        mixture = new_mixture(
            self.options, VACANT, is_exact=True, in_parts=True, is_periodic=is_periodic
        )
        return _Terms(Accumulator(mixture), self.parts.signature, len(self.reduce_group.slots))

    def _has_any(self, found: ValidModel, cell: Subgroup, slots: frozenset[int]) -> bool:
        """Return whether a sum over a cell has the model of one of these slots."""
        unwanted = slots.difference(found.metadata.missing_slots or ())
        return any(self.reduce_group.member(slot) in cell.members for slot in unwanted)

    def _is_over(self, cell: Subgroup, notes: ModelMetadata) -> bool:
        """Return whether the notes can be those of a sum over a cell."""
        if notes.missing_slots is None or (self.options.weighted_by and notes.examples is None):
            return False
        missing = set(notes.missing_slots)
        slots = set(self.reduce_group.slots[cell.members.start : cell.members.stop])
        is_sorted = notes.missing_slots == tuple(sorted(missing))
        has_witnesses = 0 < len(notes.witnesses) <= _WITNESSES
        is_inside = missing <= slots and set(notes.witnesses) <= slots - missing
        return is_sorted and has_witnesses and is_inside


@dataclass(slots=True)
class _Terms:
    """Adds up parts of models, or sums of them, in a group of ``size`` slots."""

    sum: Accumulator
    signature: Signature
    size: int
    missing: set[int] = field(default_factory=set)
    _failed: set[int] = field(default_factory=set)
    _added: list[tuple[ValidModel, int]] = field(default_factory=list)
    """Each term without its arrays, and the number of models in it."""

    def add_model(self, source: Source, answer: ValidModel | Missing) -> None:
        if isinstance(answer, Missing):
            self.missing.add(source.slot)
            if answer.kind == FAILED:
                self._failed.add(source.slot)
        else:
            notes = structs.replace(answer.metadata, witnesses=(source.slot,))
            self._add(source, structs.replace(answer, metadata=notes), 1)

    def add_sum(self, found: ValidModel, num_slots: int) -> None:
        missing = found.metadata.missing_slots or ()
        self.missing.update(missing)
        self._failed.update(set(missing).intersection(found.metadata.failed_slots))
        if count := num_slots - len(missing):
            self._add(Source(len(self._added), found.id.node, count / self.size), found, count)

    def finish(self, id: ModelId) -> ValidModel:
        added = [one for one, _ in self._added]
        tied = ties.common([one.metadata.tied for one in added], self.signature)
        left_out = {
            name for one in added for name in ties.omitted_ties(one.metadata.tied, self.signature)
        }
        notes = structs.replace(
            _typical([one.metadata for one in added]),
            examples=mean_examples((one.metadata, count) for one, count in self._added),
            late_share=mean_late_share((one.metadata, count) for one, count in self._added),
            tied=tied,
            needs_whole=any(one.metadata.needs_whole for one in added)
            or not left_out <= tied.keys(),
            missing_slots=tuple(sorted(self.missing)),
            failed_slots=tuple(sorted(self._failed)),
        )
        base = next((one.base for one in added if one.base), None)
        rounded = frozenset(name for one in added for name in one.rounded)
        return ValidModel(id, self.sum.finish(), notes, base, rounded)

    def _add(self, source: Source, term: ValidModel, count: int) -> None:
        # Only the arrays of the signature were validated, and a part has no others.
        names = (spec.name for spec in self.signature if spec.name in term.model)
        floats = {name: term.model[name] for name in names if term.model[name].dtype.kind in "fc"}
        self.sum.add(source, structs.replace(term, model=floats))
        self._added.append((structs.replace(term, model={}), count))


def witnessed(notes: ModelMetadata, round: int, holders: Sequence[int]) -> ReceivedMetadata:
    """Return what the notes of a sum say about its typical models; ``holders`` is by slot."""
    typical = ModelMetadata(
        examples=notes.examples, is_trained=notes.is_trained, names=notes.names, start=notes.start
    )
    return ReceivedMetadata(
        {ModelId(round, slot, holders[slot]): typical for slot in notes.witnesses}
    )


def _typical(terms: Sequence[ModelMetadata]) -> ModelMetadata:
    """Return the names and the start that most trained terms have, with some of their slots."""
    trained = [one for one in terms if one.is_trained] or terms
    votes = [(one.names, one.start) for one in trained for _ in one.witnesses]
    if not votes:
        return ModelMetadata()
    names, start = mode(votes)
    alike = [one for one in trained if (one.names, one.start) == (names, start)]
    alike.sort(key=lambda one: not one.examples)
    slots = [slot for one in alike for slot in one.witnesses][:_WITNESSES]
    return ModelMetadata(
        is_trained=alike[0].is_trained, names=names, start=start, witnesses=tuple(slots)
    )


def _without_floats(part: Model) -> Model:
    """Return copies, since a view would keep its whole message in memory."""
    return {name: one.copy() for name, one in part.items() if one.dtype.kind not in "fc"}
