"""The steps of one member in an exact average, as a real client takes them, but without numbers.

A member adds up its parts level by level (:mod:`...arrays.trees`), and then fetches the averages
from the top level down. It waits only for earlier steps of others, so there is no deadlock.

- If an owner does not deliver a sum, its parent fetches the terms of that cell itself.
- If it does not deliver an average, its children ask the next ancestor. If none delivers, they
  compute the top sum themselves.
- With levels, a model that is missing in any part is left out of all. The trees run again for
  the parts that have such a model, or one tree for all parts.
- With one level, a member follows its own part, or else most parts. It computes those again that
  were averaged from other models. If they still differ, it fetches whole models.

With levels, real clients also fetch whole models if the parts still differ after the last pass, or
differ while most models are missing. That is rare, and not played: it would take quadratic time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from dataclasses import dataclass, field
from statistics import mode
from typing import TypeVar

from flwr_gossip.server_free.arrays import trees
from flwr_gossip.server_free.arrays.trees import Subgroup

MODEL = -1
"""The step after which a member's trained model is there."""

T = TypeVar("T")

MissingBySlot = frozenset[int]
"""The members whose models a sum does not have."""

NONE: MissingBySlot = frozenset()

Ask = tuple[int, int, int]
"""(step, member, part): a part as that member has it after that step."""

Work = Generator[list[Ask], list[MissingBySlot | None], T]
"""Yields what a member fetches at once, and gets the answers; None if one was not delivered."""


