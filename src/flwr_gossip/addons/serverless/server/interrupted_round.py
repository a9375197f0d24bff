"""Writes a round's replies ahead of its masked sums, and restores them for a resumed run.

The strategy then aggregates the same replies again, also those of sites that are gone, and its
means are the sums that the sites have stored; see :mod:`.values.summed_round`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from flwr.app import RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.flower_internals.packed_records import (
    RecordHeads,
    read_header,
    read_records,
    split_records,
    with_header,
)
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.values.outcome import NodeChange
from flwr_gossip.strategies.values.summed_round import Replay, SummedRound

from .directed_steps import Cohort, DirectedSteps, Silent, TrainedReply
from .model_orders import is_masked

Trained = tuple[dict[int, TrainedReply], Silent]


class RecordedTraining:
    """Has the nodes train a round and records it, or replays the interrupted one."""

    def __init__(self, run: TrainingRun, steps: DirectedSteps) -> None:
        self._run = run
        self._steps = steps

    def train(
        self, round: int, addressed: Sequence[int], nodes: Sequence[int], cohorts: Sequence[Cohort]
    ) -> Trained:
        """Do what :meth:`.DirectedSteps.train` does; ``addressed`` has each message's recipient."""
        run = self._run
        if cohorts and (replay := run.checkpointer.replay):
            return self._replay(replay, cohorts)
        node_ids = {node: run.roster.members[node].node_id for node in sorted(run.roster.live)}
        replies, silent = self._steps.train(round, nodes, cohorts)
        if cohorts and is_masked(run) and run.checkpointer.is_saving:
            record = SummedRound(
                round=round,
                node_ids=node_ids,
                addressed=[node for node in addressed if node >= 0],
                nodes=list(nodes),
                # Pack them now, since the strategy may change them before it asks for a mean.
                replies={
                    slot: (_packed(records), form, list(non_finite))
                    for slot, (records, form, non_finite) in replies.items()
                },
                overdue=silent.overdue,
                starts=self._steps.store.starts,
            )
            self._steps.store.sum_log.begin(record)
        return replies, silent

    def _replay(self, replay: Replay, cohorts: Sequence[Cohort]) -> Trained:
        run, store, record = self._run, self._steps.store, replay.record
        store.sum_log.resume(replay)
        for change in replay.outcome:
            if isinstance(change, NodeChange):  # the strategy gets these errors from the roster
                for node, reason in change.failures:
                    run.roster.record_failure(node, reason)
                change = replace(change, failures=())
            run.apply(change)
        replies = {
            slot: TrainedReply(_unpacked(packed), form, non_finite)
            for slot, (packed, form, non_finite) in record.replies.items()
        }
        silent = Silent(record.overdue, set())
        sent = {slot: cohort.model for cohort in cohorts for slot in cohort.slots.values()}
        starts = {slot: store.add_earlier(sent.get(slot), at) for slot, at in record.starts.items()}
        self._steps.replay(record.round, record.nodes, replies.keys(), silent, starts)
        return replies, silent


def _packed(records: Mapping[str, object]) -> bytes:
    return b"".join(with_header(*split_records(records)))


def _unpacked(packed: bytes) -> RecordDict:
    return read_records(*read_header(memoryview(packed), RecordHeads))
