"""Describes the steps of secure aggregation and the sizes of its messages, for simulations.

Without shared noise, a training takes two sums: a *survey* of the updates' range, then the updates.
By default, the nodes of a planned run first find out in a *roll call* which of them have a model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Set
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from math import ceil
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.arrays.mean_steps import SERVER, AllToAll, MeanSteps, Move
from flwr_gossip.server_free.arrays.models import Model, signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.arrays.serialization import encoded_bytes
from flwr_gossip.server_free.arrays.speeds import fastest_first
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import Secure

from .masks import SECRET_BYTES, WORD_BYTES, Body
from .messages import Ack, Hello, Note, Part, Pass, Release, Sum, SumMessage, to_model
from .metrics import Reply
from .noise import NoisyBodies
from .pooling import Heads, Input, group_of
from .protocol import quorum_of
from .updates import StartModel

ONLY_ZEROS = 1
"""The size of the update of a member with a model but no real input, as without examples."""

_TYPICAL_INPUT = Input(1.0, Reply({"train_loss": 1.0, "num-examples": 1}, {}))
"""Stands for each member's metrics, whose size hardly matters."""

_ABOUT_TERM = bytes(48)
"""Stands for the weight and the digest that a member states under the default masks."""


@dataclass(frozen=True)
class SumSizes:
    """The sizes in a run that begins with ``model``; without ``secure``, the default masks'."""

    model: Model
    roles: Roles
    update_bits: int
    secure: Secure | None
    _array_bytes: dict[int, dict[str, int]] = field(default_factory=dict)  # by number of terms

    def body_bytes(self, size: int, omitted: Collection[str] = ()) -> int:
        """Return the bytes of an update in a mean of ``size``, without the ``omitted`` arrays.

        Small numbers take more bits, so this is the size after an ordinary training.
        """
        if self.secure and self.secure.noise:  # frozen and tied arrays get noise too
            return NoisyBodies(self._base, self.secure.noise, max(2, size)).scale.nbytes
        if size not in self._array_bytes:
            codec = self.update_bits, self.roles
            self._array_bytes[size] = self._base.usual_bytes(size, *codec, self._bounds_bytes > 0)
        return sum(n for name, n in self._array_bytes[size].items() if name not in omitted)

    def rescaled(self, body_bytes: int, size: int, new_size: int) -> int:
        """Return the bytes that an update in a mean of ``size`` has in one of ``new_size``."""
        return body_bytes * self.body_bytes(new_size) // max(1, self.body_bytes(size))

    def of_training(self, size: int, body_bytes: int) -> list[AllToAll]:
        """Return the steps of a training's sums among ``size`` members, without their senders."""
        update = _steps(size, self._about, self._head_words, body_bytes)
        if self.secure and self.secure.noise:
            return update
        # Frozen arrays have neither an update nor bounds.
        bounds_bytes = self._bounds_bytes * body_bytes // max(1, self.body_bytes(size))
        survey = _steps(size, self._about, self._survey_words, bounds_bytes, is_survey=True)
        return survey + update[1:]  # the hellos serve both sums

    def of_evaluation(self, nodes: Collection[int]) -> MeanSteps:
        """Return the steps of an evaluation's sum, if it has one."""
        sums = []
        if self.secure and not self.secure.site_metrics and len(nodes) >= SMALLEST_GROUP:
            sums = _steps(len(nodes), self._about, self._head_words, 0)
        return MeanSteps(
            [[step._replace(senders=sorted(nodes))] for step in sums], frozenset(nodes)
        )

    def fetched_bytes(
        self, members: Collection[int], called: Collection[int], omitted: Collection[str]
    ) -> Counter[int]:
        """Return node -> its bytes for a mean of ``members``, after a roll call of ``called``."""
        size = max(ONLY_ZEROS + 1, self.body_bytes(len(members), omitted))
        updates = dict.fromkeys(called, 0) | dict.fromkeys(members, size)
        return MaskedMean(self, updates, len(members), bool(called)).steps().received_bytes()

    @cached_property
    def _base(self) -> StartModel:
        return StartModel(self.model)

    @cached_property
    def _survey_words(self) -> int:
        return len(self._base.survey(self.model, 0.0, self.update_bits, self.roles))

    @cached_property
    def _bounds_bytes(self) -> int:
        if self.secure:
            return 0
        bounds = self._base.block_bounds(self.model, 0.0, self.update_bits, self.roles)
        return sum(ring.nbytes for ring in bounds)

    @cached_property
    def _about(self) -> bytes:
        return _TYPICAL_INPUT.about(self.secure) if self.secure else _ABOUT_TERM

    @cached_property
    def _head_words(self) -> int:
        if not self.secure:
            return 0
        return len(
            Heads(self.secure, group_of({0: _TYPICAL_INPUT}, self.secure)).head(_TYPICAL_INPUT)
        )


