"""The codecs ``update:...``: a node sends only what its training has changed.

The message for the half-step model h is Q(h - z), where the base z is the model from which the
training began, and Q rounds at random. After an exact average, all nodes have the same z. Each
message names its base by a digest, and the base stays in the sender's peer. A reader whose own base
has another digest fetches that one. So a message means the same model to all readers, and only the
traffic depends on what they have.

A model in parts has a base for each part. The average of a part is sent as an update too.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from ...server_free.arrays.models import (
    LazyModel,
    Model,
    ReadOnlyModel,
    content_digest,
    metadata_of,
    same_bits,
    with_metadata,
)
from ...server_free.arrays.roles import ALL_WEIGHTS, Handling
from ...server_free.compression import (
    Codec,
    Compressor,
    NoBase,
    coding_words,
    compress,
    decompress,
    is_compressed,
)
from ...server_free.errors import WireError
from ...server_free.peers.types import Kind, Missing, ModelId
from ...server_free.plans import VACANT
from ...server_free.support.logs import brief
from .fetcher import Fetcher
from .omissions import sent_bytes

BASE = "base"
"""Name of the metadata with the slot, the node and the digest of an update's base."""

_NOTE = re.compile(r"([0-9]{1,9}),([0-9]{1,9}),([0-9a-f]{64})")

_SPARE_HOLDERS = 2
"""Other nodes that are asked for a base if the sender of the update does not deliver it."""


@dataclass(frozen=True, slots=True)
class _Base:
    """The weights to which an update is added, and the id under which a peer has them."""

    id: ModelId
    arrays: Model
    digest: str


