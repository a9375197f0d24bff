"""Rules for reusing the averages that nodes store when the run pauses after a complete round.

In a *complete* round, every holder averages the models of all slots. Evaluations and the next round
start from the stored averages, so the models are averaged only once. If transfers have failed, the
averages may differ, and these rules pick among them. The ServerApp, the clients and the simulated
clock all follow the rules.

In a global average (``average_every``), and with weights by examples, the models that arrive share
the weight of the missing ones. Holders that are missing the same models then have the same mean,
and any other node can fetch it from them. Otherwise that weight goes to the holder's own slot, so
each slot needs its own average.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.logs import node_list, warn_once

from . import VACANT, Plan, holders

_MAX_SOURCES = 3
"""The maximum number of holders that a node asks for the average before it mixes by itself."""

_SEVERAL = (
    "Transfers have failed in round %d, so %s went on with another average than the rest. The "
    "next average reunites them, and the verdict names any node without the final model."
)

MissingBySlot = Mapping[int, Collection[int]]
"""The slot or the node of each average -> the slots that are missing from it."""


def unusual(missing: MissingBySlot) -> list[int]:
    """Return the keys of the averages that differ from the most frequent one."""
    sets = _as_sets(missing)
    counts = Counter(sets.values())
    most_frequent = max(counts, key=lambda slots: (counts[slots], -len(slots)), default=None)
    return [key for key in sets if sets[key] != most_frequent]


def warn_of_several(warned: set[str], round: int, nodes: Collection[int]) -> None:
    """Warn once if some ``nodes`` use another exact average of a round than the others."""
    if nodes:
        warn_once(warned, _SEVERAL, _SEVERAL, round, node_list(nodes))


def any_holder_serves(plan: Plan, round: int) -> bool:
    """Return whether the global model has the same bits, whichever holder sends it to the server.

    That holder sends the model with the lowest slot's counter arrays.
    """
    is_plain_gossip = plan.average_every is None and type(plan.schedule) is AllActive
    return is_plain_gossip or plan._averages(round)


def stored_slots(plan: Plan, round: int) -> dict[int, int]:
    """Return node -> the slot whose stored average of a complete round it has, or needs next.

    With ``average_every``, all slots have the same bits, so a node takes its own copy.
    """
    current, upcoming = holders(plan, round), holders(plan, round + 1)
    return upcoming | current if plan._averages(round) else current | upcoming


@dataclass(frozen=True, slots=True)
class StoredAverages:
    """The rules for the averages of one complete ``round``.

    In the methods, ``missing`` maps a slot to the slots that are missing from its average. It has
    an entry for each holder that has finished the exchange. ``is_weighted`` means weights by
    examples. ``num_models`` is given if the average does not cover all holders' models.
    """

    plan: Plan
    round: int
    is_weighted: bool
    num_models: int = 0

    @property
    def is_common(self) -> bool:
        """True if an average depends only on the models that have arrived, not on its slot."""
        return self.is_weighted or self.plan._averages(self.round)

    @property
    def is_exact(self) -> bool:
        """True if the round is complete, and all nodes are to go on from one mean."""
        return self.is_common and self.plan._is_linear and self.plan._is_complete_in(self.round)

    def by_slot(
        self, entries: Iterable[MissingModel], finished: Collection[int]
    ) -> dict[int, set[int]]:
        """Return ``missing`` from the reports of the nodes that have ``finished``."""
        slots = {n: slot for n, slot in holders(self.plan, self.round).items() if n in finished}
        missing = {slot: set[int]() for slot in slots.values()}
        for entry in entries:
            if entry.round == self.round and slots.get(entry.reader) == entry.reader_slot:
                missing[entry.reader_slot].add(entry.slot)
        return missing

    def agreeing(self, missing: MissingBySlot) -> list[int]:
        """Return the slots whose average is the global model; empty if it has yet to be computed.

        The global model is the average that a majority of the holders have, or else the average
        without missing models.
        """
        if not self.is_common and any(missing.values()):
            return []
        usable = self._usable(missing)
        counts = Counter(usable.values())
        agreed = next((slots for slots in counts if 2 * counts[slots] > len(missing)), frozenset())
        return sorted(slot for slot in usable if usable[slot] == agreed)

    def included_slots(self, missing: MissingBySlot) -> list[int]:
        """Return the slots whose averages are evaluated and trained; none if none is usable."""
        return self.agreeing(missing) or (sorted(self._usable(missing)) if self.is_common else [])

    def best(self, missing: MissingBySlot) -> int:
        """Return a slot with the global model, for a strategy that needs a single average."""
        return min(self.agreeing(missing) or missing, key=lambda slot: len(missing[slot]))

    def unstored(self, missing: MissingBySlot, live: Collection[int]) -> frozenset[int] | None:
        """Return the slots whose averages the next round must not use; None if it mixes again."""
        active = self.plan.active(self.round)
        slots = self.agreeing(missing) or self._usable(missing)
        stored = {slot for slot in slots if active[slot] in live}
        needed = holders(self.plan, self.round + 1).values()
        if not stored or not (self.is_common or stored.issuperset(needed)):
            return None
        return frozenset(holders(self.plan, self.round).values()) - stored

    def sources(self, node: int, slot: int, unstored: Collection[int]) -> list[int]:
        """Return the slots whose averages ``node`` tries in turn, to train ``slot`` next."""
        plan, active = self.plan, self.plan.active(self.round)
        if not self.is_common:
            return [slot]
        # Only after a global average do all slots have the same bits.
        preferred_node = node if plan._averages(self.round) else VACANT
        # A node that waits for this node's next model does not evict its average meanwhile.
        waiting = set(plan.readers(node, self.round + 1))
        rotated = [*range(slot, len(active)), *range(slot)]
        stored = [s for s in rotated if active[s] != VACANT and s not in unstored]
        stored.sort(
            key=lambda s: (active[s] != preferred_node, s != slot, active[s] not in waiting)
        )
        return stored[:_MAX_SOURCES]

    def _usable(self, missing: MissingBySlot) -> dict[int, frozenset[int]]:
        """Return the entries of the averages that contain more than half of the models."""
        size = self.num_models or len(holders(self.plan, self.round))
        return {slot: slots for slot, slots in _as_sets(missing).items() if 2 * len(slots) < size}


def _as_sets(missing: MissingBySlot) -> dict[int, frozenset[int]]:
    # Thousands of simulated nodes may share one long entry, so convert each object only once.
    distinct = {id(slots): slots for slots in missing.values()}
    sets = {key: frozenset(slots) for key, slots in distinct.items()}
    return {key: sets[id(slots)] for key, slots in missing.items()}