class MaskedMean(NamedTuple):
    """The masked mean of a round; ``updates`` is node -> its bytes, or 0 without a model.

    The sizes are those in a mean of ``num_planned`` nodes. With ``read_bytes``, the fastest member
    sends so many to the server, or if it ``is_read_in_parts``, all members send their sums.
    """

    sizes: SumSizes
    updates: Mapping[int, int]
    num_planned: int
    has_roll_call: bool = True
    read_bytes: int = 0
    is_read_in_parts: bool = False
    speeds: Mapping[int, float] = {}

    def steps(self, gone: frozenset[int] = frozenset(), num_passes: int = 0) -> MeanSteps:
        """Return the steps without the nodes that are ``gone``."""
        nodes = tuple(sorted(self.updates.keys() - gone))
        with_model = frozenset(node for node in nodes if self.updates[node])
        hiding = frozenset(node for node in nodes if self.updates[node] > ONLY_ZEROS)
        body_bytes = max(self.updates.values(), default=0)
        if self.sizes.secure:
            sums = self.sizes.of_training(len(nodes), body_bytes) if nodes else []
            in_one_group = [[step._replace(senders=nodes)] for step in sums]
            return MeanSteps(in_one_group, with_model, self._is_enough_to_hide)
        steps: list[list[Move | AllToAll]] = []
        if self.has_roll_call and nodes:
            steps.append([AllToAll(nodes, _wire_bytes(Pass(), (np.zeros(0, np.uint32),)))])
        if not hiding:
            return MeanSteps(steps, frozenset(nodes), lambda members, _: bool(members))
        first_binding_step, senders = len(steps), sorted(hiding)
        size = self.sizes.rescaled(body_bytes, self.num_planned, len(senders))
        sums = self.sizes.of_training(len(senders), max(1, size))
        steps += [[step._replace(senders=senders)] for step in sums]
        if self.read_bytes and self.is_read_in_parts:
            # The sums of the parts travel before the acknowledgements and the release.
            steps[-3] += [Move(node, SERVER, sums[-3].size) for node in senders]
        elif self.read_bytes:
            steps.append([Move(fastest_first(senders, self.speeds)[0], SERVER, self.read_bytes)])
        quorum = quorum_of(len(hiding))

        def is_enough(members: Set[int], has_parts: bool) -> bool:
            return len(hiding & members) >= (min(quorum, SMALLEST_GROUP) if has_parts else quorum)

        return MeanSteps(steps, hiding, is_enough, first_binding_step)

    def _is_enough_to_hide(self, members: Set[int], has_parts: bool) -> bool:
        """Return whether a sum with ``secure`` goes on.

        A majority keeps a split network from getting two results. With only two real inputs, each
        member could subtract its own.
        """
        sizes = [self.updates[node] for node in members if self.updates[node]]
        num_hiding = sum(size > ONLY_ZEROS for size in sizes)
        return len(sizes) >= quorum_of(self.num_planned) and num_hiding >= SMALLEST_GROUP


@lru_cache(maxsize=64)
def _steps(
    size: int, about: bytes, num_words: int, body_bytes: int, is_survey: bool = False
) -> list[AllToAll]:
    secret = bytes(SECRET_BYTES)
    secrets = dict.fromkeys(range(size), secret)
    body = (np.broadcast_to(np.uint8(0), ceil(body_bytes / size)),) if body_bytes else ()
    head, has_acks = bytes(WORD_BYTES * (1 + num_words)), bool(body) or not is_survey
    part = Part(secret, head, None if has_acks else secret)
    openers = dict.fromkeys(range(1, size), secret)
    release = Release(secret, secrets, openers, b"" if has_acks else head)
    sums = AllToAll((), _wire_bytes(Sum(secret), body), is_part=True, num_repeated=2)
    return [
        AllToAll((), _wire_bytes(Hello(secret, secret, True, (), about))),
        AllToAll((), _wire_bytes(part, body), is_part=True, num_repeated=1),
        *([sums] if body else []),
        *([AllToAll((), _wire_bytes(Ack(secret, secret)))] if has_acks else []),
        # A sum can be opened without one member's release.
        AllToAll((), _wire_bytes(release), has_inputs=False),
    ]


def _wire_bytes(note: Note, body: Body = ()) -> int:
    return encoded_bytes(signature(to_model(SumMessage(note, body))))