@dataclass(slots=True)
class TreeSteps:
    """The work of a group's members.

    The ``included`` members have a model that goes into the average. ``publish`` gets a member, a
    step that it has done, and the parts that others can fetch from then on. ``on_repeat`` is called
    whenever a member begins to compute parts again.
    """

    top: Subgroup
    included: Collection[int]
    publish: Callable[[int, int, dict[int, MissingBySlot]], None]
    on_repeat: Callable[[], None]
    _unions: dict[frozenset[MissingBySlot], MissingBySlot] = field(default_factory=dict)
    _disputed: dict[frozenset[MissingBySlot], int] = field(default_factory=dict)

    @property
    def all(self) -> range:
        """The steps of all passes through the trees."""
        return range(2 * self._depth * trees.MAX_PASSES)

    @property
    def _depth(self) -> int:
        return self.top.level + 1

    def is_average(self, step: int) -> bool:
        """Return whether the result of a step is an average, and not a model or a partial sum."""
        return step != MODEL and step % (2 * self._depth) >= self.top.level

    def of(self, member: int, beside: int, further: Sequence[Ask] = ()) -> Work[MissingBySlot]:
        """Do all steps of a member, and return what its average lacks.

        One that is not in the trees fetches the averages in the cell of the member ``beside`` it.
        The ``further`` parts are fetched in the first step.
        """
        path, everything = self.top.path(beside), range(len(self.top.owners))
        parts = yield from self._run(member, path, 0, everything, NONE, further)
        for number in range(1, trees.MAX_PASSES):
            lacking = self._union(parts.values())
            again = [part for part in everything if parts[part] is not lacking]
            if not again:
                break
            self.on_repeat()
            if not self.top.children:
                parts = yield from self._agree_alone(member, parts)
                break
            if trees.needs_one_tree(number, self._num_disputed(parts.values())):
                path, again = trees.one_tree(self.top, lacking).path(beside), list(everything)
            parts |= yield from self._run(member, path, number * 2 * self._depth, again, lacking)
        return self._union(parts.values())

    def _run(
        self,
        member: int,
        path: Sequence[Subgroup],
        first: int,
        parts: Sequence[int],
        left_out: MissingBySlot,
        further: Sequence[Ask] = (),
    ) -> Work[dict[int, MissingBySlot]]:
        """Go up and down the trees from the step ``first`` on; return what each average lacks."""
        found: dict[int, MissingBySlot] = {}
        for cell in path:
            owned = [part for part in parts if cell.owners[part] == member]
            found = yield from self._sums(first, cell, owned, left_out, further)
            further = ()
            self.publish(member, first + cell.level, found)
        for cell in reversed(path):
            needed = [part for part in parts if part not in found]
            if cell.level:
                needed = [part for part in needed if path[cell.level - 1].owners[part] == member]
            found = found | (yield from self._averages(first, path[cell.level :], needed))
            lost = [part for part in needed if part not in found]
            found |= yield from self._sums(first, path[-1], lost, left_out)
            self.publish(member, self._step_down(first, cell.level - 1), found)
        return found

    def _sums(
        self,
        first: int,
        cell: Subgroup,
        parts: Sequence[int],
        left_out: MissingBySlot,
        further: Sequence[Ask] = (),
    ) -> Work[dict[int, MissingBySlot]]:
        """Add up parts of a cell, and return what each sum lacks."""
        found = {part: [left_out] for part in parts}
        wanted = [(cell, part) for part in parts]
        while wanted or further:
            terms = [term for one in wanted for term in self._terms(first, *one, left_out)]
            answers = yield [*(ask for ask, _ in terms), *further]
            wanted, further = [], ()
            for ((_, source, part), child), answer in zip(terms, answers, strict=False):
                if answer is None and child:
                    wanted.append((child, part))
                elif answer is None:
                    found[part].append(frozenset([source]))
                elif answer:
                    found[part].append(answer)
        return {part: self._union(lacking) for part, lacking in found.items()}

    def _terms(
        self, first: int, cell: Subgroup, part: int, left_out: MissingBySlot
    ) -> list[tuple[Ask, Subgroup | None]]:
        """Return the terms of a sum, each with the cell of which it is the sum, if it is one."""
        if cell.children:
            return [((first + one.level, one.owners[part], part), one) for one in cell.children]
        sources = (one for one in cell.members if one in self.included and one not in left_out)
        return [((MODEL, source, part), None) for source in sources]

    def _averages(
        self, first: int, ancestors: Sequence[Subgroup], parts: Sequence[int]
    ) -> Work[dict[int, MissingBySlot]]:
        """Fetch averages, each from the lowest owner among the ``ancestors`` that delivers it."""
        # An owner has an average after the step for the highest level on which it owns that part.
        owners = {
            part: list({cell.owners[part]: cell.level for cell in ancestors}.items())
            for part in parts
        }
        found: dict[int, MissingBySlot] = {}
        while left := [part for part in parts if owners[part] and part not in found]:
            asked = [(part, *owners[part].pop(0)) for part in left]
            answers = yield [(self._step_down(first, level), n, part) for part, n, level in asked]
            pairs = zip(left, answers, strict=True)
            found |= {part: answer for part, answer in pairs if answer is not None}
        return found

    def _agree_alone(
        self, member: int, parts: dict[int, MissingBySlot]
    ) -> Work[dict[int, MissingBySlot]]:
        """Bring the averages of one cell to the same models, without the help of others."""
        own = [lacking for part, lacking in parts.items() if self.top.owners[part] == member]
        usual = mode(own or parts.values())
        differing = [part for part, lacking in parts.items() if lacking != usual]
        parts = parts | (yield from self._sums(0, self.top, differing, NONE))
        if len(set(parts.values())) > 1:
            parts = yield from self._sums(0, self.top, list(parts), NONE)
        return parts

    def _step_down(self, first: int, level: int) -> int:
        """Return the step after which the owners on a level have their averages."""
        return first + 2 * self.top.level - level

    def _num_disputed(self, sets: Iterable[MissingBySlot]) -> int:
        """Return how many models only some of these averages lack."""
        key = frozenset(sets)
        if key not in self._disputed:
            union = self._union(key)
            self._disputed[key] = len(union - union.intersection(*key))
        return self._disputed[key]

    def _union(self, sets: Iterable[MissingBySlot]) -> MissingBySlot:
        """Return the union; as one object for all, or comparing would take quadratic time."""
        key = frozenset(sets)
        if key not in self._unions:
            union = NONE.union(*key)
            self._unions[key] = self._unions.setdefault(frozenset([union]), union)
        return self._unions[key]
