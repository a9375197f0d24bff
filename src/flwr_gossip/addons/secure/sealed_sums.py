"""A masked sum that its own members cannot read until the ServerApp gives them a key.

The order of such a sum has a *seal*, a new X25519 public key. Each member mixes the secret that it
shares with the seal into the key of its own mask. The protocol runs as always, but ends with a
masked total, since no member knows another one's shared secret. The seal's private key, which
serves this one sum, gives all of them. The seal only adds a condition for opening, so the rule for
retries still holds, also against the ServerApp. This has had no outside review.

The members store the total. Those to which the strategy sends the mean get the key. If the strategy
reads the mean, each member sends the ServerApp the part that it has added up, and one sends the
:class:`Header`. All readers decode the same integers, and so get the same bits.

With a server optimizer, the members step at once, so their sum is open. The ServerApp gets its
parts in the same way, but needs no key, and checks the result of the step instead of the total.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Literal, NamedTuple

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.arrays.serialization import raw_bytes
from flwr_gossip.server_free.errors import WireError, one_line
from flwr_gossip.server_free.sections.secure_sums import MOST_MEMBERS
from flwr_gossip.server_free.support.logs import node_list

from . import block_bounds
from .keys import sealed_mask
from .masks import Body, Vector, head_from, masked
from .messages import SecretByNode
from .pooling import Bodies
from .updates import StartModel

_Part = list[tuple[Literal[1, 2, 4, 8], memoryview]]
"""For each array of a body: the bytes of one integer, and the integers."""

_HEADER = "header"
_UNREADABLE = (msgspec.MsgspecError, ArithmeticError, LookupError, TypeError, ValueError)


class Header(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """What decodes the total of ``size`` terms, apart from the key and the round's start."""

    survey: bytes
    size: Annotated[int, msgspec.Meta(ge=1, le=MOST_MEMBERS)]
    weight: Annotated[float, msgspec.Meta(gt=0, le=1e300)]
    head: bytes
    own_masks: SecretByNode
    public_keys: SecretByNode
    is_common: bool
    """False if the members began with different models, so that their terms start from zeros."""
    grown: dict[str, Annotated[int, msgspec.Meta(ge=0, le=1 << 24)]] = {}
    """The new lengths of the vectors that have grown in the training, which start from zeros."""
    is_exact: bool = False
    """True if the members have ignored the run's codec, as after a dropout."""
    bounds: bytes = b""
    """The body of the survey, if it has one."""


class _Packed(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    header: Header
    total: _Part | str
    """Only its digest if the members have sent their parts."""
    start: list[tuple[tuple[int, ...], memoryview]] | None
    """The shapes and the numbers of its arrays, unless the ServerApp has them."""


class SealedSum(NamedTuple):
    """The masked ``total`` of a sum. A member that still has its ``bodies`` decodes it faster."""

    header: Header
    total: Body
    bodies: Bodies | None = None

    def mean(self, key: str, start: Model, update_bits: int, roles: Roles) -> Model:
        """Return the mean of the arrays in ``start``; raises ``WireError`` or ``ModelError``.

        ``key`` is "" for an open sum. A writable total is unmasked in place.
        """
        header, private = self.header, bytes.fromhex(key)
        try:
            if header.grown.keys() - roles.growing.keys():
                raise ValueError("an array has grown that cannot")
            keys = [
                sealed_mask(own_mask, private, header.public_keys[node]) if key else own_mask
                for node, own_mask in header.own_masks.items()
            ]
            total = tuple(np.require(ring, requirements="W") for ring in self.total)
            # The only word of the head counts the members.
            head = masked(Vector(head_from(header.head) if key else (0,), total), (), keys).head
            if key and head != (len(keys),):
                raise ValueError("the masks did not cancel")
            if self.bodies:
                return self.bodies.mean(total, header.weight)
            grown = {name: np.zeros(n, start[name].dtype) for name, n in header.grown.items()}
            start = {**start, **grown}
            base = StartModel(start) if header.is_common else StartModel.unknown(start)
            bits = 0 if header.is_exact else update_bits
            bounds = (np.frombuffer(header.bounds, block_bounds.DTYPE),)
            scale = base.scale(head_from(header.survey), header.size, bits, roles, bounds)
            return base.mean(total, header.weight, scale)
        except _UNREADABLE as error:
            raise WireError(f"it cannot be read: {one_line(error):.200}") from error

    def to_model(self) -> Model:
        """Return the form in which a member's peer stores this sum."""
        header = np.frombuffer(msgspec.msgpack.encode(self.header), np.uint8)
        return {_HEADER: header, **_numbered(self.total)}

    @staticmethod
    def of_model(model: Model) -> SealedSum:
        """Return the sum in the result of :meth:`to_model`."""
        header = msgspec.msgpack.decode(model[_HEADER].data, type=Header)
        return SealedSum(header, tuple(ring for name, ring in model.items() if name != _HEADER))

    def packed(self, start: Model | None, is_in_parts: bool) -> bytes:
        """Serialize this sum for the ServerApp, with the ``start`` if it lacks that."""
        has_parts = is_in_parts and self.total
        total = quick_digest(_numbered(self.total)) if has_parts else _part(self.total)
        arrays = None if start is None else [(a.shape, raw_bytes(a)) for a in start.values()]
        return msgspec.msgpack.encode(_Packed(self.header, total, arrays))


def pack_part(part: Body) -> bytes:
    """Serialize the masked sum of one member's part."""
    return msgspec.msgpack.encode(_part(part))


def unpack_sum(
    content: bytes | memoryview,
    parts: Mapping[int, bytes | memoryview],
    signature: Signature,
    max_members: int,
    is_sealed: bool = True,
) -> tuple[SealedSum, Model | None]:
    """Undo :meth:`SealedSum.packed`, given node -> its part; raises ``WireError`` if invalid."""
    try:
        packed = msgspec.msgpack.decode(content, type=_Packed)
        if max(len(packed.header.own_masks), packed.header.size) > max_members:
            raise ValueError(f"it has more than {max_members} members")
        if isinstance(packed.total, str):
            members = sorted(packed.header.own_masks)
            if missing := set(members) - parts.keys():
                raise LookupError(f"no part has arrived from {node_list(missing)}")
            bodies = (_body(msgspec.msgpack.decode(parts[node], type=_Part)) for node in members)
            total = tuple(map(np.concatenate, zip(*bodies, strict=True)))
            if is_sealed and quick_digest(_numbered(total)) != packed.total:
                raise ValueError("the parts do not have the digest of the node's sum")
        else:
            total = _body(packed.total)
        start = None
        if packed.start is not None:
            start = {
                spec.name: np.frombuffer(data, spec.dtype).reshape(shape)
                for spec, (shape, data) in zip(signature, packed.start, strict=True)
            }
    except _UNREADABLE as error:
        raise WireError(f"it cannot be read: {one_line(error):.200}") from error
    return SealedSum(packed.header, total), start


def _numbered(body: Body) -> Model:
    return {str(index): ring for index, ring in enumerate(body)}


def _part(body: Body) -> _Part:
    return [(ring.itemsize, raw_bytes(ring)) for ring in body]  # type: ignore[misc]


def _body(part: _Part) -> Body:
    return tuple(np.frombuffer(data, f"<u{width}") for width, data in part)
