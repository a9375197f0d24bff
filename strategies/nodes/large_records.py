"""Warns if the nodes' replies carry records so large that they may contain a model.

A reply's arrays go to the peers, but its metrics and other records go to the server, so a model in
them would defeat decentralized training. The ServerApp checks the answers to its orders.
"""

from __future__ import annotations

from flwr.app import RecordDict

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import content_bytes
from flwr_gossip.server_free.support.logs import size_text, warn_once
from flwr_gossip.server_free.support.names import node_name

from .messenger import Answers
from .replies import Reported, records_by_round

_MIN_BYTES = 20_000
"""Ordinary metrics may be larger than a very small model, but not larger than this."""

_WARNING = (
    "The train function of %s returns %s of metrics and other records, beside a model of %s. "
    "These go to the server. If they hold the model or its update, the server still sees it, and "
    "has as much traffic as before: return those numbers as the reply's arrays."
)


def warn_of_large_records(answers: Answers, model_bytes: int, warned: set[str]) -> None:
    """Warn once if a local update's records have half the size of the model or more."""
    limit = max(model_bytes // 2, _MIN_BYTES)
    if answers.bytes_through_server < limit * len(answers.reports):
        return  # a run with thousands of nodes must not read each reply twice
    for node, reported in answers.reports.items():
        num_bytes = _max_record_bytes(reported, answers.replies[node].content)
        if num_bytes >= limit:
            sizes = size_text(num_bytes), size_text(model_bytes)
            warn_once(warned, "large records", _WARNING, node_name(node), *sizes)
            return


def _max_record_bytes(reported: Reported, content: RecordDict) -> int:
    try:
        by_round = records_by_round(reported, content, evaluating=False)
    except PlanError:  # it becomes a failure when the metrics are aggregated
        return 0
    return max(map(content_bytes, by_round.values()), default=0)
