"""Computes a mean under the default masks at one node, through the sums of :mod:`..groups`.

The coordinator is trusted, so there is no ledger, and the weights are public: each member states
its term's weight in its hello. A single sum begins only with a majority of its members, not
counting those that the ServerApp has given up. A block needs three. So a node that is cut off never
takes its own model for the mean.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Set
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Annotated, NamedTuple

import msgspec
import numpy as np

from flwr_gossip.addons.secure.groups import Nodes, Stage, sums_of
from flwr_gossip.addons.secure.masks import Body, Vector, head_bytes
from flwr_gossip.addons.secure.messages import Pass, SumMessage
from flwr_gossip.addons.secure.pooling import Bodies, update_bits_of
from flwr_gossip.addons.secure.protocol import Group, Member, Opened, Skipped, SumParams
from flwr_gossip.addons.secure.sealed_sums import Header, SealedSum, pack_part
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import FetchTimeouts
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import Node

from .sums import digest, masked_mean
from .terms import Term
from .transport import SURVEYS, Purpose, Transport

_HEAVY_LOSS = 4
"""A survey is repeated if it had more than this many times the weight that is left."""


class _About(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a term; ``base`` is a digest, or "" if its models had different bases."""

    weight: Annotated[float, msgspec.Meta(gt=0, le=1e300)]
    base: str
    missing: tuple[Node, ...]


class Mean(NamedTuple):
    """A mean; if it is ``sealed``, its term has no model."""

    term: Term
    sealed: SealedSum | None


class Lack(IntEnum):
    """The reason why a node has no term, or ``NOTHING`` if it has one that it has not rounded."""

    UNTRAINED = 0
    FAILED = 1
    NOTHING = 2


Roll = dict[int, Lack]


class Reader(NamedTuple):
    """The ServerApp, which wants the parts of the last sum of ``sender``."""

    sender: int
    send_part: Callable[[bytes], None]

    def send(self, part: Body) -> None:
        """Send the masked sum of this node's part."""
        self.send_part(pack_part(part))


@dataclass(frozen=True, slots=True)
class MaskedMeans:
    """The masked means of one node in one order; ``given_up`` asks the ServerApp who is out."""

    peer_client: PeerClient
    timeouts: FetchTimeouts
    options: ExchangeOptions
    given_up: Callable[[], Set[int]]

    def mean(
        self, round: int, nodes: Nodes, term: Term, reader: Reader | None = None, seal: bytes = b""
    ) -> Mean | Skipped:
        """Return the mean of the terms of ``nodes``, all of which must make this call."""
        stages = self._stages(nodes)
        # With blocks, the members must agree on who belongs to which.
        is_divided = len(stages) > 1
        label = digest(round, term.lengths(self.options.roles), nodes if is_divided else (), seal)
        for level, stage in enumerate(stages):
            transport = self._transport(round, Purpose.UPDATE, level)
            if is_divided:  # the means of blocks are no secret
                least = 1 if level else SMALLEST_GROUP
                params = SumParams.of_stage(frozenset(stage.members), least)
            else:
                params = SumParams.of_mean(frozenset(nodes))
                transport = replace(transport, given_up=self.given_up)
            if stage is stages[-1]:
                params = replace(params, seal=seal)
                if reader and reader.sender in stage.members:
                    transport = replace(transport, on_sum=reader.send)
            mean = self._sum(stage, term, replace(params, label=label), transport)
            if isinstance(mean, Skipped):
                self.decline(round, nodes, level + 1)
                break
            term = mean.term
        return mean

    def _sum(
        self, stage: Stage, term: Term, params: SumParams, transport: Transport
    ) -> Mean | Skipped:
        """Return the mean of one stage, surveyed anew if most of the weight has dropped out."""
        for survey in range(SURVEYS):
            addend = _Addend(
                self.peer_client.context.node, stage, term, self.options, transport.round
            )
            end, _, model = masked_mean(addend, params, replace(transport, survey=survey))
            if not addend.remaining:
                is_whole = isinstance(end, Opened) and params.planned == {*end.group.members}
                if not is_whole and survey + 1 < SURVEYS:  # others may have lost more members
                    replace(transport, purpose=Purpose.SURVEY, survey=survey + 1).decline()
                break
            least = min(SMALLEST_GROUP, len(addend.remaining))
            params = replace(params, planned=addend.remaining, quorum=least, counts_quorum=False)
        if isinstance(end, Skipped):
            return end
        return Mean(addend.result(end, model or {}), addend.sealed(end) if params.seal else None)

    def decline(self, round: int, nodes: Nodes, first_level: int = 0) -> None:
        """Stay out of the sums from ``first_level`` on, so that nobody waits for this node."""
        for level in range(first_level, len(self._stages(nodes))):
            self._transport(round, Purpose.SURVEY, level).decline()

    def roll_call(self, round: int, nodes: Nodes, own: Roll) -> Roll:
        """Return the entries of the ``nodes``, given this node's ``own``.

        A node has none if it is silent, or if it has had to round the floats of its term.
        The mean is divided only among the nodes with a term, since the sum of a block with few
        terms would show them.
        """
        groups = [stage.members for stage in self._stages(nodes)]
        heard = own | self._hear(round, 0, own, groups[0], set(groups[0]))
        if len(groups) == 1:
            return heard
        # The first group is asked again, in case a node has died after only some have heard it.
        for step, senders in enumerate(groups, 1):
            heard |= self._hear(round, step, heard, senders, set(nodes))
        fitting = {node: lack for node, lack in heard.items() if lack == Lack.NOTHING}
        lacking = tuple(node for node in heard if node not in fitting)
        if 2 * len(lacking) < len(nodes):
            return heard
        # Otherwise one false message could leave this node alone in a sum.
        return fitting | own | self._hear(round, 0, own, lacking, set(lacking))

    def _hear(self, round: int, step: int, known: Roll, senders: Nodes, nodes: Set[int]) -> Roll:
        """Publish ``known``, and return the senders' entries: in step 0, only their own."""
        codes = np.array([len(Lack) * node + lack for node, lack in known.items()], np.uint32)
        transport = self._transport(round, Purpose.ROLL_CALL, step)
        heard, others = {}, nodes - {self.peer_client.context.node}  # it knows its own entry
        for sender, message in transport.exchange(SumMessage(Pass(), (codes,)), senders).items():
            for code in (code for array in message.body for code in array[: len(nodes)].tolist()):
                node, lack = divmod(code, len(Lack))
                if node in others and (step or node == sender):
                    heard[node] = Lack(lack)
        return heard

    def _stages(self, nodes: Nodes) -> list[Stage]:
        in_one_sum = bool(self.options.masks and self.options.masks.in_one_sum)
        return sums_of(nodes, self.peer_client.context.node, in_one_sum)

    def _transport(self, round: int, purpose: Purpose, level: int) -> Transport:
        return Transport(self.peer_client, self.timeouts, round, purpose, level)


