"""The secure aggregation protocol: one member's side of one sum, as a state machine without I/O.

The masks are the double masks of K. Bonawitz et al., "Practical Secure Aggregation for
Privacy-Preserving Machine Learning", CCS 2017. Their Shamir shares are replaced by a rule for
retries, which is our own and has had no outside review. An attempt has these steps:

1. **Hello.** Send a public key. The *roster* is all who were heard, less those whom any of them
   excludes. The *context* is a hash of the sum's label, the attempt and the roster's hellos.
2. **Parts.** Add an own mask, and one for each other member, which that member subtracts. Send
   each member its part.
3. **Sums.** Add up the own part. The masks of the pairs cancel, and the own masks remain.
4. **Ack.** With all sums at hand, send a token.
5. **Release.** With all tokens at hand, send the *opener* of each own pair. The key of a member's
   own mask comes from its token and the openers of all its pairs.
6. **Late release.** A member that has lacked a token takes it from another one's release.

So a sum is readable once all members have sent their tokens, and all but one their openers. The
death of one member never loses it. The masks of the pairs are never revealed.

**Shortcuts.** A mean takes two sums: a survey, and the sum of the updates. The second begins with
the survey's last hellos (:meth:`Member.follow`). Its label gives it another context, so like a
retry, it shares no key with the survey. A survey without a body also skips the acks: the token
travels with the parts, and the release has the masked total for members that lack a part. That
leaves seven steps, or nine with int4, whose survey has a body.

**The rule for retries.** A member that has released joins no further attempt. Any other one does,
with members of its last roster only. That attempt needs three or more members, so two honest ones
have not released the earlier sum, and the opener of their pair stays secret for good. This holds
if at most ``minimum - 2`` members collude. With more, they can subtract their inputs in any case.
If the members' minimums differ, the smallest counts: a member whose input the colluders can read in
a retry no longer hides those of the others. None of this depends on the number of attempts, so a
sum goes on for as long as it loses members (:func:`attempts_with`).

**Small groups.** The default mode (:meth:`SumParams.of_mean`) also sums one or two inputs. But in a
retry of two, each member knows the opener of their pair, so it could read both sums. A member that
has sent its token therefore retries only in a roster of three or more, which ends the earlier sum
for good. A member that has not sent it may retry in any roster, since nobody can remove its own
mask. The first roster is a majority of the members that have not declined, and a later one has as
many or three, so a member that is cut off never takes its own input for the sum. A network that
splits during a sum may thus give two results, which have no input in common. A member that restarts
has forgotten what it has sent, and must decline. Like the rule above, this has had no outside
review. The survey is exempt: two of them show only a member's rough bounds, with int4 those of each
block.

**Differences from the paper.** The primitives are X25519, HKDF and AES-256-CTR from
``cryptography``.

- No server adds up. Each member adds one part of the masked vectors.
- Without Shamir shares, a sum survives one late dropout, and is repeated after early ones.
- TLS authenticates the keys, instead of signatures. Members with different lists of survivors
  cannot open a sum.
- The paper covers one sum of numbers in a known range. The first sum, which finds that range, and
  the rule of one group for each model are ours.

``tests/stress/secure_states.py`` searches the states of this class for a breach of these promises.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import NamedTuple, TypeVar

import msgspec
import numpy as np

from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import MIN_GROUP_KEY
from flwr_gossip.server_free.support.logs import format_count, node_list

from . import masks
from .keys import AttemptKeys, public_key_of
from .masks import Body, Partition, Vector
from .messages import Ack, Hello, Part, Pass, Release, Sum, SumMessage

ATTEMPTS = 1024
"""The most attempts of any sum; see :func:`attempts_with`."""

STRANGER = -1
"""In ``SumParams.bound_to``: members of an earlier run's sum that this run lacks or reweights."""
OTHER_CONDITIONS = -2
"""In ``SumParams.bound_to``: the earlier sum had another config, clipping or local weight."""

N = TypeVar("N", Part, Sum, Ack, Release)

ReceivedMessages = Mapping[int, SumMessage]
"""Sender -> its message of a step. Missing and invalid messages are left out."""


class Step(IntEnum):
    """The steps of an attempt."""

    HELLO = 0
    PARTS = 1
    SUMS = 2
    ACK = 3
    RELEASE = 4
    LATE_RELEASE = 5


