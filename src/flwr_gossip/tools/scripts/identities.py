"""Emulates the contexts and ids that Flower would give a script's clients and its strategy.

:mod:`.apps` runs the script inside an app, whose own contexts and node ids differ from what the
script expects:

- With ``start_client``, ``context.node_config`` is empty and ``context.node_id`` is -1.
- With ``start_simulation``, the node config has ``partition-id`` and ``num-partitions`` as text,
  and ``context.node_id`` is the node's id. A strategy's client proxies have ``partition_id``. Their
  ``cid`` is the id that ``client_fn(cid)`` gets, or else ``context.node_id`` as text.
- With ``run_simulation``, the node config has these two as numbers.

``context.run_config`` is empty, and ``context.state`` lasts for the run. With ``flwr run``, the ids
of ``start_simulation`` cost one more message to each node.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from logging import INFO
from threading import Lock
from typing import Any

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import REFUSES, old, refuses_app
from flwr_gossip.server_free.simulation.in_process import FIRST_NODE_ID, InProcessGrid
from flwr_gossip.server_free.sites.invited import invited_name
from flwr_gossip.server_free.support.logs import format_count, log, sanitize

from .calls import StartCall

QUESTION = "query.partition_of_script"
"""The type of the message that asks a node for its partition-id."""

_PARTITION = "partition-id"
_ANSWER_S = 3600.0  # a SuperNode may first install the app's dependencies


def context_for(call: StartCall, context: Context) -> Context:
    """Return the context of a script's client. It shares its state with the node's ``context``."""
    if not call.count_name:
        return Context(0, -1, {}, context.state, {})
    ids = call.ids
    index = _checked(context.node_config.get(_PARTITION), len(ids), "this node")
    if call.name == "run_simulation":
        numbers: dict[str, Any] = {_PARTITION: index, "num-partitions": len(ids)}
        return Context(context.run_id, context.node_id, numbers, context.state, {})
    config = {_PARTITION: ids[index], "num-partitions": str(len(ids))}
    return Context(0, context.node_id, config, context.state, {})


def answer(question: Message, context: Context) -> Message:
    """Return a node's reply to the ``QUESTION``."""
    partition = {key: value for key, value in context.node_config.items() if key == _PARTITION}
    return Message(RecordDict({"node": ConfigRecord(dict(partition))}), reply_to=question)


@contextmanager
def simulated_proxies(call: StartCall, grid: Grid) -> Iterator[None]:
    """Give the client proxies of the block the ids that they have under ``start_simulation``."""
    ids = call.ids
    # Up to Flower 1.9, cid was the id that client_fn got. Since then it is the context's node_id.
    has_cid = call.takes_cid or "clients_ids" in call.arguments
    partitions = _ask(grid, grid.get_node_ids(), len(ids))
    if len(set(partitions.values())) < len(partitions):
        raise PlanError("two nodes have the same partition-id; give each its own in --node-config.")
    lock = Lock()
    kind = old.GridClientProxy
    initialize = kind.__init__

    def with_ids(proxy: Any, *arguments: Any, **named: Any) -> None:
        initialize(proxy, *arguments, **named)
        with lock:
            if proxy.node_id not in partitions:  # a SuperNode that was restarted has a new id
                partitions.update(_ask(grid, [proxy.node_id], len(ids)))
        index = partitions[proxy.node_id]
        proxy.partition_id = int(ids[index]) if str(ids[index]).isdecimal() else index
        if has_cid:
            proxy.cid = ids[index]

    kind.__init__ = with_ids  # Flower makes the proxies itself, and takes no other class
    try:
        yield
    finally:
        kind.__init__ = initialize


def _ask(grid: Grid, node_ids: Iterable[int], count: int) -> dict[int, int]:
    """Return the partition-id of each node."""
    if isinstance(grid, InProcessGrid):  # a message would count in the run's time and traffic
        return {node_id: node_id - FIRST_NODE_ID for node_id in node_ids}
    node_ids = list(node_ids)
    log(INFO, "Asking %s for the partition-id.", format_count(len(node_ids), "node"))
    questions = [Message(RecordDict(), node_id, QUESTION) for node_id in node_ids]
    replies = grid.send_and_receive(questions, timeout=_ANSWER_S)
    by_node = {reply.metadata.src_node_id: reply for reply in replies}
    partitions = {}
    for node_id in node_ids:
        reply = by_node.get(node_id)
        if reply and refuses_app(reply):
            raise PlanError(f"{invited_name(node_id) or f'node {node_id}'} {REFUSES}.")
        if reply is None or reply.has_error():
            reason = sanitize(reply.error.reason or "", 300) if reply else "no reply came"
            raise PlanError(f"node {node_id} has not told its partition-id: {reason}")
        value = reply.content.config_records.get("node", ConfigRecord()).get(_PARTITION)
        partitions[node_id] = _checked(value, count, f"node {node_id}")
    return partitions


def _checked(partition: object, count: int, node: str) -> int:
    if type(partition) is not int or not 0 <= partition < count:
        raise PlanError(
            f"the partition-id of {node} must be between 0 and {count - 1}, "
            f"got {sanitize(repr(partition))}. Start each SuperNode with --node-config "
            '"partition-id=...".'
        )
    return partition
