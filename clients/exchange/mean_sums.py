"""Adds up the offered models along the trees of :mod:`...server_free.arrays.mean_trees`.

A sum is the weighted mean of its models, and notes which slots of its cell it lacks. If an owner
does not deliver a sum, its reader computes that one. The holder of the mean then makes all parts
agree: it adds the models that only some owners have missed, and leaves out of all parts those that
it cannot get itself. So the mean has the models that would have arrived there whole.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

from msgspec.structs import replace

from flwr_gossip.server_free.arrays import mean_trees
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE, NOBODY, Subgroup
from flwr_gossip.server_free.messages import ExchangeOptions, MeanParts, MeanTeam
from flwr_gossip.server_free.peers.types import Kind, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Source

from . import ties
from .accumulator import Accumulator, mean_examples, new_mixture
from .frozen import only_rounded
from .metadata import ModelMetadata
from .offers import Offers
from .validator import ValidModel

_LEVELS = 8
_ORDERS = 1 << 32


class Mean(NamedTuple):
    """The mean of the mixed models of some slots."""

    model: Model
    slots: list[int]
    parts: MeanParts = ()  # none if the holder had to compute any in the place of its owner


class _Term(NamedTuple):
    """A part of the mean of the models of some slots; it has no arrays if there are none."""

    slots: frozenset[int]
    model: Model
    notes: ModelMetadata
    stored_as: ModelId | None = None


@dataclass
class MeanSums:
    """One node's work on one mean."""

    mean_group: MeanTeam
    offers: Offers
    options: ExchangeOptions
    _lost: set[int] = field(default_factory=set)  # the slots of which a part has not arrived here

    def add_up(self) -> None:
        """Compute and store the sums that this node owns, from the lowest level upwards."""
        for cell, place in self._owned():
            found = self._computed(cell, place)
            missing = tuple(sorted(set(self._slots(cell)) - found.slots))
            notes = replace(found.notes, missing_slots=missing)
            self.offers.store(place, ValidModel(self._id(cell, place), found.model, notes))

    def decline(self) -> None:
        """Leave these sums to their readers."""
        self.offers.decline([self._id(cell, place) for cell, place in self._owned()])

    def mean(self) -> Mean:
        """Return the mean of the models that arrive; call :meth:`add_up` first."""
        found: dict[int, _Term] = {}
        pending = list(self.offers.part_indices)
        while pending:
            sums = self._sums([(self._top, place) for place in pending])
            for place in pending:
                found[place] = self._completed(next(sums), place)
            pending = [place for place, one in found.items() if one.slots & self._lost]
        slots = sorted(found[0].slots)
        if not slots:
            return Mean({}, [])
        id = ModelId(self.offers.round, 0, self._node, Kind.MEAN)
        parts = [ValidModel(id, one.model, one.notes) for one in found.values()]
        stored = tuple((at.node, at.slot) for one in found.values() if (at := one.stored_as))
        found.clear()
        is_stored = len(stored) == len(parts)
        return Mean(self.offers.joined(parts), slots, stored if is_stored else ())

    @property
    def _node(self) -> int:
        return int(self.offers.peer_client.context.node)

    @cached_property
    def _nodes(self) -> list[int]:
        """Member -> its node."""
        active = self.offers.plan.active(self.offers.round)
        return [active[slot] for slot in self.mean_group.slots]

    @cached_property
    def _top(self) -> Subgroup:
        adders, known = set(self.mean_group.adders), self.options.sharing.speeds
        speeds = tuple(known.get(node, 1.0) if node in adders else 0.0 for node in self._nodes)
        return mean_trees.tree(speeds, self.offers.num_parts)

    def _slots(self, cell: Subgroup) -> list[int]:
        return self.mean_group.slots[cell.members.start : cell.members.stop]

    def _owned(self) -> Iterator[tuple[Subgroup, int]]:
        if self._node not in self._nodes:
            return
        member = self._nodes.index(self._node)
        for cell in self._top.path(member):
            yield from ((cell, place) for place, one in enumerate(cell.owners) if one == member)

    def _id(self, cell: Subgroup, place: int) -> ModelId:
        """Return the id of an owner's sum. Number 0 is that of the mean itself."""
        # A round may have several means, also in several runs, and each has an order of its own.
        context = self.offers.peer_client.context
        order = context.run_no * _ORDERS + context.members.version
        number = 1 + (order * _LEVELS + cell.level) * MAX_SUBGROUP_SIZE + place
        return ModelId(self.offers.round, number, self._nodes[cell.owners[place]], Kind.MEAN)

    def _sums(self, wanted: Sequence[tuple[Subgroup, int]]) -> Iterator[_Term]:
        """Yield the sum for each cell and place: that of its owner, or else one computed here."""
        asked = [(cell, place) for cell, place in wanted if self._has_owner(cell, place)]
        answers = self.offers.fetch([(self._id(cell, place), place) for cell, place in asked])
        for cell, place in wanted:
            found = self._valid(cell, next(answers)) if (cell, place) in asked else None
            yield self._computed(cell, place) if found is None else found

    def _has_owner(self, cell: Subgroup, place: int) -> bool:
        owner = cell.owners[place]
        return owner != NOBODY and self.mean_group.slots[owner] not in self._lost

    def _valid(self, cell: Subgroup, answer: ValidModel | Missing) -> _Term | None:
        """Return an owner's answer if it is a sum over the cell, without any of the lost models."""
        if isinstance(answer, Missing) or answer.metadata.missing_slots is None:
            return None
        if self.options.weighted_by and answer.metadata.examples is None:
            return None
        slots = frozenset(self._slots(cell)).difference(answer.metadata.missing_slots)
        if not slots or slots & self._lost:
            return None
        return _Term(slots, answer.model, answer.metadata, answer.id)

    def _computed(self, cell: Subgroup, place: int) -> _Term:
        terms = self._new_terms()
        if not cell.children:
            self._add_models(terms, self._slots(cell), place, waits=True)
        for found in self._sums([(child, place) for child in cell.children]):
            terms.add(found)
        return terms.finish()

    def _completed(self, found: _Term, place: int) -> _Term:
        """Return a sum of the top cell with those further models that this node can get."""
        lacking = sorted(set(self.mean_group.slots) - found.slots - self._lost)
        if not lacking:
            return found
        terms = self._new_terms()
        terms.add(found)
        self._add_models(terms, lacking, place, waits=False)  # their owners have waited already
        return terms.finish()

    def _add_models(self, terms: _Terms, slots: Sequence[int], place: int, waits: bool) -> None:
        wanted = [slot for slot in slots if slot not in self._lost]
        answers = self.offers.fetch([(self.offers.id(one, place), place) for one in wanted], waits)
        for slot in wanted:
            answer = next(answers)
            counts = False
            if isinstance(answer, ValidModel):
                counts = terms.add(_Term(frozenset({slot}), answer.model, answer.metadata))
            if not counts:
                self._lost.add(slot)
            del answer  # before the next model is received

    def _new_terms(self) -> _Terms:
        in_parts = bool(self.offers.num_parts)
        is_periodic = self.offers.plan._averages(self.offers.round)
        mixture = new_mixture(
            self.options, VACANT, is_exact=True, in_parts=in_parts, is_periodic=is_periodic
        )
        id = ModelId(self.offers.round, 0, self._node, Kind.MEAN)
        return _Terms(
            Accumulator(mixture), id, self.offers.validator.signature, len(self.mean_group.slots)
        )


