"""The checks of secure aggregation that a site makes itself, as it need not trust the ServerApp.

A site *insists* if its node-config has ``gossip-min-group``. It then takes part only in secure
sums with at least that many members, and answers no other message that could show its model or its
metrics. Queries still reach the app's own functions.
"""

from __future__ import annotations

from collections.abc import Mapping

from flwr.app import MessageType

from flwr_gossip.addons.secure.insisting import site_objection
from flwr_gossip.server_free.errors import ModError
from flwr_gossip.server_free.messages.requests import Request, RunSetup, SegmentRequest
from flwr_gossip.server_free.peers.types import PeerInfo
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import MIN_GROUP_KEY, Secure
from flwr_gossip.server_free.support.logs import sanitize

from .ledger import OF_THE_SITE

_HARMLESS = (MessageType.QUERY, "get_properties")


def min_group(node_config: Mapping[str, object]) -> int:
    """Return the smallest group that a site joins, or 0 if it does not insist."""
    if MIN_GROUP_KEY not in node_config:
        return 0
    value = node_config[MIN_GROUP_KEY]
    if type(value) is not int or value < SMALLEST_GROUP:
        raise ModError(
            f"{MIN_GROUP_KEY} in node-config must be an integer of at least {SMALLEST_GROUP}, "
            f"without quotes, got {sanitize(repr(value))}. With only two sites, each could work "
            "out the other's update from their sum."
        )
    return value


def check_plain_message(message_type: str, node_config: Mapping[str, object]) -> None:
    """Raise ``ModError`` if a site insists, and the reply to this message would not be masked."""
    kind = message_type.partition(".")[0]
    if kind in _HARMLESS or not (minimum := min_group(node_config)):
        return
    advice = "Use serverless(strategy, secure=True)."
    if kind == "get_parameters":
        advice = "Give the strategy initial_parameters."
    raise ModError(
        f"{_insists(minimum)}, and answers no plain {sanitize(kind)!r} message. {advice}"
    )


def check_order(request: Request, node_config: Mapping[str, object]) -> None:
    """Raise ``ModError`` if an order would show what its options or the site want hidden."""
    run = request.run
    minimum, secure = min_group(node_config), run.options.secure
    if secure and _bypasses_sums(request, secure):
        raise ModError("the ServerApp asks for secure sums, and for steps that would bypass them.")
    if minimum and (objection := _objection(run)):
        raise ModError(f"{_insists(minimum)}, but {objection}")


def check_peers(run: RunSetup, local_peer: PeerInfo) -> None:
    """Raise ``ModError`` if somebody could act for several members, or swap their keys."""
    if run.local:
        return
    if not (local_peer.tls_files and local_peer.tls_files.is_mutual):
        raise ModError(
            "a secure sum needs peers with mutual TLS, and this node's has none. Start it without "
            "--insecure, and with --ssl-ca-certfile if it has an issued certificate."
        )
    names = [
        name for node, name in enumerate(identities(run)) if node not in run.nodes.members.removed
    ]
    if len(set(names)) < len(names):
        raise ModError(
            "two nodes have the same peer, so one site would count twice in a secure sum. Give "
            "each SuperNode a peer of its own."
        )


def identities(run: RunSetup) -> tuple[str, ...]:
    """Return for each node the identity that TLS verifies: its peer's own key, or its address."""
    return run.nodes.members.certificates or run.nodes.addresses


def _bypasses_sums(request: Request, secure: Secure) -> bool:
    run = request.run
    # With other shapes, a node would keep its first reply, or get a model that no other one checks.
    if run.plan.algorithm.overlaps or run.layout.may_restart or run.layout.has_stand_ins:
        return True
    if secure.site_metrics or not isinstance(request, SegmentRequest):
        return False
    return bool(request.train.evaluate_after or request.train.evaluate_idle)  # these have no sum


def _objection(run: RunSetup) -> str:
    """Return why a site that insists refuses a run, or ""."""
    secure = run.options.secure
    # Only a simulation has its peer in the client's own process.
    is_simulated = run.local.startswith("memory:")
    if secure and (secure.in_turn or run.local) and not is_simulated:
        return "this run would leave out the masks, as a simulation does."
    if secure and run.training == OF_THE_SITE:
        return f"this run's training id is {OF_THE_SITE!r}, which the site reserves for itself."
    if secure is None:
        return site_objection(False, False, "")
    objection = site_objection(True, secure.site_metrics, run.options.weighted_by)
    return objection or site_objection(True, False, secure.count_key)  # it weights the metrics


def _insists(minimum: int) -> str:
    return f"this site insists on secure sums ({MIN_GROUP_KEY}={minimum} in its node-config)"
