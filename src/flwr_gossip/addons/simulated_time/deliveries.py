"""Works out which neighbours' models reach each slot on a simulated network.

:class:`.RunClock` builds a :class:`Deliveries` after each round. The next requests tell the clients
which models to treat as missing or stale, and the result lists them. A *reader* is a receiving
slot, and its *row* has the models that it should mix.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import mode

from flwr_gossip.server_free.messages import (
    FROM_SCRATCH,
    MOST_READERS,
    Arrived,
    MissingModel,
    Replacement,
    StaleModel,
    replaced_by,
)
from flwr_gossip.server_free.peers.types import Kind, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan, Source, further_away
from flwr_gossip.server_free.simulation.network.timeline import Step
from flwr_gossip.strategies.values.outcome import MixingChange, Outcome


@dataclass(slots=True)
class Deliveries:
    """The outcome of the exchange after the latest round.

    Attributes
    ----------
    plan : Plan
        The plan that is valid for that round.
    step : Step
        The simulated next round, which begins with this exchange.
    trained : dict of int to ModelId
        Slot -> its newest model.
    previous_ids : dict of int to ModelId
        ``trained`` as of a round earlier. A slot continues from this model if none arrives.
    """

    plan: Plan
    step: Step
    trained: dict[int, ModelId]
    previous_ids: dict[int, ModelId]
    allows_stale: bool
    _untrained: dict[int, str] = field(init=False)  # of the slots that have a holder
    _has_gaps: bool = field(init=False)
    # A cache, by id(reasons).
    _shared: dict[int, dict[int, str]] = field(init=False, default_factory=dict)

    def __post_init__(self) -> None:
        holders = self.plan.active(self.step.round - 1)
        untrained = [slot for slot in range(self.plan.num_slots) if not self._is_trained(slot)]
        self._untrained = {slot: "untrained" for slot in untrained if holders[slot] != VACANT}
        self._has_gaps = bool(self.step.missing.by_reader or self.step.stale or untrained)

    def arrived(self, reader: int) -> Arrived | None:
        """Return how the models of a slot's row differ from the plan; None if they do not."""
        if not self._has_gaps:
            return None
        round = self.step.round - 1
        row = self.plan.row(reader, round)
        if self.plan._is_global(round) and not self.allows_stale:
            missing, older = self._missing_in_complete(reader), dict[int, int]()
        else:
            missing, older = self._gaps_in(row, reader)
        fallback_id = self._fallback(reader) if len(missing) == len(row) else None
        fallback = (fallback_id.round, fallback_id.node) if fallback_id else None
        return Arrived(round, missing, older, fallback) if missing or older or fallback_id else None

    def _fallback(self, reader: int) -> ModelId | None:
        """Return the model from which a slot continues if none of its row arrives."""
        round = self.step.round - 1
        if self.plan.active(round)[reader] == VACANT:  # the slot's own model predates its absence
            for slot in further_away(self.plan, reader, round):
                if self._is_trained(slot) and self.is_online(slot):
                    return self.trained[slot]
        return self.previous_ids.get(reader)

    def old_models(self) -> frozenset[ModelId]:
        """Return the models of earlier rounds that this exchange, or a later one, may read."""
        readers = self.step.missing.by_reader
        retained = [
            id for s, id in self.previous_ids.items() if s in readers or not self._is_trained(s)
        ]
        retained += [
            replace(id, kind=kind) for id in retained for kind in (Kind.PRIVATE, Kind.BASE)
        ]
        stale = (ModelId(used, slot, slot) for (_, _, slot), used in self.step.stale.items())
        return frozenset([*retained, *stale])

    def outcome(self, readers: Mapping[int, int], is_weighted: bool) -> Outcome:
        """Return the missing and stale models of the ``readers``, slot -> node.

        In a large exact average, the models that most readers lack are listed once for all of them.
        """
        missing: list[MissingModel] = []
        stale: list[StaleModel] = []
        gaps = {reader: gap for reader in readers if (gap := self.arrived(reader))}
        majority = self._majority(gaps) if len(gaps) == len(readers) else []
        for reader in majority[1:]:
            del gaps[reader]
        for reader, arrived in gaps.items():
            round, holders, node = arrived.round, self.plan.active(arrived.round), readers[reader]
            if reader in majority[:1]:
                used = Replacement.for_all_nodes(is_weighted or self.plan._averages(round))
            else:
                used = self._replacement(reader, arrived, is_weighted)
            for slot, reason in arrived.missing.items():
                kind, text = "lost" if reason == "lost" else "offline", f"simulated: {reason}"
                entry = MissingModel(round, slot, holders[slot], node, reader, kind, text, *used)
                missing.append(entry)
            older = arrived.older.items()
            stale += [StaleModel(node, round, *pair, round + 1) for pair in older]
        return [MixingChange(missing_models=tuple(missing), stale_models=tuple(stale))]

    def has_lost_all(self, readers: Collection[int]) -> bool:
        """Return whether models were trained, but none reaches these slots from an online node."""
        round = self.step.round - 1
        if self.plan.topology._window_s:  # each device has its own model anyway
            return False
        if not readers or not any(map(self._is_trained, self.trained)):
            return False
        for reader in readers:
            arrived = self.arrived(reader)
            if not arrived or len(arrived.missing) < len(self.plan.row(reader, round)):
                return False
            if "lost" in arrived.missing.values():
                return False
        return True

    def is_online(self, slot: int) -> bool:
        """Return whether a node takes part for a slot in this exchange."""
        return is_online(self.step, self.allows_stale, slot)

    def _missing_in_complete(self, reader: int) -> dict[int, str]:
        """Return missing slot -> reason. Readers of the same average share one dict."""
        reasons = self.step.missing.by_reader.get(reader)
        if reasons is None:  # it may not train next, but evaluate
            return self._untrained
        if id(reasons) not in self._shared:
            self._shared[id(reasons)] = dict(sorted({**self._untrained, **reasons}.items()))
        return self._shared[id(reasons)]

    def _gaps_in(self, row: Sequence[Source], reader: int) -> tuple[dict[int, str], dict[int, int]]:
        """Return slot -> reason for the missing models, and slot -> round for the stale ones."""
        round, missing, older = self.step.round - 1, {}, {}
        if row and self.plan.topology._window_s and not self._is_trained(reader):
            # The reader was offline during this window of the contact trace, so it keeps its model.
            missed = {source.slot: "receiver offline" for source in row}
            return missed | {reader: "untrained"}, {}
        for slot in (source.slot for source in row):
            if reason := self.step.missing.get((reader, round, slot)):
                missing[slot] = reason
            elif used := self.step.stale.get((reader, round, slot)):
                older[slot] = used
            elif self._is_trained(slot):
                continue
            # The timeline says nothing of readers that do not train next, but they may evaluate.
            elif self.allows_stale and slot in self.trained:
                older[slot] = self.trained[slot].round
            else:
                missing[slot] = "untrained"
        return missing, older

    def _majority(self, gaps: Mapping[int, Arrived]) -> list[int]:
        """Return the readers of a large exact average that lack the most common set of models.

        The result is empty if that set is the whole row.
        """
        round = self.step.round - 1
        size = len(self.plan.row(0, round))
        if not (gaps and self.plan._is_global(round) and size > MOST_READERS) or self.allows_stale:
            return []
        distinct = {id(gap.missing): gap.missing for gap in gaps.values()}
        common = distinct[mode(id(gap.missing) for gap in gaps.values())].keys()
        if len(common) == size:
            return []
        same = {key for key, missing in distinct.items() if missing.keys() == common}
        return [reader for reader, gap in gaps.items() if id(gap.missing) in same]

    def _replacement(self, reader: int, arrived: Arrived, is_weighted: bool) -> Replacement:
        """Return what replaces the missing models, as a client would report it."""
        plan, round = self.plan, arrived.round
        if arrived.fallback and (fallback := self._fallback(reader)):
            return Replacement.trained(fallback.round, fallback.slot, fallback.node)
        if len(arrived.missing) == len(plan.row(reader, round)):
            return Replacement(FROM_SCRATCH)
        has_own = reader not in arrived.missing and plan.active(round)[reader] != VACANT
        is_exact = plan._averages(round) or (is_weighted and plan.group(reader, round, least=1))
        return replaced_by(has_own and not plan.mixer, bool(is_exact))

    def _is_trained(self, slot: int) -> bool:
        return slot in self.trained and self.trained[slot].round == self.step.round - 1


def is_online(step: Step, allows_stale: bool, slot: int) -> bool:
    """Return whether a node takes part for a slot in the exchange before ``step``."""
    if step.active[slot] != VACANT or not allows_stale:
        return step.active[slot] != VACANT
    # It may only have skipped the round. With staleness, slots are nodes.
    return slot not in step.offline and step.plan.active(step.round)[slot] != VACANT
