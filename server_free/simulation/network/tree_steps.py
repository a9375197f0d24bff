"""The steps of one member in a simulated hierarchical all-reduce: what it fetches, and from whom.

The steps are those of a real client, but track only which models are missing from each sum.
:mod:`.tree_average` times them. In each subgroup, every part of the model has one *owner*. A member
adds up the parts that it owns level by level (:mod:`...arrays.trees`), and then fetches the
averages from the top level down. It waits only for earlier steps of others, so there is no
deadlock.

- If an owner does not deliver a sum, its parent fetches the inputs of that subgroup itself.
- If it does not deliver an average, its children ask the next ancestor. If none delivers, they
  compute the top sum themselves.
- With levels, a model that is missing in any part is left out of all. The trees run again for
  the parts that have such a model, or one tree for all parts.
- With one level, a member follows its own part, or else most parts. It computes those again that
  were averaged from other models. If they still differ, it fetches whole models.

With levels, real clients also fetch whole models if the parts still differ after the last pass, or
differ while most models are missing. That is rare, and would take quadratic time to simulate, so it
is left out.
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

MissingMembers = frozenset[int]
"""The members whose models a sum does not have."""

NONE: MissingMembers = frozenset()

Ask = tuple[int, int, int]
"""(step, member, part): a part as that member has it after that step."""

Work = Generator[list[Ask], list[MissingMembers | None], T]
"""Yields what a member fetches at once, and gets the answers; None if one was not delivered."""


@dataclass(slots=True)
class TreeSteps:
    """The all-reduce steps of a group's members, as generators.

    The ``included`` members have a model that goes into the average. ``publish`` gets a member, a
    step that it has done, and the parts that others can fetch from then on. ``on_repeat`` is called
    whenever a member begins to compute parts again.
    """

    top: Subgroup
    included: Collection[int]
    publish: Callable[[int, int, dict[int, MissingMembers]], None]
    on_repeat: Callable[[], None]
    _unions: dict[frozenset[MissingMembers], MissingMembers] = field(default_factory=dict)
    _disputed: dict[frozenset[MissingMembers], int] = field(default_factory=dict)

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

    def of(self, member: int, nearest: int, extra: Sequence[Ask] = ()) -> Work[MissingMembers]:
        """Do all steps of a member, and return the models missing from its average.

        A member outside the trees fetches the averages in the subgroup of the member ``nearest``.
        The ``extra`` parts are fetched in the first step.
        """
        path, everything = self.top.path(nearest), range(len(self.top.owners))
        parts = yield from self._run(member, path, 0, everything, NONE, extra)
        for number in range(1, trees.MAX_PASSES):
            missing = self._union(parts.values())
            retry = [part for part in everything if parts[part] is not missing]
            if not retry:
                break
            self.on_repeat()
            if not self.top.children:
                parts = yield from self._agree_alone(member, parts)
                break
            if trees.needs_one_tree(number, self._num_disputed(parts.values())):
                path, retry = trees.one_tree(self.top, missing).path(nearest), list(everything)
            parts |= yield from self._run(member, path, number * 2 * self._depth, retry, missing)
        return self._union(parts.values())

    def _run(
        self,
        member: int,
        path: Sequence[Subgroup],
        first: int,
        parts: Sequence[int],
        excluded: MissingMembers,
        extra: Sequence[Ask] = (),
    ) -> Work[dict[int, MissingMembers]]:
        """Go up and down the trees from step ``first`` on; return part -> its missing models."""
        done: dict[int, MissingMembers] = {}
        for subgroup in path:
            owned = [part for part in parts if subgroup.owners[part] == member]
            done = yield from self._sums(first, subgroup, owned, excluded, extra)
            extra = ()
            self.publish(member, first + subgroup.level, done)
        for subgroup in reversed(path):
            needed = [part for part in parts if part not in done]
            if subgroup.level:
                needed = [
                    part for part in needed if path[subgroup.level - 1].owners[part] == member
                ]
            done = done | (yield from self._averages(first, path[subgroup.level :], needed))
            lost = [part for part in needed if part not in done]
            done |= yield from self._sums(first, path[-1], lost, excluded)
            self.publish(member, self._step_down(first, subgroup.level - 1), done)
        return done

    def _sums(
        self,
        first: int,
        subgroup: Subgroup,
        parts: Sequence[int],
        excluded: MissingMembers,
        extra: Sequence[Ask] = (),
    ) -> Work[dict[int, MissingMembers]]:
        """Add up parts in a subgroup, and return part -> the models missing from its sum."""
        missing = {part: [excluded] for part in parts}
        pending = [(subgroup, part) for part in parts]
        while pending or extra:
            inputs = [pair for task in pending for pair in self._inputs(first, *task, excluded)]
            answers = yield [*(ask for ask, _ in inputs), *extra]
            pending, extra = [], ()
            for ((_, source, part), child), answer in zip(inputs, answers, strict=False):
                if answer is None and child:
                    pending.append((child, part))
                elif answer is None:
                    missing[part].append(frozenset([source]))
                elif answer:
                    missing[part].append(answer)
        return {part: self._union(sets) for part, sets in missing.items()}

    def _inputs(
        self, first: int, subgroup: Subgroup, part: int, excluded: MissingMembers
    ) -> list[tuple[Ask, Subgroup | None]]:
        """Return the inputs of a sum, each with its child subgroup if it is a partial sum."""
        if subgroup.children:
            return [((first + sub.level, sub.owners[part], part), sub) for sub in subgroup.children]
        sources = (m for m in subgroup.members if m in self.included and m not in excluded)
        return [((MODEL, source, part), None) for source in sources]

    def _averages(
        self, first: int, ancestors: Sequence[Subgroup], parts: Sequence[int]
    ) -> Work[dict[int, MissingMembers]]:
        """Fetch averages, each from the lowest owner among the ``ancestors`` that delivers it."""
        # An owner has an average after the step for the highest level on which it owns that part.
        owners = {
            part: list({sub.owners[part]: sub.level for sub in ancestors}.items()) for part in parts
        }
        averages: dict[int, MissingMembers] = {}
        while pending := [part for part in parts if owners[part] and part not in averages]:
            asks = [(part, *owners[part].pop(0)) for part in pending]
            answers = yield [(self._step_down(first, level), n, part) for part, n, level in asks]
            pairs = zip(pending, answers, strict=True)
            averages |= {part: answer for part, answer in pairs if answer is not None}
        return averages

    def _agree_alone(
        self, member: int, parts: dict[int, MissingMembers]
    ) -> Work[dict[int, MissingMembers]]:
        """In a single-level group, recompute parts locally until all average the same models."""
        owned = [missing for part, missing in parts.items() if self.top.owners[part] == member]
        most_common = mode(owned or parts.values())
        differing = [part for part, missing in parts.items() if missing != most_common]
        parts = parts | (yield from self._sums(0, self.top, differing, NONE))
        if len(set(parts.values())) > 1:
            parts = yield from self._sums(0, self.top, list(parts), NONE)
        return parts

    def _step_down(self, first: int, level: int) -> int:
        """Return the step after which the owners on a level have their averages."""
        return first + 2 * self.top.level - level

    def _num_disputed(self, sets: Iterable[MissingMembers]) -> int:
        """Return how many models only some of these averages lack."""
        key = frozenset(sets)
        if key not in self._disputed:
            union = self._union(key)
            self._disputed[key] = len(union - union.intersection(*key))
        return self._disputed[key]

    def _union(self, sets: Iterable[MissingMembers]) -> MissingMembers:
        """Return the union; as one object for all, or comparing would take quadratic time."""
        key = frozenset(sets)
        if key not in self._unions:
            union = NONE.union(*key)
            self._unions[key] = self._unions.setdefault(frozenset([union]), union)
        return self._unions[key]
