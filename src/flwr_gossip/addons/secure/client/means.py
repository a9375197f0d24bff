"""Computes a mean under the default masks at one node.

All nodes are in one sum, however many they are: the members of a smaller sum would see its mean.

The coordinator is trusted, so there is no ledger, and the weights are public: each member states
its term's weight in its hello. A sum begins only with a majority of its members, not counting those
that the ServerApp has given up. So a node that is cut off never takes its own model for the mean.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Set
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from flwr_gossip.addons.secure.masks import Vector, head_bytes
from flwr_gossip.addons.secure.messages import Pass, SumMessage
from flwr_gossip.addons.secure.pooling import Bodies, survey_of
from flwr_gossip.addons.secure.protocol import Group, Member, Opened, Skipped, SumParams
from flwr_gossip.addons.secure.sealed_sums import Header, SealedSum, pack_part
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FetchTimeouts
from flwr_gossip.server_free.schedules import SMALLEST_GROUP

from .sums import digest, masked_mean
from .terms import Term
from .transport import SURVEYS, Purpose, Transport

_HEAVY_LOSS = 4
"""A survey is repeated if it had more than this many times the weight that is left."""


class _About(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a term; ``base`` is a digest."""

    weight: Annotated[float, msgspec.Meta(gt=0, le=1e300)]
    base: str


class Mean(NamedTuple):
    """The mean of the terms of ``members``, and their ``sum``. A sealed one has no model."""

    model: Model
    weight: float
    members: frozenset[int]
    sum: SealedSum


class Lack(IntEnum):
    """The reason why a node has no term, or ``NOTHING`` if it has one that it has not rounded."""

    UNTRAINED = 0
    FAILED = 1
    NOTHING = 2


@dataclass(frozen=True, slots=True)
class MaskedMeans:
    """The masked means of one node in one order; ``absences`` returns the ServerApp's notice."""

    peer_client: PeerClient
    timeouts: FetchTimeouts
    options: ExchangeOptions
    absences: Callable[[], Absences]

    def mean(
        self,
        round: int,
        nodes: Collection[int],
        term: Term,
        seal: bytes = b"",
        send_part: Callable[[bytes], None] | None = None,
        bound_to: frozenset[int] | None = None,
    ) -> Mean | Skipped:
        """Return the mean of the terms of ``nodes``, all of which must make this call.

        ``send_part`` passes the masked sum of this node's part on to the ServerApp. A sum that is
        repeated opens only with the members ``bound_to``.
        """
        label = digest(round, term.lengths(self.options.roles), seal)
        planned = frozenset(nodes)
        params = replace(SumParams.of_mean(planned), label=label, seal=seal, bound_to=bound_to)
        transport = replace(self._transport(round, Purpose.UPDATE), given_up=self._given_up)
        if send_part:
            transport = replace(transport, on_sum=lambda part: send_part(pack_part(part)))
        for survey in range(SURVEYS):  # a further survey if most of the weight has dropped out
            addend = _Addend(
                self.peer_client.context.node, term, self.options, round, self.absences
            )
            end, _, model = masked_mean(addend, params, replace(transport, survey=survey))
            if not addend.remaining:
                is_whole = isinstance(end, Opened) and params.planned == {*end.group.members}
                if not is_whole and survey + 1 < SURVEYS:  # others may have lost more members
                    replace(transport, purpose=Purpose.SURVEY, survey=survey + 1).decline(planned)
                break
            least = min(SMALLEST_GROUP, len(addend.remaining))
            params = replace(params, planned=addend.remaining, quorum=least, counts_quorum=False)
        if isinstance(end, Skipped):
            return end
        members = frozenset(end.group.members)
        return Mean(model or {}, addend.total_weight(end), members, addend.described(end))

    def decline(self, round: int) -> None:
        """Stay out of the round's sum, so that nobody waits for this node."""
        self._transport(round, Purpose.SURVEY).decline(frozenset())

    def roll_call(self, round: int, nodes: Collection[int], own: Lack | None) -> dict[int, Lack]:
        """Return the entries of the ``nodes``, given this node's ``own``.

        A node has none if it is silent, or if it has had to round the floats of its term.
        """
        entry = SumMessage(Pass(), (np.array([] if own is None else [own], np.uint32),))
        heard = self._transport(round, Purpose.ROLL_CALL).exchange(entry, nodes)
        roll = {} if own is None else {self.peer_client.context.node: own}
        for node, message in heard.items():
            with suppress(IndexError, ValueError):  # no entry, or an invalid one
                roll[node] = Lack(message.body[0][0])
        return roll

    def _given_up(self) -> Set[int]:
        notice = self.absences()
        return notice.failed | notice.unheard

    def _transport(self, round: int, purpose: Purpose) -> Transport:
        return Transport(self.peer_client, self.timeouts, round, purpose)