@dataclass(slots=True)
class _Terms:
    """Adds up models, or sums of them, for a mean of ``size`` slots.

    Bools and counters are those of the lowest slot.
    """

    sum: Accumulator
    id: ModelId
    signature: Signature
    size: int
    _added: list[_Term] = field(default_factory=list)  # without their arrays
    _frozen: Model = field(default_factory=dict)  # of the first term that has such arrays

    def add(self, term: _Term) -> bool:
        """Add a term, and return whether it counts."""
        if not term.slots:
            return False
        source = Source(min(term.slots), self.id.node, len(term.slots) / self.size)
        if not self.sum.add(source, ValidModel(self.id, term.model, term.notes)):
            return False
        self._added.append(term._replace(model={}))
        if not self._frozen:
            self._frozen = {n: term.model[n] for n in term.notes.frozen if n in term.model}
        return True

    def finish(self) -> _Term:
        """Return the sum; can be called only once."""
        if not self._added:
            return _Term(frozenset(), {}, ModelMetadata())
        mean = self.sum.finish()
        mean |= only_rounded(self._frozen, mean)
        notes = ModelMetadata(
            examples=mean_examples((one.notes, len(one.slots)) for one in self._added),
            frozen=frozenset(self._frozen),
            tied=ties.common([one.notes.tied for one in self._added], self.signature),
        )
        return _Term(frozenset[int]().union(*(one.slots for one in self._added)), mean, notes)
