"""The states of real members of a secure sum, and what a curious member can read from messages.

Each member has a fixed secret, so that equal histories give equal states. States and messages are
numbered, and each transition is computed once. ``tests/stress/secure_states.py`` searches them.
"""

from __future__ import annotations

import dataclasses
import hashlib
import pickle
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from itertools import combinations
from typing import Any, NamedTuple
from unittest import mock

import msgspec
import numpy as np

from flwr_gossip.addons.secure import keys as key_derivation
from flwr_gossip.addons.secure import masks, protocol
from flwr_gossip.addons.secure.masks import SECRET_BYTES, Vector
from flwr_gossip.addons.secure.messages import PASS, Ack, Part, Release, SumMessage
from flwr_gossip.addons.secure.protocol import (
    Group,
    Member,
    Next,
    Opened,
    Step,
    StepMessages,
    SumParams,
    quorum_of,
)

Nodes = frozenset[int]

Heard = tuple[tuple[int, int], ...]
"""Pairs of a sender and the number of its message."""


class Violation(Exception):
    """A promise of the protocol does not hold."""


class Client(NamedTuple):
    """A process at a node. The one after a restart has ``is_second`` and another secret."""

    node: int
    is_second: bool = False

    @property
    def secret(self) -> bytes:
        """The source of its keys."""
        return hashlib.sha256(repr(self).encode()).digest()


class Masked(NamedTuple):
    """An input that a client has sent, and the keys of the streams that it has added (1) or not."""

    client: Client
    attempt: int
    context: bytes
    members: Nodes
    hiding: Nodes
    minimum: int
    signs: tuple[tuple[bytes, int], ...]


class State(NamedTuple):
    """A client that is about to send ``turn``, or without one, a client that has ended."""

    client: Client
    ledger: Nodes | None
    member: Member | None = None
    turn: StepMessages | None = None
    masked: Masked | None = None
    result: Nodes | None = None
    """The members of the sum that it has opened."""

    @property
    def place(self) -> int | None:
        """The number of its turn's step, counted through all attempts."""
        return self.turn and self.turn.attempt * len(Step) + self.turn.step


class Keys:
    """Stands in for :mod:`.masks`, calls it, and notes from which secrets each key comes."""

    def __init__(self) -> None:
        self._sources: dict[bytes, list[list[bytes]]] = {}
        self._private: dict[bytes, bytes] = {}
        self._uses: dict[bytes, tuple[int, bytes]] = {}
        self.latest_signs: tuple[tuple[bytes, int], ...] = ()
        self.is_public_key = cache(masks.is_public_key)
        self.public_key = cache(self._public_key)
        self.shared_secret = cache(self._shared_secret)
        self.derive = cache(self._derive)

    def __getattr__(self, name: str) -> Any:
        return getattr(masks, name)

    def masked(self, vector: Vector, added: list[bytes], subtracted: list[bytes]) -> Vector:
        """Mask a vector, and keep the keys in ``latest_signs``."""
        self.latest_signs = (*((key, 1) for key in added), *((key, -1) for key in subtracted))
        return masks.masked(vector, added, subtracted)

    def follows(self, key: bytes, known: frozenset[bytes]) -> bool:
        """Return whether a key can be computed from known secrets and public keys."""
        ways = self._sources.get(key, ())
        return key in known or any(all(self.follows(one, known) for one in way) for way in ways)

    def use(self, key: bytes, attempt: int, context: bytes) -> None:
        """Check that a key has no part in another sum; only then can sums be judged one by one."""
        if self._uses.setdefault(key, (attempt, context)) != (attempt, context):
            raise Violation("a key is used in two sums")

    def _public_key(self, secret: bytes) -> bytes:
        public = masks.public_key(secret)
        self._private[public] = secret
        return public

    def _shared_secret(self, secret: bytes, public: bytes) -> bytes:
        shared = masks.shared_secret(secret, public)
        self._sources[shared] = [[secret], [self._private[public]]]
        return shared

    def _derive(self, material: bytes, purpose: str, context: bytes) -> bytes:
        key = masks.derive(material, purpose, context)
        starts = range(0, len(material), SECRET_BYTES)
        self._sources[key] = [[material[at : at + SECRET_BYTES] for at in starts]]
        return key


