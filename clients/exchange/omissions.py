"""Leaves out of each message the arrays that its readers have already, and puts them in again.

These are arrays that still have their initial bits, an algorithm's state for them, and arrays that
equal an earlier one of the message. The sender compares all bits, so the reader gets exactly the
message that was published; checksums only tell which arrays are worth a comparison. Each message
stands for itself: a reader needs the initial arrays, but no earlier model.

In a simulation, all nodes share one copy of the unchanged arrays between their trainings. The
limits:

- Arrays of less than 64 bytes travel, and so do the records in ``travelling``.
- Averages in parts follow the arrays that travel from the second order on. If many more begin to
  travel, a segment with leases ends early; without them, the parts follow from the next one on.
- In parts, ties beyond the first 256 hold only up to rounding, and tied arrays of less than 16 kB
  may travel. In a round in which only some nodes tie a larger one, each node fetches the whole
  models.
- The final model travels whole if nodes pass it on, or if a node was away at the end. They pass it
  on only if one node would otherwise send more than two whole models.
- The ServerApp sends and receives whole models, and your functions get them.
- A peer that is restarted without ``--store`` loses the initial arrays. Its node may then fail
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
"""Name of the metadata that lists the arrays which a message leaves out."""

_ENTRY_LENGTH = 100  # characters that the note may have for each array
_FIRST = 16  # most arrays that differ do so in this many numbers


class _Omitted(msgspec.Struct, array_like=True, omit_defaults=True, forbid_unknown_fields=True):
    """The array at ``place`` in a message, whose name has this ``number`` among all names.

    It equals the array at the earlier place ``tied``. Without one, it is ``factor`` times the
    initial array, or times the ``cut`` of it when it is flattened.
    """

    place: int
    number: int
    cut: tuple[int, int] | None = None
    factor: float = 1.0
    tied: int | None = None


class OmittingPeerClient:
    """A :class:`.PeerClient` that publishes and fetches short messages over another one.

    ``initial`` returns the initial arrays. Unless it ``omits_initial``, its readers may lack them.
    """

    # A round reads these so often that __getattr__ would be slow.
    context: Any = property(attrgetter("_link.context"))
    traffic: Any = property(attrgetter("_link.traffic"))

    def __init__(
        self,
        link: PeerClient,
        parts: ModelParts,
        roles: Roles,
        algorithm: Algorithm,
        initial: Callable[[], Model],
        omits_initial: bool = True,
    ) -> None:
        self._omits_initial = omits_initial
        self._link = link
        self._load = initial
        self._slices = parts.slices
        self._roles = roles
        self._specs = {spec.name: spec for spec in parts.signature}
        records = ["", *(record + SEPARATOR for record in (*algorithm.mixed, *algorithm.own))]
        self._names = [record + name for record in records for name in self._specs]
        self._numbers = {name: number for number, name in enumerate(self._names)}
        self._factors = [1.0, 0.0, *algorithm.initial_factors]  # of an unchanged array's state
        self._loaded: Model = {}
        self._held: dict[str, Array] = {}  # the initial arrays that are in use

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
            if name in self._held or self._roles.is_unchanged(name, array):
                try:
                    initial = self._initial(name)
                except PeerError:  # the own peer has lost them, so the arrays travel
                    break
                if same_bits(array, initial):
                    same[name] = initial
        return {**model, **same} if same else model

    def hold_only(self, h: Model) -> Model:
        """Return :meth:`shared` of a half-step model, and free the other initial arrays."""
        h = self.shared(h)
        self._held = {name: one for name, one in self._held.items() if h.get(name) is one}
        # They are views of one buffer. A model that is mostly trained should not keep it.
        if 2 * num_bytes(self._held) < num_bytes(self._loaded):
            self._held = {name: read_only(one.copy()) for name, one in self._held.items()}
            self._loaded = {}
        return {**h, **self._held} if self._held else h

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
        self._link.publish(id, self._message(id, model), readers, replaces, keep=keep)

    def publish_all(self, publications: Sequence[Publication], *, keep: bool = False) -> None:
        """Do :meth:`publish` for several messages together."""
        short = [one._replace(message=self._message(one.id, one.message)) for one in publications]
        self._link.publish_all(short, keep=keep)

    def publish_parts(
        self,
        publications: Sequence[Publication],
        slices: Sequence[Mapping[str, slice]],
        keep: bool = True,
    ) -> None:
        """Publish messages whose ids do not tell which ``slices`` of arrays they have."""
        short = [
            one._replace(message=self._shortened(one.message, its))
            for one, its in zip(publications, slices, strict=True)
        ]
        self._link.publish_all(short, keep=keep)

    def fetch(self, wants: Sequence[ModelId], timeouts: FetchTimeouts) -> list[Model | Missing]:
        """Return the messages with all their arrays."""
        return list(map(self._restored, self._link.fetch(wants, timeouts), wants))

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Yield the messages with all their arrays; one with an invalid note counts as missing."""
        return map(self._restored, self._link.fetch_each(wants, timeouts, oldest, into), wants)

    def _message(self, id: ModelId, model: Model) -> Model:
        # The peer of a node that was away gets the final model, and may have no initial arrays.
        return model if id.kind == Kind.FINAL else self._shortened(model, self._slices(id))

    def _initial(self, name: str) -> Array:
        if name not in self._held:
            self._loaded = self._loaded or self._load()
            self._held[name] = self._loaded[name]
        return self._held[name]

    def _shortened(self, model: Model, slices: Mapping[str, slice]) -> Model:
        sent: dict[str, Array] = {}
        omitted: list[_Omitted] = []
        first: dict[object, tuple[int, Array]] = {}
        for place, (name, array) in enumerate(self.shared(model).items()):
            sent[name] = array
            if array.nbytes < MIN_SHARED_BYTES or not self._may_omit(name, array):
                continue
            part = slices.get(name)
            entry = _Omitted(place, self._numbers[name], part and (part.start, part.stop))
            if (factor := self._factor(array, name, part)) is not None:
                entry.factor = factor
            elif checksums := self._roles.checksums.get(bare_name(name)):
                key = checksums, array.flat[:_FIRST].tobytes()
                entry.tied, other = first.setdefault(key, (place, array))
                if entry.tied == place or not same_bits(array, other):
                    continue
            else:
                continue
            omitted.append(entry)
            del sent[name]
        if not omitted:
            return model
        note = msgspec.json.encode(omitted).decode()
        return with_metadata(sent, **{**raw_metadata_of(model), OMITTED: note})

    def _may_omit(self, name: str, array: Array) -> bool:
        """Return whether the run has such an array. So a short note cannot claim a huge model."""
        if name not in self._numbers:
            return False
        return array.nbytes <= signature_bytes((self._specs[bare_name(name)],))

    def _factor(self, array: Array, name: str, part: slice | None) -> float | None:
        """Return the factor by which a reader gets an array from the initial one, or None."""
        if (initial := self._held.get(bare_name(name))) is None:
            return None
        initial = initial if part is None else initial.reshape(-1)[part]
        for factor in self._factors_of(name, initial):
            if same_bits(array, _times(factor, initial)):
                return factor
        return None

    def _factors_of(self, name: str, initial: Array) -> list[float]:
        return self._factors if SEPARATOR in name and initial.dtype.kind == "f" else [1.0]

    def _restored(self, answer: Model | Missing, id: ModelId) -> Model | Missing:
        if not isinstance(answer, ReadOnlyModel) or OMITTED not in answer.metadata:
            return answer
        try:
            restored = answer.restored or self._completed(answer)
        except (WireError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
            whose = f"the model of node {id.node} from round {id.round}"
            reason = f"{whose} has an invalid note of omitted arrays: {sanitize(str(error), 200)}"
            return Missing(id, "damaged", reason)
        if id.kind != Kind.PRIVATE:  # readers in one process decode and validate it once
            answer.restored = restored
        return restored

    def _completed(self, message: ReadOnlyModel) -> ReadOnlyModel:
        note, limit = message.metadata[OMITTED], _ENTRY_LENGTH * len(self._names)
        if len(note) > limit:
            raise WireError(f"it has {len(note)} characters, above the limit of {limit}")
        items, earliest, names = list(message.items()), 0, set(message)
        for entry in msgspec.json.decode(note, type=list[_Omitted]):
            if not (earliest <= entry.place <= len(items) and 0 <= entry.number < len(self._names)):
                raise WireError(f"there is no array {entry.number} at place {entry.place}")
            if (name := self._names[entry.number]) in names:
                raise WireError(f"the model would have {name!r} twice")
            items.insert(entry.place, (name, self._array(name, entry, items)))
            names.add(name)
            earliest = entry.place + 1
        restored = ReadOnlyModel(items)
        restored.metadata = {key: one for key, one in message.metadata.items() if key != OMITTED}
        restored.sent_bytes = sent_bytes(message)
        return restored

    def _array(self, name: str, entry: _Omitted, items: Sequence[tuple[str, Array]]) -> Array:
        if entry.tied is not None:
            if not (0 <= entry.tied < entry.place and self._may_omit(name, items[entry.tied][1])):
                raise WireError(f"{name!r} cannot equal the array at place {entry.tied}")
            return items[entry.tied][1]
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
    """Return the size in which a fetched message has travelled."""
    known = message.sent_bytes if isinstance(message, ReadOnlyModel) else None
    return encoded_bytes(signature(message)) if known is None else known


def _times(factor: float, array: Array) -> Array:
    if factor == 1.0:
        return array
    if factor == 0.0:
        return read_only(np.zeros(array.shape, array.dtype))
    return read_only(np.asarray(factor * array + 0.0))  # a state has no negative zeros