@dataclass(frozen=True, slots=True)
class SumParams:
    """The conditions on which a member takes part."""

    label: bytes
    """A hash of all that the members must agree on, such as the round and its starting model."""
    planned: frozenset[int]
    quorum: int
    """The smallest roster. If that is a majority, a split network cannot give two results."""
    minimum: int = SMALLEST_GROUP
    """The least number of members with a real input."""
    bound_to: frozenset[int] | None = None
    """The members with a real input in an earlier, possibly readable sum from the same model."""
    allows_few: bool = False
    """True if one real input is enough."""
    counts_quorum: bool = False
    """True if the quorum is a majority of those that do not decline, and at most 3 in a retry."""
    seal: bytes = b""
    """A public key without whose private key nobody can read the sum; see :mod:`.sealed_sums`."""
    is_survey: bool = False
    """True if the inputs say so little that tokens may come early, and that two members with
    ``allows_few`` may repeat a sum which they could read."""

    @staticmethod
    def of_mean(planned: frozenset[int]) -> SumParams:
        """Return the parameters for a mean that a trusted coordinator orders, without a label."""
        return SumParams(b"", planned, quorum=1, minimum=1, allows_few=True, counts_quorum=True)

    @staticmethod
    def of_training(planned: frozenset[int]) -> SumParams:
        """Return the parameters for a training, without a label and a site's own conditions."""
        return SumParams(b"", planned, quorum_of(len(planned)))

    @staticmethod
    def of_evaluation(planned: frozenset[int]) -> SumParams:
        """Return an evaluation's parameters. It needs no majority, as two results do no harm."""
        return SumParams(b"", planned, SMALLEST_GROUP)

    @property
    def rule(self) -> str:
        """The ``minimum`` as a clause for an error message."""
        if self.minimum > SMALLEST_GROUP:
            return f"{MIN_GROUP_KEY} is {self.minimum} at this node"
        return "one is needed" if self.allows_few else f"{SMALLEST_GROUP} are needed"

    def shortage(self, members: frozenset[int], hiding: frozenset[int]) -> str:
        """Return why these members are too few for a sum, or ""."""
        minimum = max(self.minimum, 1 if self.allows_few else SMALLEST_GROUP)
        if len(members) < self.quorum:
            return (
                f"only {len(members)} of {len(self.planned)} nodes took part with the same "
                f"model and config, and {self.quorum} are needed"
            )
        if len(hiding) < minimum:
            return f"only {format_count(len(hiding), 'node')} had a result to add, and {self.rule}"
        return ""

    def refusal(self) -> Skipped:
        """Return the result at a node that refuses a sum which differs from ``bound_to``."""
        bound_to = self.bound_to or frozenset()
        members = node_list(bound_to)
        if STRANGER in bound_to:
            members = "other sites or weights, in an earlier run"
        elif OTHER_CONDITIONS in bound_to:
            members = "another config, clipping norm or number of examples"
        reason = (
            f"this node has been in a sum from the same model with {members}; a sum that differs "
            "from it would reveal a single node's contribution. Repeat that sum as it was, or "
            "start a new run from other initial arrays"
        )
        return Skipped(reason, is_refusal=True)


class Group(NamedTuple):
    """The roster of an attempt."""

    members: tuple[int, ...]
    hiding: frozenset[int]
    """The members with a real input. Only these hide each other's inputs."""
    about: Mapping[int, bytes]
    """Each member -> its ``Member.about``."""


class StepMessages(NamedTuple):
    """The messages to send in one step, and the ``senders`` whose messages are then awaited.

    A step that a member skips has a :class:`.Pass`, as has one without a message.
    """

    attempt: int
    step: Step
    senders: frozenset[int]
    to_all: SumMessage | None = None
    to_each: Mapping[int, SumMessage] | None = None


class Opened(NamedTuple):
    """The result of a sum that this member could read."""

    group: Group
    total: Vector
    own_masks: Mapping[int, bytes]
    """Each member -> the key of its own mask. They open the sums of this attempt's parts."""
    public_keys: Mapping[int, bytes] = {}
    """Set for a sealed sum, whose ``total`` still has the own masks and the leading word."""


class Skipped(NamedTuple):
    """The result of a sum that this member could not read."""

    reason: str
    is_refusal: bool = False
    """True if an earlier sum from the same model binds it to other members."""


Next = StepMessages | Opened | Skipped


