"""Deduplicates a client's messages: omits arrays that readers already have, and restores them.

Omitted are arrays that still have their initial bits (such as a frozen backbone), an algorithm's
state for them, and duplicates of an earlier array in the message (tied weights). The sender
compares all bits, so the reader gets exactly the published message; checksums only select the
arrays worth comparing. A reader needs the initial arrays, but no earlier model.

In a simulation, all nodes share one copy of the unchanged arrays between their trainings. The
limits:

- Arrays of less than 64 bytes are always sent, and so are the records in ``travelling``.
- From the second order on, an all-reduce sizes its parts by the arrays that are sent. If many more
  begin to be sent, the parts adapt in the next segment.
- In an all-reduce, ties beyond the first 256 hold only up to rounding, and tied arrays of less than
  16 kB may be sent. In a round in which only some nodes tie a larger array, each node fetches the
  whole models.
- The final model travels whole if nodes pass it on, or if a node was away at the end. They pass it
  on only if one node would otherwise send more than two whole models.
- The ServerApp sends and receives whole models, and the user's functions get whole models.
- A peer that is restarted without its store loses the initial arrays. Its node may then fail
  once, and gets them again when it returns.

Leaving arrays out changes only the rounding of an exact average.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

import msgspec
import numpy as np

from flwr_gossip.clients.user.records import bare_name
from flwr_gossip.server_free.algorithms import Algorithm
from flwr_gossip.server_free.arrays.models import (
    MIN_SHARED_BYTES,
    SEPARATOR,
    Model,
    ReadOnlyModel,
    num_bytes,
    raw_metadata_of,
    read_only,
    same_bits,
    signature,
    signature_bytes,
    with_metadata,
)
from flwr_gossip.server_free.arrays.roles import Array, Roles
from flwr_gossip.server_free.arrays.serialization import encoded_bytes
from flwr_gossip.server_free.errors import PeerError, WireError
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import (
    NO_DESTINATIONS,
    Destinations,
    Publication,
)
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.support.logs import sanitize

from .model_parts import ModelParts

OMITTED = "omitted"
"""The metadata key that lists the arrays omitted from a message."""

_ENTRY_LENGTH = 100  # characters that this list may have for each array
_PREFIX_SIZE = 16  # most arrays that differ do so within this many leading numbers


class _Omitted(msgspec.Struct, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    """An array omitted at index ``place`` of a message; ``number`` indexes the run's array names.

    It equals the earlier array at index ``tied``. If ``tied`` is None, it is ``factor`` times the
    initial array, or times the slice ``cut`` of the flattened initial array.
    """

    place: int
    number: int
    cut: tuple[int, int] | None = None
    factor: float = 1.0
    tied: int | None = None


class OmittingPeerClient:
    """Wraps a :class:`.PeerClient`, omitting arrays on publishing and restoring them on fetching.

    ``initial`` returns the initial arrays. ``omits_initial`` is False if readers may not have them.
    """

    # A round reads these so often that __getattr__ would be slow.
    context: Any = property(attrgetter("_link.context"))
    traffic: Any = property(attrgetter("_link.traffic"))

    def __init__(
        self,
        peer_client: PeerClient,
        parts: ModelParts,
        roles: Roles,
        algorithm: Algorithm,
        initial: Callable[[], Model],
        omits_initial: bool = True,
    ) -> None:
        self._omits_initial = omits_initial
        self._link = peer_client
        self._load = initial
        self._slices = parts.slices
        self._roles = roles
        self._specs = {spec.name: spec for spec in parts.signature}
        records = ["", *(record + SEPARATOR for record in (*algorithm.mixed, *algorithm.own))]
        self._names = [record + name for record in records for name in self._specs]
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._factors = [1.0, 0.0, *algorithm.initial_factors]  # of an unchanged array's state
        self._loaded: Model = {}
        self._in_use: dict[str, Array] = {}  # the initial arrays that are in use

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

    def shared(self, model: Model) -> Model:
        """Return a model whose unchanged arrays are the initial ones themselves, not copies."""
        if not self._omits_initial:
            return model
        same: dict[str, Array] = {}
        for name, array in model.items():
            if array.nbytes < MIN_SHARED_BYTES:
                continue
            if name in self._in_use or self._roles.is_unchanged(name, array):
                try:
                    initial = self._initial(name)
                except PeerError:  # the local peer has lost the initial arrays, so omit no more
                    break
                if same_bits(array, initial):
                    same[name] = initial
        return {**model, **same} if same else model

    def hold_only(self, h: Model) -> Model:
        """Apply :meth:`shared` to a half-step model, and free the unused initial arrays."""
        h = self.shared(h)
        self._in_use = {name: array for name, array in self._in_use.items() if h.get(name) is array}
        # The initial arrays are views of one buffer. If under half is in use, copy that part out,
        # so that the buffer can be freed.
        if 2 * num_bytes(self._in_use) < num_bytes(self._loaded):
            self._in_use = {name: read_only(array.copy()) for name, array in self._in_use.items()}
            self._loaded = {}
        return {**h, **self._in_use} if self._in_use else h

    def omitted(self, model: Model) -> list[str]:
        """Return the names of the arrays that a message with this whole model leaves out."""
        sent = self._shortened(model, {})
        return [name for name in model if name not in sent]

    def publish(
        self,
        id: ModelId,
        model: Model,
        readers: Collection[int],
        replaces: Collection[ModelId] = (),
        *,
        keep: bool = False,
    ) -> None:
        """Publish a message without the arrays that its readers have."""
        self._link.publish(id, self._to_message(id, model), readers, replaces, keep=keep)

    def publish_all(self, publications: Sequence[Publication], *, keep: bool = False) -> None:
        """Publish several messages together, each as in :meth:`publish`."""
        shortened = [p._replace(message=self._to_message(p.id, p.message)) for p in publications]
        self._link.publish_all(shortened, keep=keep)

    def publish_parts(
        self,
        publications: Sequence[Publication],
        slices: Sequence[Mapping[str, slice]],
        keep: bool = True,
    ) -> None:
        """Publish parts whose array ``slices`` cannot be derived from their ids."""
        shortened = [
            publication._replace(message=self._shortened(publication.message, part_slices))
            for publication, part_slices in zip(publications, slices, strict=True)
        ]
        self._link.publish_all(shortened, keep=keep)

    def fetch(self, wants: Sequence[ModelId], timeouts: FetchTimeouts) -> list[Model | Missing]:
        """Return the messages with all their arrays."""
        return list(map(self._restore, self._link.fetch(wants, timeouts), wants))

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Yield the restored messages. A message with invalid omissions counts as missing."""
        return map(self._restore, self._link.fetch_each(wants, timeouts, oldest, into), wants)

    def _to_message(self, id: ModelId, model: Model) -> Model:
        # The peer of a node that was away gets the final model, and may have no initial arrays.
        return model if id.kind == Kind.FINAL else self._shortened(model, self._slices(id))

    def _initial(self, name: str) -> Array:
        if name not in self._in_use:
            self._loaded = self._loaded or self._load()
            self._in_use[name] = self._loaded[name]
        return self._in_use[name]

    def _shortened(self, model: Model, slices: Mapping[str, slice]) -> Model:
        """Drop the arrays that readers can restore, and list them in the message's metadata."""
        sent: dict[str, Array] = {}
        omitted: list[_Omitted] = []
        first_seen: dict[object, tuple[int, Array]] = {}
        for index, (name, array) in enumerate(self.shared(model).items()):
            sent[name] = array
            if array.nbytes < MIN_SHARED_BYTES or not self._may_omit(name, array):
                continue
            part = slices.get(name)
            entry = _Omitted(index, self._numbers[name], part and (part.start, part.stop))
            if (factor := self._factor(array, name, part)) is not None:
                entry.factor = factor
            elif checksums := self._roles.checksums.get(bare_name(name)):
                key = checksums, array.flat[:_PREFIX_SIZE].tobytes()
                entry.tied, original = first_seen.setdefault(key, (index, array))
                if entry.tied == index or not same_bits(array, original):
                    continue
            else:
                continue
            omitted.append(entry)
            del sent[name]
        if not omitted:
            return model
        omitted_json = msgspec.json.encode(omitted).decode()
        return with_metadata(sent, **{**raw_metadata_of(model), OMITTED: omitted_json})

    def _may_omit(self, name: str, array: Array) -> bool:
        """Return whether the run has such an array, so a short list cannot claim a huge model."""
        if name not in self._numbers:
            return False
        return array.nbytes <= signature_bytes((self._specs[bare_name(name)],))

    def _factor(self, array: Array, name: str, part: slice | None) -> float | None:
        """Return the factor that turns the initial array into ``array``, or None."""
        if (initial := self._in_use.get(bare_name(name))) is None:
            return None
        initial = initial if part is None else initial.reshape(-1)[part]
        for factor in self._factors_of(name, initial):
            if same_bits(array, _times(factor, initial)):
                return factor
        return None

    def _factors_of(self, name: str, initial: Array) -> list[float]:
        return self._factors if SEPARATOR in name and initial.dtype.kind == "f" else [1.0]

    def _restore(self, answer: Model | Missing, id: ModelId) -> Model | Missing:
        if not isinstance(answer, ReadOnlyModel) or OMITTED not in answer.metadata:
            return answer
        try:
            restored = answer.restored or self._insert_omitted(answer)
        except (WireError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            label = f"the model of node {id.node} from round {id.round}"
            reason = f"{label} has an invalid note of omitted arrays: {sanitize(str(error), 200)}"
            return Missing(id, "damaged", reason)
        if id.kind != Kind.PRIVATE:  # readers in one process decode and validate it once
            answer.restored = restored
        return restored

    def _insert_omitted(self, message: ReadOnlyModel) -> ReadOnlyModel:
        omitted_json, limit = message.metadata[OMITTED], _ENTRY_LENGTH * len(self._names)
        if len(omitted_json) > limit:
            raise WireError(f"it has {len(omitted_json)} characters, above the limit of {limit}")
        arrays, earliest, names = list(message.items()), 0, set(message)
        for entry in msgspec.json.decode(omitted_json, type=list[_Omitted]):
            if not (
                earliest <= entry.place <= len(arrays) and 0 <= entry.number < len(self._names)
            ):
                raise WireError(f"there is no array {entry.number} at place {entry.place}")
            if (name := self._names[entry.number]) in names:
                raise WireError(f"the model would have {name!r} twice")
            arrays.insert(entry.place, (name, self._rebuild_array(name, entry, arrays)))
            names.add(name)
            earliest = entry.place + 1
        restored = ReadOnlyModel(arrays)
        restored.metadata = {k: v for k, v in message.metadata.items() if k != OMITTED}
        restored.sent_bytes = sent_bytes(message)
        return restored

    def _rebuild_array(
        self, name: str, entry: _Omitted, arrays: Sequence[tuple[str, Array]]
    ) -> Array:
        if entry.tied is not None:
            if not (0 <= entry.tied < entry.place and self._may_omit(name, arrays[entry.tied][1])):
                raise WireError(f"{name!r} cannot equal the array at place {entry.tied}")
            return arrays[entry.tied][1]
        initial = self._initial(bare_name(name))
        if entry.cut is not None:
            start, stop = entry.cut
            if not 0 <= start < stop <= initial.size:
                raise WireError(f"{name!r} has no numbers {start} to {stop}")
            initial = initial.reshape(-1)[start:stop]
        if entry.factor not in self._factors_of(name, initial):
            raise WireError(f"{name!r} cannot be {entry.factor} times its initial array")
        return _times(entry.factor, initial)


def sent_bytes(message: Model) -> int:
    """Return the size of a fetched message as it was sent, before its arrays were restored."""
    recorded = message.sent_bytes if isinstance(message, ReadOnlyModel) else None
    return encoded_bytes(signature(message)) if recorded is None else recorded


def _times(factor: float, array: Array) -> Array:
    if factor == 1.0:
        return array
    if factor == 0.0:
        return read_only(np.zeros(array.shape, array.dtype))
    return read_only(np.asarray(factor * array + 0.0))  # a state has no negative zeros