@dataclass(slots=True)
class _Addend:
    """A node's term in the sum of one ``stage``.

    If several members have the term of a block, the first adds it, and the others add zeros.
    """

    node: int
    stage: Stage
    term: Term
    options: ExchangeOptions
    round: int
    remaining: frozenset[int] = frozenset()
    """The members that have given the sum up, since their weight is too small for its scale."""
    _base: StartModel = field(init=False)
    _survey: tuple[int, ...] = ()
    _surveyed: dict[Nodes, _About] = field(default_factory=dict)  # by block
    _about: bytes = field(init=False)

    def __post_init__(self) -> None:
        _, base, weight, missing = self.term
        about = _About(weight, quick_digest(base.model) if base.is_common else "", missing)
        self._about = msgspec.msgpack.encode(about)

    def member(self, params: SumParams, input_for: Callable[[Group], Vector]) -> Member:
        return Member(self.node, params, True, self._about, input_for, shortage_in=self._shortage)

    def survey(self, group: Group) -> tuple[int, ...]:
        abouts = _abouts(group)
        is_common = len({about.base for about in abouts.values()}) == 1
        self._base = self.term.base if is_common else StartModel.unknown(self.term.base.model)
        # Members of a block may have different means. The most complete one counts.
        ranked = sorted(abouts, key=lambda node: (len(abouts[node].missing), node), reverse=True)
        self._surveyed = {self._block(node): abouts[node] for node in ranked}
        update_bits, roles = update_bits_of(self.options), self.options.roles
        return self._base.survey(self.term.model, self._weight(group), update_bits, roles)

    def bodies(self, surveyed: Opened, is_exact: bool) -> Bodies:
        self._survey, size = surveyed.total.head, len(self._surveyed)
        return Bodies.after_survey(
            self._base, self._survey, size, self.options, self.round, is_exact
        )

    def lacks_terms(self, group: Group) -> bool:
        return len(self._adders(group)) < len(self._surveyed)

    def vector(self, group: Group, bodies: Bodies) -> Vector:
        block = self._block(self.node)
        return Vector((), bodies.body(block[0], self.term.model, self._weight(group)))

    def total_weight(self, opened: Opened) -> float:
        return self._total(self._adders(opened.group))

    def record(self, member: Member) -> None:
        """Store nothing: without a ledger, only this client knows what it has sent."""

    def result(self, opened: Opened, mean: Model) -> Term:
        """Return the mean of this stage as a term for the next."""
        added = self._adders(opened.group)
        missing: set[int] = set()
        for block in self.stage.blocks:
            missing |= set(block).intersection(
                self._surveyed[block].missing if block in added else block
            )
        return Term(mean, self._base, self.total_weight(opened), tuple(sorted(missing)))

    def sealed(self, end: Opened) -> SealedSum:
        """Return the result of a sealed sum."""
        header = Header(
            survey=head_bytes(self._survey),
            size=len(self._surveyed),
            weight=self.total_weight(end),
            head=head_bytes(end.total.head),
            own_masks=dict(end.own_masks),
            public_keys=dict(end.public_keys),
            is_common=self._base.is_common,
            is_exact=self.lacks_terms(end.group),
        )
        return SealedSum(header, end.total.body)

    def _block(self, node: int) -> Nodes:
        return next(block for block in self.stage.blocks if node in block)

    def _adders(self, group: Group) -> dict[Nodes, int]:
        """Return block -> the first member that has the term which the survey has measured."""
        adders: dict[Nodes, int] = {}
        for node, about in _abouts(group).items():
            if self._surveyed.get(block := self._block(node)) == about:
                adders.setdefault(block, node)
        return adders

    def _weight(self, group: Group) -> float:
        return self.term.weight if self.node in self._adders(group).values() else 0.0

    def _shortage(self, group: Group) -> str:
        try:
            _abouts(group)
        except msgspec.MsgspecError:
            return "a member has sent an invalid weight"
        if self._survey and not self._adders(group):
            return "all members with a model have dropped out"
        if self._survey and _HEAVY_LOSS * self._total(self._adders(group)) < self._total(
            self._surveyed
        ):
            self.remaining = frozenset(group.members)
            return "the members with most of the weight have dropped out"
        return ""

    def _total(self, blocks: Iterable[Nodes]) -> float:
        return math.fsum(self._surveyed[block].weight for block in blocks)


def _abouts(group: Group) -> dict[int, _About]:
    return {node: msgspec.msgpack.decode(group.about[node], type=_About) for node in group.members}
