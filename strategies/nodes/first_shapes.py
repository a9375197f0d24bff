"""Adopts the shapes or the wider floats that the first local updates return.

FedAvg accepts any arrays on which the replies agree. Here, peers and clients need the shapes before
a model is sent. So a node whose first local update returns other shapes caches that reply and
reports the shapes, and the ServerApp checks here that the nodes agree. The run then restarts its
first segment, without a second call of these nodes' train functions; see
:mod:`flwr_gossip.clients.user.first_reply`. Wider floats, such as float32 for a model in float16,
take the same way, and each array gets the widest dtype that a node has returned.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from flwr_gossip.server_free.arrays.layouts import is_wider
from flwr_gossip.server_free.arrays.models import Signature, TensorSpec
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import SegmentRequest, WorkRequest
from flwr_gossip.server_free.support.logs import format_list, node_list, sanitize
from flwr_gossip.server_free.support.names import node_name

_MAX_GROUPS = 4


def may_change_shapes(request: WorkRequest | None) -> bool:
    """Return whether the replies to a request decide on the signature of the run's model."""
    if not isinstance(request, SegmentRequest):
        return False
    return request.run.layout.may_restart and request.first == 1 <= request.last


def widest_dtypes(reports: Iterable[Report]) -> dict[str, str]:
    """Return name -> the widest dtype, for the arrays that nodes have returned in wider floats."""
    widest: dict[str, str] = {}
    for report in reports:
        for name, dtype in report.model.wider.items():
            if name not in widest or is_wider(dtype, widest[name]):
                widest[name] = dtype
    return widest


def agreed_shapes(reports: Mapping[int, Report]) -> Signature:
    """Return the shapes that the nodes report, or none; raise ``ModelError`` if they differ.

    As with FedAvg, the order of the arrays may differ. The first node's order is used.
    """
    shapes = {
        node: reports[node].model.shapes for node in sorted(reports) if reports[node].model.shapes
    }
    groups: dict[frozenset[TensorSpec], list[int]] = {}
    for node, specs in shapes.items():
        if all(spec.dtype == "uint8" and len(spec.shape) == 1 for spec in specs):
            raise ModelError(
                f"the training of {node_name(node)} returns only bytes (dtype uint8): a serialized "
                "model, such as XGBoost's or a pickle, which cannot be averaged. Return the "
                "parameters as arrays, or use one of Flower's own strategies."
            )
        groups.setdefault(frozenset(specs), []).append(node)
    if len(groups) > 1:
        raise ModelError(_describe_mismatch(groups))
    return next(iter(shapes.values()), ())


def _describe_mismatch(groups: Mapping[frozenset[TensorSpec], list[int]]) -> str:
    common = frozenset.intersection(*groups)
    parts = []
    for specs, nodes in list(groups.items())[:_MAX_GROUPS]:
        differing = sorted(f"{sanitize(s.name)!r} {s.shape} {s.dtype}" for s in specs - common)
        arrays = format_list(differing, 3) if differing else "no further arrays"
        parts.append(f"{node_list(nodes)}: {arrays}")
    if len(groups) > _MAX_GROUPS:
        parts.append("...")
    return (
        f"the nodes' first local updates return different arrays, which cannot be averaged. "
        f"{'; '.join(parts)}. Every node must use the same model. With scikit-learn, every node "
        "needs examples of all classes."
    )
