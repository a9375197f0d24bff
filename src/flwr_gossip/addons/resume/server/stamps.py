"""Stamps the messages that the user's ServerApp code sends with the position of a checkpointed run.

A resumed run resends such messages, for example queries, if they came after its checkpoint, so a
client must roll back to its state before them. Only the ServerApp knows which messages these are.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from copy import copy
from functools import partial

from flwr.app import ConfigRecord, Message, RecordDict

from flwr_gossip.server_free.messages import RECORD, STAMP_RECORD, Stamp
from flwr_gossip.strategies.control.grid import Hooks, intercepting
from flwr_gossip.strategies.loop.training_run import TrainingRun


def stamping(run: TrainingRun) -> AbstractContextManager[None]:
    """Let the run's grid stamp messages in the block. Without a checkpoint, it is not touched."""
    if not run.checkpointer.is_saving:
        return nullcontext()
    return intercepting(run.roster.grid, Hooks(messages=partial(_stamped, run)))


def _stamped(run: TrainingRun, messages: Iterable[Message]) -> list[Message]:
    """Return the messages, with each project message to a member replaced by a stamped copy."""
    messages = list(messages)
    if not run.checkpointer.is_saving or not any(map(_is_of_project, messages)):
        return messages
    spec, roster = run.spec, run.roster
    peers = run.runtime.peer_setup(spec)
    members = enumerate(roster.members)
    nodes = {member.node_id: node for node, member in members if node not in roster.removed}
    for index, message in enumerate(messages):
        node = nodes.get(message.metadata.dst_node_id)
        if node is None or not _is_of_project(message):
            continue
        stamp = Stamp(
            training=spec.training,
            key=spec.key,
            node=node,
            address=peers.addresses[0 if peers.local else node],
            local=peers.local,
            resumed=spec.rewound,
            adopted=spec.adopted,
            run_no=spec.run_no,
            checkpoint=run.checkpointer.round,
            round=run.state.last,
        )
        # The copy shares the metadata, so the project's message still gets its id.
        messages[index] = copy(message)
        records = {**message.content, STAMP_RECORD: ConfigRecord(stamp.to_values())}
        messages[index].content = RecordDict(records)
    return messages


def _is_of_project(message: Message) -> bool:
    """Return whether a message is neither an order nor stamped already."""
    if not message.has_content():
        return False
    return RECORD not in message.content and STAMP_RECORD not in message.content
