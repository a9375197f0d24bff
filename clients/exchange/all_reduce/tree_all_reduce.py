"""One node's way through the trees: its sums on the way up, and all averages on the way down.

Each node works upwards level by level, and then downwards. It waits only for steps that come
earlier in this order, so nodes never wait for each other in a circle.

Its peer needs only one message for each part that it owns, since each replaces the one before:

- A sum with all models of a cell replaces the last round's average, which that cell has used.
- The average replaces the sum. A node that still wants this sum then adds up the parts itself.

The first average with all models shows that all nodes have finished the round before. It replaces
the rest of that round: the averages of the top cell, and the parts of the node's own model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from msgspec.structs import replace

from flwr_gossip.clients.exchange import ties
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.exchange.model_parts import ReduceGroup
from flwr_gossip.clients.exchange.validator import ValidModel
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.parts import Array
from flwr_gossip.server_free.arrays.roles import Handling
from flwr_gossip.server_free.arrays.trees import Subgroup
from flwr_gossip.server_free.compression import Compressor
from flwr_gossip.server_free.compression.changes import Average
from flwr_gossip.server_free.peers.types import ModelId
from flwr_gossip.server_free.plans import VACANT

from .part_reducer import Attempt, PartReducer


@dataclass(slots=True)
class TreeAllReduce:
    """Collects the averages of all parts; ``metadata`` has their notes, by part.

    ``previous_group`` is the team of the round before, as long as its messages are still to be
    replaced.
    """

    reducer: PartReducer
    compressor: Compressor
    previous_group: ReduceGroup | None
    retained_averages: dict[int, Average] | None = None  # by part, if they are wanted
    metadata: dict[int, ModelMetadata] = field(default_factory=dict)
    _model: dict[str, Array] = field(init=False)
    _path: list[Subgroup] = field(init=False)

    def __post_init__(self) -> None:
        self._model = parts.empty(self.reducer.parts.signature)

    def reduce_scatter(self, attempt: Attempt) -> None:
        """Compute and publish the sums that this node owns; those of the top cell are averages."""
        team, signature = self.reducer.reduce_group, self.reducer.parts.signature
        self._path = (attempt.one_tree or team.top).path(team.member(self.reducer.slot))
        below: dict[int, ValidModel] = {}
        for cell, parent in zip(self._path, [*self._path[1:], None], strict=True):
            owned = [place for place in attempt.part_indices if self._owns(cell, place)]
            for place, found in self._added(cell, owned, attempt, below):
                if parent is None:
                    average, message = self._encoded(place, found)
                    self._pass_down(place, attempt, average, message, self._sum_ids(place, attempt))
                    continue
                replaces = []
                if self._owns(parent, place):
                    below[place] = found
                elif not attempt.number and not found.metadata.missing_slots:
                    replaces = self._averages_before([place])
                # Even for itself, since others need this sum if the node fails on the next level.
                message = found.metadata.attached_to(_sent(found, signature), signature)
                self.publish(found.id, message, {team.owner(parent, place)}, replaces)

    def all_gather(self, attempt: Attempt) -> None:
        """Get the averages that others have computed, and pass on those that this node owns."""
        for level in reversed(range(len(self._path))):
            # It fetches an average on the lowest level on which it does not own the part.
            places = [one for one in attempt.part_indices if self._num_owned(one) == level]
            turn = self.reducer.reduce_group.member(self.reducer.slot) % max(1, len(places))
            lacking = places[turn:] + places[:turn]  # so that not all ask the same node first
            asked: set[tuple[int, int]] = set()
            for cell in self._path[level:]:
                lacking = list(self._ask(cell, lacking, attempt, asked))
            # Their sums stay, since the owners in the other cells are computing the same averages.
            for place, found in self._added(self._path[-1], lacking, attempt, {}):
                self._pass_down(place, attempt, *self._encoded(place, found))

    def compute_alone(self, place: int, attempt: Attempt) -> None:
        """Replace the average of a part by one that this node computes for itself."""
        found = self.reducer.over(self.reducer.reduce_group.top, place, attempt)
        average, message = self._encoded(place, found)
        self.metadata[place] = average.metadata
        self._write(place, average, message)

    def finish(self) -> dict[str, Array]:
        """Return the model of all averages; can be called only once, so that it can be freed."""
        model, self._model = self._model, {}
        return model

    def publish(
        self,
        id: ModelId,
        message: Model,
        readers: Collection[int],
        replaces: Sequence[ModelId] = (),
    ) -> None:
        """Publish a message for other nodes of the team."""
        if any(not notes.missing_slots for notes in self.metadata.values()):
            replaces = [*replaces, *self._round_before()]
            self.previous_group = None
        others = set(readers) - {id.node, VACANT}
        self.reducer.peer_client.publish(
            id, message, others, replaces, keep=self.reducer.reduce_group.at_segment_end
        )

    def _added(
        self, cell: Subgroup, places: Sequence[int], attempt: Attempt, below: dict[int, ValidModel]
    ) -> Iterable[tuple[int, ValidModel]]:
        """Return each part with its sum; one at a time, unless they must have the same models."""
        sums = zip(places, self.reducer.each_over(cell, places, attempt, below), strict=True)
        return self.reducer.alike(cell, dict(sums), attempt).items() if attempt.one_tree else sums

    def _ask(
        self, cell: Subgroup, places: Sequence[int], attempt: Attempt, asked: set[tuple[int, int]]
    ) -> Iterator[int]:
        """Ask the owners in a cell for averages, and yield the parts that are still lacking."""
        team, node = self.reducer.reduce_group, self.reducer.peer_client.context.node
        wanted = []
        for place in places:
            owner = team.owner(cell, place)
            if owner in (VACANT, node) or (owner, place) in asked or not attempt.takes_part(owner):
                yield place
            else:
                asked.add((owner, place))
                wanted.append((owner, place, team.top))
        # An invalid average leaves its bytes in the model, until the one that replaces it is taken.
        answers = self.reducer.fetch(wanted, attempt, into=self._model)
        for (_, place, _), (found, message) in zip(wanted, answers, strict=True):
            if found:
                self._pass_down(place, attempt, found, message, self._sum_ids(place, attempt))
            else:
                yield place

    def _pass_down(
        self,
        place: int,
        attempt: Attempt,
        average: ValidModel,
        message: Model,
        replaces: Sequence[ModelId] = (),
    ) -> None:
        team = self.reducer.reduce_group
        self.metadata[place] = average.metadata  # first, since they may show that all have trained
        if owned := self._path[: self._num_owned(place)]:
            readers = {team.nodes[member] for cell in owned for member in cell.contributors(place)}
            id = team.sum_id(self.reducer.peer_client.context.node, place, team.top, attempt.number)
            if not team.at_segment_end:  # only an average shows that all trainings have ended
                self.reducer.peer_client.begin_soon(team.round + 1)
            self.publish(id, message, readers, replaces)
        self._write(place, average, message)

    def _write(self, place: int, average: ValidModel, message: Model) -> None:
        team = self.reducer.reduce_group
        if average.metadata.witnesses:  # else it has no model
            part = self.reducer.parts.part(team.round, team.slots[place])
            part.write(ties.with_zeros(average.model, part.signature()), self._model)
            if self.retained_averages is not None:
                self.retained_averages[place] = dict(part.slices()), message

    def _encoded(self, place: int, average: ValidModel) -> tuple[ValidModel, Model]:
        """Return an average as all nodes see it, and its message."""
        team, signature = self.reducer.reduce_group, self.reducer.parts.signature
        floats = _sent(average, signature)
        exact = frozenset(floats)
        # An algorithm with state would keep this error, which the other nodes cannot know. The
        # final model is not trained again, so nothing would make up for it. No other average may
        # depend on whether the run has paused for it, since the next round starts from it.
        plan = self.reducer.parts.plan
        is_final = team.at_segment_end and team.round == plan.num_rounds
        if not (plan.algorithm._gossip_needs_exact_mean or is_final or plan._averages(team.round)):
            exact -= average.rounded
        fragile = self.compressor.handling(floats, self.reducer.options.roles).fragile
        encoded = self.compressor.encode(
            team.slots[place],
            team.round,
            floats,
            whole=True,
            handling=Handling(exact, fragile=fragile),
            base=average.base,
        )
        message = average.metadata.attached_to(encoded.message, signature)
        return replace(average, model=encoded.decoded), message

    def _sum_ids(self, place: int, attempt: Attempt) -> list[ModelId]:
        """Return the ids of this node's sums of a part, below the top cell."""
        team, node = self.reducer.reduce_group, self.reducer.peer_client.context.node
        owned = [cell for cell in self._path[:-1] if self._owns(cell, place)]
        return [team.sum_id(node, place, cell, attempt.number) for cell in owned]

    def _averages_before(self, places: Iterable[int]) -> list[ModelId]:
        """Return the ids under which this node would have these averages of the round before."""
        team, node = self.previous_group, self.reducer.peer_client.context.node
        return [team.sum_id(node, place, team.top, 0) for place in places] if team else []

    def _round_before(self) -> list[ModelId]:
        """Return the ids of this node's averages and parts of the round before."""
        team, node = self.previous_group, self.reducer.peer_client.context.node
        # A node that has not trained since then needs its model if no other one arrives.
        if team is None or node not in team.nodes:
            return []
        ids = self._averages_before(range(len(team.top.owners)))
        slot = self.reducer.parts.plan.slot(node, team.round)
        if slot is not None:
            ids += self.reducer.parts.ids(ModelId(team.round, slot, node))
        return ids

    def _owns(self, cell: Subgroup, place: int) -> bool:
        return self.reducer.reduce_group.owner(cell, place) == self.reducer.peer_client.context.node

    def _num_owned(self, place: int) -> int:
        """Return on how many levels this node owns a part; these are the lowest ones."""
        return sum(self._owns(cell, place) for cell in self._path)


def _sent(found: ValidModel, signature: Signature) -> Model:
    left_out = ties.omitted_ties(found.metadata.tied, signature)
    return {name: one for name, one in found.model.items() if name not in left_out}