class Members:
    """The numbered ``states`` and ``messages`` of members of one class. Message 0 is a pass."""

    def __init__(self, kind: type[Member], has_body: bool, is_survey: bool, keys: Keys) -> None:
        self._kind, self._keys = kind, keys
        self._has_body, self._is_survey = has_body, is_survey
        self.states: list[State] = []
        self.messages: list[SumMessage] = []
        self._numbers: dict[Hashable, int] = {}
        self._number(self.messages, PASS)
        self._group: Group | None = None
        self.after = cache(self._after)
        self.ended = cache(self._ended)
        self.sent = cache(self._sent)
        self.revealed = cache(self._revealed)
        self.readable = cache(self._readable)

    def begin(
        self, client: Client, planned: Nodes, minimum: int, ledger: Nodes | None, hides: bool
    ) -> int:
        """Return the first state of a client. A ``minimum`` of 1 stands for the default mode."""
        label = hashlib.sha256(bytes(sorted(planned))).digest()
        terms = SumParams(label, planned, quorum_of(len(planned)), minimum, ledger)
        if minimum == 1:
            terms = dataclasses.replace(SumParams.of_mean(planned), label=label)
        terms = dataclasses.replace(terms, is_survey=self._is_survey)
        member = self._kind(client.node, terms, hides, b"", None, client.secret)
        return self._reached(State(client, ledger), member, member.begin())

    def _after(self, number: int, heard: Heard) -> int:
        """Return the state after these messages."""
        state = self.states[number]
        member = pickle.loads(pickle.dumps(state.member))  # noqa: S301 - a fast deep copy
        member.input_for = partial(self._input_for, member)
        following = member.receive({sender: self.messages[one] for sender, one in heard})
        member.input_for = None
        return self._reached(state, member, following)

    def _ended(self, number: int) -> int:
        """Return the state of a client that dies before it sends its turn."""
        state = self.states[number]
        if state.turn is None:
            return number
        return self._number(self.states, State(state.client, state.ledger))

    def _sent(self, number: int, place: int, reader: int) -> int:
        """Return a client's message for a reader; it passes in the steps that it leaves out."""
        state = self.states[number]
        if state.place != place:
            return 0
        message = state.turn.to_all or (state.turn.to_each or {}).get(reader, PASS)
        return self._number(self.messages, message)

    def _revealed(self, number: int) -> frozenset[bytes]:
        """Return all values in a client's turn that could be keys."""
        turn = self.states[number].turn
        note = next(iter((turn.to_each or {}).values()), turn.to_all or PASS).note
        if isinstance(note, Part):
            found = frozenset(filter(None, [note.token]))
        elif isinstance(note, Ack | Release):
            found = frozenset(_strings(_frozen(note))) - {note.context, b""}
        else:
            return frozenset()
        for key in found:
            self._keys.use(key, turn.attempt, note.context)
        return found

    def _readable(
        self, inputs: frozenset[Masked], revealed: frozenset[bytes], curious: Nodes
    ) -> frozenset[frozenset[Masked]]:
        """Return the smallest sets of others' inputs in whose sum all unknown streams cancel."""
        own = {Client(node, is_second).secret for node in curious for is_second in (False, True)}
        known = revealed | own
        unknown = {
            one: [(key, sign) for key, sign in one.signs if not self._keys.follows(key, known)]
            for one in inputs
            if one.client.node not in curious
        }
        found: list[frozenset[Masked]] = []
        for size in range(1, len(unknown) + 1):
            for some in map(frozenset, combinations(unknown, size)):
                left: Counter[bytes] = Counter()
                for key, sign in (pair for one in some for pair in unknown[one]):
                    left[key] += sign
                if not any(left.values()) and not any(smaller <= some for smaller in found):
                    found.append(some)
        return frozenset(found)

    def _input_for(self, member: Member, group: Group) -> Vector:
        self._group = group
        return self._sum_of([member.node] if member.hides else [])

    def _sum_of(self, nodes: Iterable[int]) -> Vector:
        """Return the sum of the inputs of these nodes; no other nodes have the same."""
        bits = sum(1 << node for node in nodes)
        body = np.array([bits * odd % 256 for odd in (1, 3, 5, 7, 9, 11, 13)], np.uint8)
        return Vector((bits,), (body,) if self._has_body else ())

    def _reached(self, before: State, member: Member, following: Next) -> int:
        if isinstance(following, Opened):
            if _frozen(following.total) != _frozen(self._sum_of(following.group.hiding)):
                raise Violation(f"node {member.node} has opened a wrong sum")
            result = frozenset(following.group.members)
            return self._number(self.states, State(before.client, before.ledger, result=result))
        if not isinstance(following, StepMessages):
            return self._number(self.states, State(before.client, before.ledger))
        # As NodeSums does before each turn.
        ledger = member.exposed_with or member.params.bound_to if member.hides else before.ledger
        has_parts = following.step == Step.PARTS
        masked = self._masked(before.client, member, following) if has_parts else None
        return self._number(self.states, State(before.client, ledger, member, following, masked))

    def _masked(self, client: Client, member: Member, turn: StepMessages) -> Masked:
        context = member._keys.context
        signs = self._keys.latest_signs
        for key, _ in signs:
            self._keys.use(key, turn.attempt, context)
        members, hiding = frozenset(self._group.members), self._group.hiding
        return Masked(client, turn.attempt, context, members, hiding, member.params.minimum, signs)

    def _number(self, table: list[Any], value: State | SumMessage) -> int:
        number = self._numbers.setdefault(_frozen(value), len(table))
        if number == len(table):
            table.append(value)
        return number


@contextmanager
def members_of(
    kind: type[Member], has_body: bool = True, is_survey: bool = False
) -> Iterator[Members]:
    """Yield the states of a class of members, and watch their keys meanwhile."""
    keys = Keys()
    with (
        mock.patch.object(protocol, "masks", keys),
        mock.patch.object(key_derivation, "masks", keys),
    ):
        yield Members(kind, has_body, is_survey, keys)


def _frozen(value: Any) -> Hashable:
    """Return all that is in a value, so that only states that are equal in all fields merge."""
    if value is None or isinstance(value, int | str | bytes | frozenset):
        return value
    if isinstance(value, tuple):
        return tuple(map(_frozen, value))
    if isinstance(value, np.ndarray):
        return value.dtype.str, value.tobytes()
    if isinstance(value, Mapping):
        return tuple((key, _frozen(one)) for key, one in sorted(value.items()))
    if isinstance(value, msgspec.Struct):
        return type(value).__name__, _frozen(msgspec.structs.astuple(value))
    return tuple(_frozen(getattr(value, field.name)) for field in dataclasses.fields(value))


def _strings(value: Hashable) -> Iterator[bytes]:
    if isinstance(value, bytes):
        yield value
    elif isinstance(value, tuple):
        for one in value:
            yield from _strings(one)