@dataclass(slots=True)
class Member:
    """One member of one sum. Call :meth:`begin`, then :meth:`receive` after sending each step.

    Parameters
    ----------
    hides : bool
        False if its input is one that others can guess, such as zeros after a failed training.
    about : bytes
        A public statement for the others' ``input_for``.
    input_for : callable
        Returns its input for a group, in new arrays. All members' inputs need the same shape.
    secret : bytes
        The source of all its keys. It is never stored, and serves only one survey and its sum.
    shortage_in : callable, optional
        Returns why the statements of a group rule out a sum, or "".

    Attributes
    ----------
    exposed_with : frozenset of int, optional
        ``Group.hiding`` of the sum that may become readable. Store it before sending a step.
    """

    node: int
    params: SumParams
    hides: bool
    about: bytes
    input_for: Callable[[Group], Vector]
    secret: bytes = field(default_factory=lambda: os.urandom(masks.SECRET_BYTES), repr=False)
    shortage_in: Callable[[Group], str] | None = None
    exposed_with: frozenset[int] | None = None
    attempt: int = 0
    _step: Step = Step.HELLO
    _candidates: frozenset[int] = frozenset()  # the members with whom it would retry
    _hellos: Mapping[int, Hello] = field(default_factory=dict)  # of the latest roster
    _keys: AttemptKeys = field(default_factory=AttemptKeys)
    _partition: Partition = field(default_factory=Partition)
    _accumulator: Vector = field(default=Vector(()), repr=False)  # its part, its sum, then all sums
    _releases: Mapping[int, Release] = field(default_factory=dict, repr=False)

    def follow(self, earlier: Member) -> None:
        """Take over the secret and the roster of a sum with another label, before :meth:`begin`."""
        self.secret = earlier.secret
        self._hellos = {
            node: msgspec.structs.replace(hello, label=self.params.label, excluded=())
            for node, hello in earlier._hellos.items()
        }

    def begin(self) -> Next:
        """Return the messages of the first step, or the reason to skip the sum."""
        planned, bound_to = self.params.planned, self.params.bound_to
        self._candidates = planned if bound_to is None else planned & bound_to
        hello = self._hello()
        if self._hellos and isinstance(hello, StepMessages):
            return self._after_hellos({node: SumMessage(h) for node, h in self._hellos.items()})
        return hello

    def receive(self, received: ReceivedMessages) -> Next:
        """Process the others' messages of the latest step; return the next step or the result."""
        return {
            Step.HELLO: self._after_hellos,
            Step.PARTS: self._after_parts,
            Step.SUMS: self._after_sums,
            Step.ACK: self._after_acks,
            Step.RELEASE: self._after_releases,
            Step.LATE_RELEASE: self._after_late_releases,
        }[self._step](received)

    # ----- the steps

    def _hello(self) -> Next:
        if skipped := self._objection(self._candidates, hiding=self._candidates):
            return skipped
        # Members that have had another roster may have given the sum up for this reason already.
        may_differ = self.attempt and self.params.allows_few
        if may_differ and self.shortage_in and (reason := self.shortage_in(self._group())):
            return Skipped(reason)
        return self._enter_step(Step.HELLO, self._candidates, self._own_hello())

    def _after_hellos(self, received: ReceivedMessages) -> Next:
        if self.params.counts_quorum and not self.attempt:
            # A member that declines is in no roster, so any two majorities of the rest still meet.
            declined = {node for node in received if isinstance(received[node].note, Pass)}
            self.params = replace(self.params, quorum=quorum_of(len(self._candidates - declined)))
        hellos = {self.node: self._own_hello()}
        for node in self._candidates.intersection(received) - {self.node}:
            if isinstance(note := received[node].note, Hello) and self._accepts(node, note):
                hellos[node] = note
        excluded = {node for hello in hellos.values() for node in hello.excluded}
        self._hellos = {node: hellos[node] for node in sorted(hellos.keys() - excluded)}
        self._candidates = frozenset(self._hellos)
        group = self._group()
        if skipped := self._objection(self._candidates, group.hiding):
            return skipped
        if self.params.bound_to not in (None, group.hiding):
            return self.params.refusal()
        if self.shortage_in and (reason := self.shortage_in(group)):
            return Skipped(reason)
        if self.params.counts_quorum:
            self.params = replace(self.params, quorum=min(self.params.quorum, SMALLEST_GROUP))
        self.exposed_with = None  # enough members have given up the previous attempt
        agreed = msgspec.msgpack.encode([self.params.label, self.attempt, self._hellos])
        context = hashlib.sha256(agreed).digest()
        public_keys = {node: hello.key for node, hello in self._hellos.items() if node != self.node}
        self._keys = AttemptKeys.agree(self.node, self.secret, context, public_keys)
        return self._send_parts(group)

    def _send_parts(self, group: Group) -> StepMessages:
        unmasked = self.input_for(group)
        # The sum of the leading ones shows whether the masks have come off.
        counted = Vector((1, *unmasked.head), unmasked.body)
        vector = self._keys.masked(counted, self.secret, self.params.seal)
        self._partition = Partition.of(vector.body, group.members)
        parts = {node: self._partition.part(vector.body, node) for node in group.members}
        self._accumulator = Vector(
            vector.head, tuple(array.copy() for array in parts.pop(self.node))
        )
        token = self._keys.token if self._skips_acks else None
        if token:
            self.exposed_with = group.hiding
        note = Part(self._keys.context, masks.head_bytes(vector.head), token)
        to_each = {node: SumMessage(note, part) for node, part in parts.items()}
        return self._enter_step(Step.PARTS, group.members)._replace(to_each=to_each)

    def _after_parts(self, received: ReceivedMessages) -> Next:
        notes = {
            node: note
            for node, note in self._notes(Part, received).items()
            if self._is_head(note.head) and self._partition.is_part(received[node].body, self.node)
        }
        if self._skips_acks:
            tokens = {node: note.token for node, note in notes.items() if note.token}
            if len(tokens) < len(self._keys.pairs):  # others may have all parts, and release
                return self._enter_step(Step.RELEASE, self._hellos)
        elif len(notes) < len(self._keys.pairs):
            return self._retry(received)
        parts = [Vector(masks.head_from(note.head), received[n].body) for n, note in notes.items()]
        self._accumulator = masks.added_up([self._accumulator, *parts])
        if self._skips_acks:
            tokens[self.node] = self._keys.token
            return self._release(Step.RELEASE, tokens, self._hellos)
        if not self._accumulator.body:
            return self._ack()
        return self._enter_step(
            Step.SUMS, self._hellos, Sum(self._keys.context), self._accumulator.body
        )

    def _after_sums(self, received: ReceivedMessages) -> Next:
        bodies = {node: received[node].body for node in self._notes(Sum, received)}
        sums = {node: body for node, body in bodies.items() if self._partition.is_part(body, node)}
        if len(sums) < len(self._keys.pairs):
            return self._retry(received)
        sums[self.node] = self._accumulator.body
        columns = zip(*(sums[node] for node in self._hellos), strict=True)
        self._accumulator = Vector(self._accumulator.head, tuple(map(np.concatenate, columns)))
        return self._ack()

    def _ack(self) -> StepMessages:
        self.exposed_with = self._group().hiding
        return self._enter_step(Step.ACK, self._hellos, Ack(self._keys.context, self._keys.token))

    def _after_acks(self, received: ReceivedMessages) -> Next:
        tokens = {node: note.token for node, note in self._notes(Ack, received).items()}
        if len(tokens) < len(self._keys.pairs):
            return self._enter_step(Step.RELEASE, self._hellos)
        return self._release(Step.RELEASE, {**tokens, self.node: self._keys.token}, self._hellos)

    def _after_releases(self, received: ReceivedMessages) -> Next:
        has_released = self.node in self._releases
        self._add_releases(received)
        if not self._releases:
            return self._retry(received)
        # Members that have sent a pass may have just received a release, too.
        undecided = (self._hellos.keys() & received.keys()) - self._releases.keys()
        if has_released:
            return (
                self._enter_step(Step.LATE_RELEASE, undecided)
                if self._lacks_two()
                else self._open()
            )
        first = next(iter(self._releases.values()))
        if self._skips_acks:
            self._accumulator = Vector(masks.head_from(first.head))
        return self._release(Step.LATE_RELEASE, first.tokens, undecided)

    def _release(
        self, step: Step, tokens: dict[int, bytes], senders: Iterable[int]
    ) -> StepMessages:
        head = masks.head_bytes(self._accumulator.head) if self._skips_acks else b""
        note = Release(self._keys.context, tokens, self._keys.openers(), head)
        self._releases = {**self._releases, self.node: note}
        return self._enter_step(step, senders, note)

    def _after_late_releases(self, received: ReceivedMessages) -> Next:
        self._add_releases(received)
        if self._lacks_two():  # no retry: another member may have got more, and can read the sum
            missing = node_list(self._hellos.keys() - self._releases.keys())
            return Skipped(f"{missing} dropped out just before the masks could be removed")
        return self._open()

    def _open(self) -> Next:
        releases, tokens = self._releases, self._releases[self.node].tokens
        keys = {}
        for node in self._hellos:
            if node in releases:
                openers = releases[node].openers
            else:
                openers = {other: release.openers[node] for other, release in releases.items()}
            keys[node] = self._keys.own_mask(tokens[node], openers)
        if self.params.seal:
            public_keys = {node: hello.key for node, hello in self._hellos.items()}
            return Opened(self._group(), self._accumulator, keys, public_keys)
        total = masks.masked(self._accumulator, added=(), subtracted=keys.values())
        if total.head[0] != len(self._hellos):
            return Skipped("the masks did not cancel, so a member has sent a false message")
        return Opened(self._group(), Vector(total.head[1:], total.body), keys)

    def _retry(self, received: ReceivedMessages) -> Next:
        """Give up an attempt that this member has not released, and never will."""
        self._candidates &= {self.node, *received}
        self._accumulator = Vector(())  # it may be as large as a model
        if self.attempt + 1 >= attempts_with(len(self.params.planned - self._candidates)):
            return Skipped(f"messages were missing in all {self.attempt + 1} attempts")
        self.attempt += 1
        return self._hello()

    # ----- the roster

    def _own_hello(self) -> Hello:
        excluded = tuple(sorted(self.params.planned - self._candidates))
        key = public_key_of(self.secret)
        return Hello(self.params.label, key, self.hides, excluded, self.about)

    def _accepts(self, node: int, hello: Hello) -> bool:
        if self.attempt:
            # A restarted member has another key, and has forgotten whether it has released.
            previous_hello = self._hellos[node]
            return hello == msgspec.structs.replace(previous_hello, excluded=hello.excluded)
        return hello.label == self.params.label and masks.is_public_key(hello.key)

    def _objection(self, members: frozenset[int], hiding: frozenset[int]) -> Skipped | None:
        """Return why this member refuses any sum of at most these members, or None."""
        params = self.params
        if params.bound_to is not None and not params.bound_to <= hiding:
            return params.refusal()
        if self.node not in members:
            return Skipped("the others did not hear from this node, and went on without it")
        if reason := params.shortage(members, hiding):
            return Skipped(reason)
        is_exempt = params.is_survey and params.allows_few
        if self.exposed_with is not None and len(members) < SMALLEST_GROUP and not is_exempt:
            gone = node_list(params.planned - members)
            return Skipped(f"{gone} dropped out so late that a second sum could reveal an update")
        return None

    def _group(self) -> Group:
        hellos = {node: hello for node, hello in self._hellos.items() if node in self._candidates}
        hiding = frozenset(node for node, hello in hellos.items() if hello.hides)
        return Group(tuple(hellos), hiding, {node: hello.about for node, hello in hellos.items()})

    # ----- messages

    def _enter_step(
        self,
        step: Step,
        senders: Iterable[int],
        note: Hello | Sum | Ack | Release | None = None,
        body: Body = (),
    ) -> StepMessages:
        self._step = step
        to_all = None if note is None else SumMessage(note, body)
        return StepMessages(self.attempt, step, frozenset(senders) - {self.node}, to_all)

    def _notes(self, kind: type[N], received: ReceivedMessages) -> dict[int, N]:
        """Return the headers of this kind that other members have sent for this very roster."""
        notes = {node: received[node].note for node in self._keys.pairs if node in received}
        return {
            node: note
            for node, note in notes.items()
            if isinstance(note, kind) and note.context == self._keys.context
        }

    def _add_releases(self, received: ReceivedMessages) -> None:
        members = self._hellos.keys()
        valid = {
            node: note
            for node, note in self._notes(Release, received).items()
            if note.tokens.keys() == members and note.openers.keys() == members - {node}
            if self._is_head(note.head) or not self._skips_acks
        }
        self._releases = {**self._releases, **valid}

    @property
    def _skips_acks(self) -> bool:
        return self.params.is_survey and not self._partition.arrays

    def _is_head(self, data: bytes) -> bool:
        return len(data) == masks.WORD_BYTES * len(self._accumulator.head)

    def _lacks_two(self) -> bool:
        return len(self._releases) < len(self._hellos) - 1


def attempts_with(num_gone: int) -> int:
    """Return the attempts of a sum: three, and one more for each member that it has lost."""
    return min(3 + num_gone, ATTEMPTS)


def quorum_of(num_planned: int) -> int:
    """Return the smallest roster of a training's sum."""
    return num_planned // 2 + 1
