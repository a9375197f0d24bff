"""The averages that the holders of a complete round store when the run pauses after it.

Evaluations and the next round start from them, so the models are averaged only once. The ServerApp,
the clients and the simulated clock all follow the rules here.

In a global average, and with weights by examples, the models that arrive share the weight of the
missing ones. Holders that lack the same models then have the same mean, and any other node can get
it from them. Otherwise that weight goes to the own slot, so each slot needs its own average.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.logs import node_list, warn_once

from . import VACANT, Plan, holders

_MOST_SOURCES = 3
"""A node asks so many holders for the average. After that, it fetches all models itself."""

_SEVERAL = (
    "Transfers have failed in round %d, so %s went on with another average than the rest. The "
    "next average reunites them, and the verdict names any node without the final model."
)

MissingBySlot = Mapping[int, Collection[int]]
"""The slot or the node of each average -> the slots that it lacks."""


def unusual(lacking: MissingBySlot) -> list[int]:
    """Return the keys of the averages that differ from the most frequent one."""
    sets = _as_sets(lacking)
    counts = Counter(sets.values())
    usual = max(counts, key=lambda one: (counts[one], -len(one)), default=None)
    return [key for key in sets if sets[key] != usual]


def warn_of_several(warned: set[str], round: int, nodes: Collection[int]) -> None:
    """Warn once if some ``nodes`` use another exact average of a round than the others."""
    if nodes:
        warn_once(warned, _SEVERAL, _SEVERAL, round, node_list(nodes))


def any_holder_serves(plan: Plan, round: int) -> bool:
    """Return whether the global model has the same bits, whichever holder sends it to the server.

    That holder gives it the counters of the lowest slot.
    """
    is_plain = plan.average_every is None and type(plan.schedule) is AllActive
    return is_plain or plan._averages(round)


def stored_slots(plan: Plan, round: int) -> dict[int, int]:
    """Return node -> the slot whose stored average of a complete round it has, or needs next.

    With ``average_every``, all slots have the same bits, so a node takes its own copy.
    """
    own, following = holders(plan, round), holders(plan, round + 1)
    return following | own if plan._averages(round) else own | following


@dataclass(frozen=True, slots=True)
class StoredAverages:
    """The rules for the averages of one complete ``round``.

    In the methods, ``missing`` is slot -> the slots that its average lacks. It has an entry for
    each holder that has finished the exchange. ``num_models`` is given if the average is not that
    of all holders' models.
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
        found = {slot: set[int]() for slot in slots.values()}
        for one in entries:
            if one.round == self.round and slots.get(one.reader) == one.reader_slot:
                found[one.reader_slot].add(one.slot)
        return found

    def agreeing(self, missing: MissingBySlot) -> list[int]:
        """Return the slots whose average is the global model; none if that has to be added up.

        It is the average that most holders have, or else the one that lacks nothing.
        """
        if not self.is_common and any(missing.values()):
            return []
        usable = self._usable(missing)
        counts = Counter(usable.values())
        usual = next((one for one in counts if 2 * counts[one] > len(missing)), frozenset())
        return sorted(slot for slot in usable if usable[slot] == usual)

    def included_slots(self, missing: MissingBySlot) -> list[int]:
        """Return the slots whose averages are evaluated and trained; none if none is usable."""
        return self.agreeing(missing) or (sorted(self._usable(missing)) if self.is_common else [])

    def best(self, missing: MissingBySlot) -> int:
        """Return a slot with the global model, for a strategy that cannot go on from several."""
        return min(self.agreeing(missing) or missing, key=lambda slot: len(missing[slot]))

    def unstored(self, missing: MissingBySlot, live: Collection[int]) -> frozenset[int] | None:
        """Return the slots whose averages the next round does without; None if it mixes again."""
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
        own = node if plan._averages(self.round) else VACANT
        # A node that waits for the next model of this one does not drop its average meanwhile.
        waiting = set(plan.readers(node, self.round + 1))
        in_turn = [*range(slot, len(active)), *range(slot)]
        stored = [one for one in in_turn if active[one] != VACANT and one not in unstored]
        stored.sort(key=lambda one: (active[one] != own, one != slot, active[one] not in waiting))
        return stored[:_MOST_SOURCES]

    def _usable(self, missing: MissingBySlot) -> dict[int, frozenset[int]]:
        """Return the entries of the averages that have most of the models."""
        size = self.num_models or len(holders(self.plan, self.round))
        return {slot: one for slot, one in _as_sets(missing).items() if 2 * len(one) < size}


def _as_sets(lacking: MissingBySlot) -> dict[int, frozenset[int]]:
    # Thousands of simulated nodes may share one long entry.
    distinct = {id(one): one for one in lacking.values()}
    sets = {key: frozenset(one) for key, one in distinct.items()}
    return {key: sets[id(one)] for key, one in lacking.items()}
