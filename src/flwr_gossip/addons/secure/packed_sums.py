"""Sends a masked mean to the ServerApp as the integers of its sum, while the members exchange them.

Each member sends the part that it has added up, which still has all members' own masks. Once the
sum is open, one member sends the keys of these masks. Those of other attempts stay secret, so their
parts reveal nothing. The ServerApp has the model from which the round began. So it decodes the
integers as the members have, and gets their exact bits, which a digest verifies.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Literal

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import WireError, one_line
from flwr_gossip.server_free.sections.secure_sums import MOST_MEMBERS
from flwr_gossip.server_free.support.logs import node_list

from .masks import Body, Vector, head_bytes, head_from, masked
from .messages import SecretByNode
from .updates import StartModel

_Part = list[tuple[Literal[1, 2, 4, 8], memoryview]]
"""For each array of a body: the bytes of one integer, and the integers."""


class _Opening(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    digest: str
    survey: bytes
    size: Annotated[int, msgspec.Meta(ge=1, le=MOST_MEMBERS)]
    weight: Annotated[float, msgspec.Meta(gt=0)]
    own_masks: SecretByNode


def pack_part(part: Body) -> bytes:
    """Serialize the masked sum of one member's part."""
    rings = (ring.astype(f"<u{ring.itemsize}", copy=False) for ring in part)
    return msgspec.msgpack.encode([(ring.itemsize, ring.view("u1").data) for ring in rings])


def pack_opening(
    mean: Model, survey: Sequence[int], size: int, weight: float, own_masks: Mapping[int, bytes]
) -> bytes:
    """Serialize all that is needed to decode the parts of a sum of ``size`` terms into ``mean``."""
    return msgspec.msgpack.encode((quick_digest(mean), head_bytes(survey), size, weight, own_masks))


def unpack_sum(
    opening: bytes | memoryview,
    parts: Mapping[int, bytes | memoryview],
    start: Model,
    update_bits: int,
    roles: Roles,
) -> Model:
    """Return the mean, given node -> its part; raises ``WireError`` or ``ModelError`` if not."""
    base = StartModel(start)
    try:
        found = msgspec.msgpack.decode(opening, type=_Opening)
        if missing := found.own_masks.keys() - parts.keys():
            raise LookupError(f"no part has arrived from {node_list(missing)}")
        bodies = (_unpack_part(parts[node]) for node in sorted(found.own_masks))
        total = tuple(map(np.concatenate, zip(*bodies, strict=True)))
        # The masks begin with that of the head, whose only word counts the members.
        masked(Vector((0,), total), added=(), subtracted=found.own_masks.values())
        scale = base.scale(head_from(found.survey), found.size, update_bits, roles)
        mean = base.mean(total, found.weight, scale)
    except (msgspec.MsgspecError, ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise WireError(f"it cannot be read: {one_line(error):.200}") from error
    if quick_digest(mean) != found.digest:
        raise WireError("the result does not have the digest of the node's mean")
    return mean


def _unpack_part(content: bytes | memoryview) -> Body:
    rings = msgspec.msgpack.decode(content, type=_Part)
    return tuple(np.frombuffer(data, f"<u{width}") for width, data in rings)