@dataclass(slots=True)
class _Addend:
    """A node's term in one survey, and in the sum that follows it."""

    node: int
    term: Term
    options: ExchangeOptions
    round: int
    absences: Callable[[], Absences]
    remaining: frozenset[int] = frozenset()
    """The members that have given the sum up, since their weight is too small for its scale."""
    _base: StartModel = field(init=False)
    _survey: Vector = field(default=Vector(()))
    _weights: dict[int, float] = field(default_factory=dict)  # of the survey's members
    _about: bytes = field(init=False)
    _bodies: Bodies | None = None  # of the latest attempt
    _prepared: Vector | None = None  # the input to the survey, if all members have this start

    def __post_init__(self) -> None:
        about = _About(self.term.weight, quick_digest(self.term.base.model))
        self._about = msgspec.msgpack.encode(about)
        # Two members that die between their parts and their releases lose the sum. That time is
        # short only if nobody computes between the hellos and the parts.
        with suppress(ModelError):  # the members may turn out to have another start
            self._prepared = survey_of(
                self.term.base, self.term.model, self.term.weight, self.options
            )

    def member(self, params: SumParams, input_for: Callable[[Group], Vector]) -> Member:
        return Member(self.node, params, True, self._about, input_for, shortage_in=self._shortage)

    def survey(self, group: Group) -> Vector:
        abouts = _abouts(group)
        is_common = len({about.base for about in abouts.values()}) == 1
        self._base = self.term.base if is_common else StartModel.unknown(self.term.base.model)
        self._weights = {node: about.weight for node, about in abouts.items()}
        prepared, self._prepared = self._prepared, None  # it is masked in place
        if prepared and is_common:
            return prepared
        return survey_of(self._base, self.term.model, self.term.weight, self.options)

    def bodies(self, surveyed: Opened, is_exact: bool) -> Bodies:
        self._survey, size = surveyed.total, len(self._weights)
        return Bodies.after_survey(
            self._base, self._survey, size, self.options, self.round, is_exact
        )

    def lacks_terms(self, group: Group) -> bool:
        return len(group.members) < len(self._weights)

    def vector(self, group: Group, bodies: Bodies) -> Vector:
        self._bodies = bodies
        return Vector((), bodies.body(self.node, self.term.model, self.term.weight))

    def total_weight(self, opened: Opened) -> float:
        return self._total(opened.group.members)

    def record(self, member: Member) -> None:
        """Store nothing: without a ledger, only this client knows what it has sent."""

    def described(self, end: Opened) -> SealedSum:
        """Return the sum with all that decodes it. Of an open one, only the parts were masked."""
        header = Header(
            survey=head_bytes(self._survey.head),
            bounds=b"".join(ring.data for ring in self._survey.body),
            size=len(self._weights),
            weight=self.total_weight(end),
            head=head_bytes(end.total.head),
            own_masks=dict(end.own_masks),
            public_keys=dict(end.public_keys),
            is_common=self._base.is_common,
            is_exact=self.lacks_terms(end.group),
        )
        return SealedSum(header, end.total.body, self._bodies)

    def _shortage(self, group: Group) -> str:
        if self.absences().is_spoiled:  # a sum could not be repeated with the node that it lacks
            return "an outage has kept a node from taking part"
        try:
            _abouts(group)
        except msgspec.MsgspecError:
            return "a member has sent an invalid weight"
        is_surveyed = bool(self._survey.head)
        if is_surveyed and _HEAVY_LOSS * self._total(group.members) < self._total(self._weights):
            self.remaining = frozenset(group.members)
            return "the members with most of the weight have dropped out"
        return ""

    def _total(self, nodes: Iterable[int]) -> float:
        return math.fsum(self._weights[node] for node in nodes)


def _abouts(group: Group) -> dict[int, _About]:
    return {node: msgspec.msgpack.decode(group.about[node], type=_About) for node in group.members}