@dataclass(slots=True)
class Updates:
    """A :class:`.Compressor` for updates, which leaves all other messages to ``plain``.

    It decodes updates whatever the codec is, since "auto" may have changed that after they were
    published. ``bytes_fetched`` counts the bases that have come from other nodes.
    """

    fetcher: Fetcher
    plain: Compressor
    feeds_back: bool = False
    bytes_fetched: int = 0
    _start: Model = field(default_factory=dict)
    _own: dict[ModelId, _Base | None] = field(default_factory=dict)  # None if the peer lacks it
    _fetched: dict[int, _Base] = field(default_factory=dict)  # the latest one for each part
    _to_encode: dict[tuple[int, int], _Base] = field(default_factory=dict)  # by round and number

    @property
    def _codec(self) -> Codec:
        return Codec(self.fetcher.options.codec)

    def begin(self, start: Model) -> None:
        """Keep the model from which a training begins, and free the bases of the round before."""
        self._start = dict(start) if self._codec.sends_updates else {}
        self._own.clear()
        self._fetched.clear()
        self._to_encode.clear()

    def publish_base(self, slot: int, round: int, h: Model) -> None:
        """Store the base of ``h`` in the own peer. It must be there before the update is."""
        if not self._codec.sends_updates:
            return
        fetcher, roles = self.fetcher, self.fetcher.options.roles
        weights = {
            name: self._start[name]
            for name in (spec.name for spec in fetcher.validator.signature)
            if roles.is_trained(name, h[name]) and not roles.is_unchanged(name, h[name])
            if h[name].shape == self._start[name].shape
        }
        group = fetcher.parts.group(slot, round)
        pieces = {} if group else {slot: (slot, weights)}  # with the numbers of their messages
        for part_slot in group:
            part = fetcher.parts.part(round, part_slot, owner=slot)
            cut = {n: weights[n].reshape(-1)[place] for n, place in part.slices() if n in weights}
            pieces[part_slot] = part.number(slot, fetcher.plan.num_slots), cut
        readers = fetcher.plan.readers(fetcher.node, round)
        for part_slot, (number, arrays) in pieces.items():
            id = ModelId(round, part_slot, fetcher.node, Kind.BASE)
            fetcher.link.publish(id, arrays, readers, keep=round == fetcher.link.context.last)
            base = _Base(id, arrays, _digest(arrays))
            self._own[id] = self._to_encode[round, number] = base

    def encode(
        self, slot: int, round: int, h: Model, *, whole: bool, handling: Handling = ALL_WEIGHTS
    ) -> tuple[Model, Model]:
        """Return the update, and the model that readers will see. Arrays without a base are exact.

        ``slot`` is the number of the message; see :meth:`.Part.number`.
        """
        quantizer = self._codec.quantizer
        if quantizer is None or not self._codec.sends_updates:
            return self.plain.encode(slot, round, h, whole=whole, handling=handling)
        if (base := self._to_encode.get((round, slot))) is None:
            return h, h  # the average of parts that were published with another codec
        old = base.arrays
        exact = (h.keys() - old.keys()) | handling.exact
        for name, first in handling.tied.items():
            # One update keeps them equal only if they were equal before.
            if name in exact or first in exact or not same_bits(old[name], old[first]):
                exact |= {first, *(n for n, other in handling.tied.items() if other == first)}
        if exact >= h.keys():
            return h, h  # so that no reader fetches the base in vain
        bits = coding_words(self.fetcher.options.seed, round, slot)
        message = compress(h, quantizer, bits, old, replace(handling, exact=frozenset(exact)))
        note = f"{base.id.slot},{base.id.node},{base.digest}"
        return with_metadata(message, **{BASE: note}), LazyModel(partial(decompress, message, old))

    def decode(self, slot: int, round: int, message: Model) -> Model:
        """Return the model in a message; raises ``NoBase`` if its base does not arrive."""
        note = metadata_of(message).get(BASE)
        if note is None or not isinstance(message, ReadOnlyModel) or not is_compressed(message):
            return self.plain.decode(slot, round, message)
        base = self._base(*self._named(note, round))
        if self.fetcher.parts.group(base.id.slot, round):
            # The average of a part gets the base of its first term.
            self._to_encode.setdefault((round, base.id.slot), base)
        if message.decoded is None:  # nodes in one process share the message
            message.decoded = decompress(message, base.arrays)
        return message.decoded

    def _named(self, note: str, round: int) -> tuple[ModelId, str]:
        """Return the id and the digest of the base that a message names."""
        active = self.fetcher.plan.active(round)
        if found := _NOTE.fullmatch(note):
            slot, node = int(found[1]), int(found[2])
            if slot < len(active) and active[slot] != VACANT and node in active:
                return ModelId(round, slot, node, Kind.BASE), found[3]
        raise WireError(f"its base is {brief(note)!r}, which no node of round {round} can have")

    def _base(self, id: ModelId, digest: str) -> _Base:
        """Return the base with this digest, which is fetched only if this node lacks it."""
        fetcher, own_id = self.fetcher, self._counterpart(id, self.fetcher.node)
        part = id.slot if fetcher.parts.group(id.slot, id.round) else 0
        if own_id and own_id not in self._own:  # after the end of a segment, only the peer has it
            self._own[own_id] = self._fetch(own_id, waits=False)
        for known in (own_id and self._own[own_id], self._fetched.get(part)):
            if known and known.digest == digest:
                return replace(known, id=id)
        # The sender may have gone down since it delivered the update.
        others = (
            n for n in fetcher.plan.active(id.round) if n not in (id.node, fetcher.node, VACANT)
        )
        for node in (id.node, *islice(others, _SPARE_HOLDERS)):
            wanted = self._counterpart(id, node)
            base = self._fetch(wanted, waits=node == id.node) if wanted else None
            if base and base.digest == digest:
                fetcher.options.roles.check_values(base.arrays, str(base.id))
                self._fetched[part] = base
                return base
        raise NoBase(f"it is an update, and node {id.node} has not delivered the model before it")

    def _counterpart(self, id: ModelId, node: int) -> ModelId | None:
        """Return the id that the base ``id`` would have at ``node``; None if that was idle."""
        if (slot := self.fetcher.plan.slot(node, id.round)) is None:
            return None
        is_part = self.fetcher.parts.group(id.slot, id.round)
        return replace(id, node=node, slot=id.slot if is_part else slot)

    def _fetch(self, id: ModelId, waits: bool) -> _Base | None:
        """Return a base, or None. Only a node that has published an update is sure to have one."""
        fetcher = self.fetcher
        no_wait = replace(fetcher.timeouts, start_s=0.01, ceiling_s=0.01)
        arrays = fetcher.link.fetch([id], fetcher.timeouts if waits else no_wait)[0]
        if isinstance(arrays, Missing):
            return None
        if id.node != fetcher.node:
            fetcher.parts.surplus[id.node] += 1
            self.bytes_fetched += sent_bytes(arrays)
        return _Base(id, arrays, _digest(arrays))


def _digest(arrays: Model) -> str:
    """Return a digest of a base, from a 128-bit checksum of each array.

    That is GMAC with a public key, which takes a tenth of the time of SHA-256. It could be forged,
    but a node that wants to falsify the average needs only its own update for that.
    """
    checksums = {}
    for name, array in arrays.items():
        mac = Cipher(algorithms.AES(bytes(16)), modes.GCM(bytes(12))).encryptor()
        mac.authenticate_additional_data(np.ascontiguousarray(array).reshape(-1).view("u1").data)
        mac.finalize()
        checksums[repr((name, array.shape, array.dtype.name))] = np.frombuffer(mac.tag, np.uint8)
    return content_digest(checksums)
