"""Makes sure that the averages of all parts are over the same models."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from statistics import mode

from flwr_gossip.server_free.arrays import trees
from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.peers.types import Missing

from .part_reducer import Attempt
from .tree_all_reduce import TreeAllReduce

_NEXT = "next"
"""The metadata that describes a node's next attempt; it is empty if there is none."""

OnRepeat = Callable[[], None]
"""Called whenever the node is about to compute parts again."""


def agreed(walk: TreeAllReduce, on_repeat: OnRepeat) -> frozenset[int] | None:
    """Go through the trees; return the slots that all averages lack, or None for whole models."""
    team = walk.reducer.reduce_group
    attempt = Attempt(0, range(len(team.top.owners)))
    agree = _in_levels if team.top.children else _in_one_cell
    return agree(walk, attempt, on_repeat)


def _in_one_cell(
    walk: TreeAllReduce, attempt: Attempt, on_repeat: OnRepeat
) -> frozenset[int] | None:
    """Recompute the averages that lack other models than the node's own, or than most averages."""
    walk.reduce_scatter(attempt)
    own = [notes.missing_slots for notes in walk.metadata.values()]
    if not _needs_whole(walk):  # the others see the same notes, so they want no averages either
        walk.all_gather(attempt)
    if not walk.reducer.reduce_group.is_all_to_all:
        _announce(walk, attempt, "")
    if _needs_whole(walk):
        return None
    missing = mode(own or [walk.metadata[place].missing_slots for place in attempt.part_indices])
    for place in attempt.part_indices:
        if walk.metadata[place].missing_slots != missing:
            on_repeat()
            walk.compute_alone(place, attempt)
        if walk.metadata[place].missing_slots != missing:
            return None
    return None if _needs_whole(walk) else frozenset(missing or ())


def _in_levels(walk: TreeAllReduce, attempt: Attempt, on_repeat: OnRepeat) -> frozenset[int] | None:
    """Repeat the parts that have a model which others lack, with all nodes that do so too."""
    team = walk.reducer.reduce_group
    while True:
        walk.reduce_scatter(attempt)
        walk.all_gather(attempt)
        lacking = {place: set(one.missing_slots or ()) for place, one in walk.metadata.items()}
        missing = frozenset[int]().union(*lacking.values())
        places = [place for place in sorted(lacking) if lacking[place] != missing]
        # Most models must not go missing because a few owners are cut off.
        number = attempt.number + 1
        is_hopeless = number == trees.MAX_PASSES or 2 * len(missing) > len(team.slots)
        if not places or is_hopeless or _needs_whole(walk):
            _announce(walk, attempt, "")
            return None if places or _needs_whole(walk) else missing
        on_repeat()
        one_tree = None
        if trees.needs_one_tree(number, len(missing - missing.intersection(*lacking.values()))):
            one_tree = trees.one_tree(team.top, frozenset(map(team.member, missing)))
            places = sorted(lacking)
        step = repr((places, sorted(missing), bool(one_tree)))
        _announce(walk, attempt, step)
        takes_part = cache(partial(_takes_part, walk, attempt, step))
        attempt = Attempt(number, places, missing, takes_part, one_tree)


def _needs_whole(walk: TreeAllReduce) -> bool:
    return any(notes.needs_whole for notes in walk.metadata.values())


def _announce(walk: TreeAllReduce, ended: Attempt, step: str) -> None:
    id = walk.reducer.reduce_group.next_step_id(walk.reducer.peer_client.context.node, ended.number)
    walk.publish(id, with_metadata({}, **{_NEXT: step}), ())


def _takes_part(walk: TreeAllReduce, ended: Attempt, step: str, node: int) -> bool:
    """Return whether a node has announced the same step. One that has not may wait for this one."""
    if not ended.takes_part(node):
        return False
    id = walk.reducer.reduce_group.next_step_id(node, ended.number)
    answer = walk.reducer.fetcher.fetch_message(id)
    return not isinstance(answer, Missing) and raw_metadata_of(answer).get(_NEXT) == step
