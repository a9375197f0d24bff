"""Sends a masked mean to the ServerApp as the integers of its sum, in a run with an update codec.

The ServerApp has the model from which the round began. So it decodes the integers as the members
have, and gets their exact bits, which a digest verifies.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.sections.secure_sums import MOST_MEMBERS

from .masks import Body, head_bytes, head_from
from .updates import StartModel


class _Packed(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    digest: str
    survey: bytes
    size: Annotated[int, msgspec.Meta(ge=1, le=MOST_MEMBERS)]
    weight: Annotated[float, msgspec.Meta(gt=0)]
    total: list[tuple[Literal[1, 2, 4, 8], bytes]]
    """The bytes of one integer, and all integers of that width."""


def pack_sum(mean: Model, survey: Sequence[int], size: int, weight: float, total: Body) -> bytes:
    """Serialize the sum of ``size`` bodies, with all that is needed to decode it into ``mean``."""
    rings = [(ring.itemsize, ring.astype(f"<u{ring.itemsize}").tobytes()) for ring in total]
    return msgspec.msgpack.encode((quick_digest(mean), head_bytes(survey), size, weight, rings))


def unpack_sum(content: bytes | memoryview, start: Model, update_bits: int, roles: Roles) -> Model:
    """Undo :func:`pack_sum`; raises ``WireError`` or ``ModelError`` unless it gives that mean."""
    base = StartModel(start)
    try:
        packed = msgspec.msgpack.decode(content, type=_Packed)
        scale = base.scale(head_from(packed.survey), packed.size, update_bits, roles)
        total = tuple(np.frombuffer(data, f"<u{width}") for width, data in packed.total)
        mean = base.mean(total, packed.weight, scale)
    except (msgspec.MsgspecError, ArithmeticError, LookupError, TypeError, ValueError) as error:
        raise WireError(f"it cannot be read: {error!r:.200}") from error
    if quick_digest(mean) != packed.digest:
        raise WireError("the result does not have the digest of the node's mean")
    return mean
