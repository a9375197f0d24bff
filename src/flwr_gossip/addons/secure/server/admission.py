"""The ServerApp's checks for secure aggregation, before round 1 and when a node joins later.

A site *insists* on secure sums if its node-config sets a minimum group size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from logging import INFO

from flwr_gossip.addons.secure.insisting import site_objection
from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.errors import ModelError, PlanError, RosterError
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.schedules import SMALLEST_GROUP, Batches, Schedule
from flwr_gossip.server_free.sections.secure_sums import MIN_GROUP_KEY
from flwr_gossip.server_free.support.logs import format_count, format_list, log, node_list
from flwr_gossip.server_free.support.names import current_names
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.initial import InitialModel
from flwr_gossip.strategies.values.spec import RunSpec

Members = Mapping[int, Member]


def check_sums(initial: InitialModel, schedule: Schedule, members: Members) -> None:
    """Raise a ``GossipError`` if the model, or the groups of a ``schedule``, rule out the sums."""
    _check_arrays(initial)
    _check_sizes(schedule, members)


def check_members(settings: Settings, members: Members) -> None:
    """Raise ``RosterError`` if these nodes cannot be in one run with these options."""
    if settings.secure:
        _check_peers({node: member for node, member in members.items() if member.join_reply.peer})
    insisting = [node for node, member in members.items() if member.join_reply.min_group]
    weighted_by = settings.weighted_by_key if settings.weighting == EXAMPLES else ""
    objection = site_objection(bool(settings.secure), settings.site_metrics, weighted_by)
    if insisting and objection:
        raise RosterError(
            f"{MIN_GROUP_KEY} is set at {_named(insisting, members)} to insist on secure sums, "
            f"but {objection}"
        )


def log_start(spec: RunSpec) -> None:
    """Log what the nodes report in a secure run. A run with shared noise has done so already."""
    settings = spec.settings
    if spec.noise:
        return
    weights = "by examples" if settings.weighting == EXAMPLES else "equally"
    replies = "each node's own metrics and number of examples (site_metrics)"
    if settings.pools_metrics:
        replies = (
            "the group's mean metrics and mean number of examples in each reply, so they cannot "
            "rank or weight nodes by these"
        )
    text = (
        "The updates are added in secure sums, weighted %s. The strategy's functions get %s. The "
        "mean still shows the update of a site that has most of the weight or of the change, and "
        "the names of a site's metrics are not hidden."
    )
    log(INFO, text, weights, replies)


def _check_arrays(initial: InitialModel) -> None:
    if growing := [name for name in initial.roles.growing if name not in initial.private]:
        raise ModelError(
            f"secure is True, but the arrays {format_list(growing)} get their lengths only in the "
            "first local update, and a secure sum needs fixed shapes. Run the model once before "
            "you take the initial arrays from it."
        )


def _check_sizes(schedule: Schedule, members: Members) -> None:
    """Raise if the sums in which the nodes take part are too small for all, or for some sites."""
    sizes = dict.fromkeys(members, min(schedule.num_slots, len(members)))
    if isinstance(schedule, Batches):
        sizes = {
            n: min(len(batch), sizes[n])
            for batch in schedule.batches(1)
            for n in batch
            if n in sizes
        }
    smallest = min(sizes.values(), default=len(members))
    remedy = "Start more nodes, and set min_available_nodes so that the run waits for them."
    if smallest < len(members):
        remedy = "Let more nodes train in a round: raise num_active, or the strategy's fraction."
    if smallest < SMALLEST_GROUP:
        raise PlanError(
            f"secure is True, but a round has only {format_count(smallest, 'node')}, and a secure "
            f"sum needs {SMALLEST_GROUP} or more. {remedy}"
        )
    for node, size in sorted(sizes.items()):
        if size < (minimum := members[node].join_reply.min_group):
            raise RosterError(
                f"{MIN_GROUP_KEY} is {minimum} at {_named([node], members)}, but its rounds have "
                f"only {size} nodes. {remedy}"
            )


def _check_peers(members: Members) -> None:
    """Raise unless TLS tells each peer which node it is talking to, and so whose keys it gets."""
    replies = {node: member.join_reply for node, member in members.items()}
    if no_tls := [node for node, reply in replies.items() if not reply.tls]:
        raise RosterError(
            f"secure is True, which needs mutual TLS, but --insecure is set at "
            f"{_named(no_tls, members)}. Start the peers without it; they then make their own keys."
        )
    if one_way := [n for n, reply in replies.items() if not (reply.certificate or reply.authority)]:
        raise RosterError(
            f"secure is True, which needs mutual TLS, but there is no --ssl-ca-certfile at "
            f"{_named(one_way, members)}. Add it, or start all peers without --ssl-..., so that "
            "they make their own keys."
        )
    # The address of a peer without a public port means something on its own machine only.
    if twins := _sharing(replies, lambda reply: "" if reply.closed else reply.peer):
        raise RosterError(
            f"secure is True, but {_named(twins, members)} have the same peer, at "
            f"{replies[twins[0]].peer}. Give each SuperNode a peer of its own."
        )
    if twins := _sharing(replies, lambda reply: reply.certificate or reply.fingerprint):
        raise RosterError(
            f"secure is True, but the peers of {_named(twins, members)} have the same certificate, "
            "so each could pass for the other. Give each peer a key of its own."
        )


def _sharing(replies: Mapping[int, JoinReply], value_of: Callable[[JoinReply], str]) -> list[int]:
    """Return the first group of nodes that have the same value, other than ""."""
    nodes: defaultdict[str, list[int]] = defaultdict(list)
    for node, reply in replies.items():
        nodes[value_of(reply)].append(node)
    return next((group for value, group in nodes.items() if value and len(group) > 1), [])


def _named(nodes: Collection[int], members: Members) -> str:
    if current_names():
        return format_list([members[node].name for node in sorted(nodes)])
    return (
        f"{node_list(nodes)} ({format_list([members[node].identity for node in sorted(nodes)], 2)})"
    )
