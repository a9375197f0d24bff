"""The messages of secure aggregation (see :mod:`.protocol`), and their serialization.

A message is a header, called its *note*, plus arrays. ``context`` identifies the attempt, and
tokens and openers are the secrets that unmask the sum. Other members are not trusted.
"""

from __future__ import annotations

from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.layouts import MAX_ARRAYS
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.sections.secure_sums import MOST_MEMBERS, Node
from flwr_gossip.server_free.support.logs import sanitize

from .masks import SECRET_BYTES, WORD_BYTES, Body
from .survey import SKETCH_WORDS, WORDS

MAX_WORDS = 1 << 16
"""The largest length of a head with metrics."""
MOST_ABOUT_BYTES = 1 << 16

_MAX_HEAD_BYTES = WORD_BYTES * (MAX_WORDS + (WORDS + SKETCH_WORDS) * MAX_ARRAYS)
_MAX_NOTE_BYTES = _MAX_HEAD_BYTES + 3 * SECRET_BYTES * MOST_MEMBERS
_NOTE = "note"
_RINGS = frozenset(map(np.dtype, ("u1", "u2", "u4", "u8")))

Secret = Annotated[bytes, msgspec.Meta(min_length=SECRET_BYTES, max_length=SECRET_BYTES)]
SecretByNode = Annotated[dict[Node, Secret], msgspec.Meta(max_length=MOST_MEMBERS)]


class _Note(msgspec.Struct, frozen=True, array_like=True, tag=True, forbid_unknown_fields=True):
    pass


class Hello(_Note, frozen=True):
    """Begins an attempt with a public ``key``; see :class:`.SumParams` and :class:`.Member`."""

    label: Secret
    key: Secret
    hides: bool
    excluded: Annotated[tuple[Node, ...], msgspec.Meta(max_length=MOST_MEMBERS)]
    about: Annotated[bytes, msgspec.Meta(max_length=MOST_ABOUT_BYTES)]


class Part(_Note, frozen=True):
    """Accompanies one part of the sender's masked body, and contains its whole masked head.

    In a sum without acks, it has the ``token``.
    """

    context: Secret
    head: bytes
    token: Secret | None = None


class Sum(_Note, frozen=True):
    """Accompanies the sum of one part over all members."""

    context: Secret


class Ack(_Note, frozen=True):
    """Says that the sender has all sums. Without its ``token``, nobody can open them."""

    context: Secret
    token: Secret


class Release(_Note, frozen=True):
    """Contains the tokens of all members, and the opener of each pair that the sender is in.

    In a sum without acks, it has the masked ``head`` of the total, which a reader may lack.
    """

    context: Secret
    tokens: SecretByNode
    openers: SecretByNode
    head: bytes = b""


class Pass(_Note, frozen=True):
    """Says that the sender has nothing for this step, so that nobody waits."""


Note = Hello | Part | Sum | Ack | Release | Pass

_DECODER: msgspec.msgpack.Decoder[Note] = msgspec.msgpack.Decoder(Note)


class SumMessage(NamedTuple):
    """A note, and the arrays that go with it."""

    note: Note
    body: Body = ()


PASS = SumMessage(Pass())


def to_model(message: SumMessage) -> Model:
    """Return a message in the form in which peers store it."""
    note = np.frombuffer(msgspec.msgpack.encode(message.note), np.uint8)
    return {_NOTE: note, **{str(index): array for index, array in enumerate(message.body)}}


def from_model(model: Model) -> SumMessage:
    """Return the message that another member has published; raises ``WireError`` if invalid."""
    names = [str(index) for index in range(len(model) - 1)]
    if list(model) != [_NOTE, *names] or len(names) > len(_RINGS):
        raise WireError(f"it has the arrays {sanitize(repr(list(model)[:5]))}, and no valid note")
    for name, array in model.items():
        if array.ndim != 1 or array.dtype not in _RINGS:
            raise WireError(f"its array {name!r} is not a vector of unsigned integers")
    if model[_NOTE].nbytes > _MAX_NOTE_BYTES:
        raise WireError(
            f"its note has {model[_NOTE].nbytes} bytes, above the limit of {_MAX_NOTE_BYTES}"
        )
    try:
        note = _DECODER.decode(model[_NOTE].tobytes())
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise WireError(f"its note is invalid: {sanitize(str(error), 200)}") from None
    return SumMessage(note, tuple(model[name] for name in names))
