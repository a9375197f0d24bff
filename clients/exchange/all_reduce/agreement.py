"""Runs a client's all-reduce, and retries until all parts are averaged over the same models.

Different nodes reduce different parts, so a failure can leave a model in only some parts. In a flat
group, each node recomputes those parts alone. In a hierarchical group, the nodes retry together.
"""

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
"""The metadata key that describes a node's next attempt; its value is empty if there is none."""

OnRepeat = Callable[[], None]
"""Called whenever the node is about to compute parts again."""


def reduce_until_agreed(all_reduce: TreeAllReduce, on_repeat: OnRepeat) -> frozenset[int] | None:
    """Run the all-reduce. Return the slots missing from all parts, or None to use whole models."""
    group = all_reduce.reducer.reduce_group
    attempt = Attempt(0, range(len(group.top.owners)))
    agree = _agree_in_levels if group.top.children else _agree_flat
    return agree(all_reduce, attempt, on_repeat)


def _agree_flat(
    all_reduce: TreeAllReduce, attempt: Attempt, on_repeat: OnRepeat
) -> frozenset[int] | None:
    """Recompute locally each part whose set of missing models differs from the most common set.

    Only the parts that this node owns determine that set, or all parts if it owns none.
    """
    all_reduce.reduce_scatter(attempt)
    owned_missing = [metadata.missing_slots for metadata in all_reduce.metadata.values()]
    if not _needs_whole(all_reduce):  # else all nodes switch to whole models, and want no averages
        all_reduce.all_gather(attempt)
    if not all_reduce.reducer.reduce_group.is_all_to_all:
        _announce(all_reduce, attempt, "")
    if _needs_whole(all_reduce):
        return None
    missing = mode(
        owned_missing or [all_reduce.metadata[i].missing_slots for i in attempt.part_indices]
    )
    for index in attempt.part_indices:
        if all_reduce.metadata[index].missing_slots != missing:
            on_repeat()
            all_reduce.compute_alone(index, attempt)
        if all_reduce.metadata[index].missing_slots != missing:
            return None
    return None if _needs_whole(all_reduce) else frozenset(missing or ())


def _agree_in_levels(
    all_reduce: TreeAllReduce, attempt: Attempt, on_repeat: OnRepeat
) -> frozenset[int] | None:
    """Retry the parts that include a model which other parts lack, along with the other nodes."""
    group = all_reduce.reducer.reduce_group
    while True:
        all_reduce.reduce_scatter(attempt)
        all_reduce.all_gather(attempt)
        missing_in = {i: set(meta.missing_slots or ()) for i, meta in all_reduce.metadata.items()}
        missing = frozenset[int]().union(*missing_in.values())
        retry_parts = [i for i in sorted(missing_in) if missing_in[i] != missing]
        number = attempt.number + 1
        # Give up rather than drop most models because a few owners are cut off.
        is_hopeless = number == trees.MAX_PASSES or 2 * len(missing) > len(group.slots)
        if not retry_parts or is_hopeless or _needs_whole(all_reduce):
            _announce(all_reduce, attempt, "")
            return None if retry_parts or _needs_whole(all_reduce) else missing
        on_repeat()
        one_tree = None
        if trees.needs_one_tree(number, len(missing - missing.intersection(*missing_in.values()))):
            one_tree = trees.one_tree(group.top, frozenset(map(group.member, missing)))
            retry_parts = sorted(missing_in)
        step = repr((retry_parts, sorted(missing), bool(one_tree)))
        _announce(all_reduce, attempt, step)
        takes_part = cache(partial(_takes_part, all_reduce, attempt, step))
        attempt = Attempt(number, retry_parts, missing, takes_part, one_tree)


def _needs_whole(all_reduce: TreeAllReduce) -> bool:
    return any(metadata.needs_whole for metadata in all_reduce.metadata.values())


def _announce(all_reduce: TreeAllReduce, ended: Attempt, step: str) -> None:
    """Publish this node's next ``step`` after the attempt ``ended``; "" means no retry."""
    id = all_reduce.reducer.reduce_group.next_step_id(
        all_reduce.reducer.peer_client.context.node, ended.number
    )
    all_reduce.publish(id, with_metadata({}, **{_NEXT: step}), ())


def _takes_part(all_reduce: TreeAllReduce, ended: Attempt, step: str, node: int) -> bool:
    """Return whether ``node`` announced the same step. If not, waiting for it could deadlock."""
    if not ended.takes_part(node):
        return False
    id = all_reduce.reducer.reduce_group.next_step_id(node, ended.number)
    answer = all_reduce.reducer.fetcher.fetch_message(id)
    return not isinstance(answer, Missing) and raw_metadata_of(answer).get(_NEXT) == step
