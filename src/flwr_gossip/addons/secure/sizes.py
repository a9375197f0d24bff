"""Computes the message sizes of secure aggregation, for simulations.

Without shared noise, a training takes two sums: a *survey* of the updates' range, then the updates.
By default, many nodes add in several levels (:mod:`.groups`), and those of a planned run first find
out in a *roll call* which of them have a model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import chain
from math import ceil

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.arrays.serialization import encoded_bytes
from flwr_gossip.server_free.sections.secure_sums import Secure

from .groups import MOST_MEMBERS, Nodes, Stage, blocks_of, sums_of
from .masks import SECRET_BYTES, WORD_BYTES, Body
from .messages import Ack, Hello, Note, Part, Pass, Release, Sum, SumMessage, to_model
from .metrics import Reply
from .noise import NoisyBodies
from .pooling import Heads, Input, group_of
from .protocol import Step
from .updates import StartModel

StepBytes = dict[Step, int]
"""The steps of one sum without a retry -> the bytes that each member sends to each other one."""

_TYPICAL_INPUT = Input(1.0, Reply({"train_loss": 1.0, "num-examples": 1}, {}))
"""Stands for each member's metrics, whose size hardly matters."""

_ABOUT_TERM = bytes(48)
"""Stands for the weight and the digest that a member states under the default masks."""

Level = list[Stage]
"""Sums that run side by side."""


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
        size = size if self.secure else min(size, MOST_MEMBERS)
        if size not in self._array_bytes:
            self._array_bytes[size] = self._base.usual_bytes(size, self.update_bits, self.roles)
        return sum(n for name, n in self._array_bytes[size].items() if name not in omitted)

    def rescaled(self, body_bytes: int, size: int, new_size: int) -> int:
        """Return the bytes that an update in a mean of ``size`` has in one of ``new_size``."""
        return body_bytes * self.body_bytes(new_size) // max(1, self.body_bytes(size))

    def of_training(self, size: int, body_bytes: int) -> list[StepBytes]:
        """Return the message sizes of each sum of a training among ``size`` members."""
        update = _steps(size, self._about, self._head_words, body_bytes)
        if self.secure and self.secure.noise:
            return [update]
        return [_steps(size, self._about, self._survey_words, 0), update]

    def of_evaluation(self, size: int) -> list[StepBytes]:
        """Return the message sizes of each sum of an evaluation among ``size`` members."""
        if not self.secure or self.secure.site_metrics:
            return []
        return [_steps(size, self._about, self._head_words, 0)]

    def fetched_bytes(
        self, members: Collection[int], called: Collection[int], omitted: Collection[str]
    ) -> Counter[int]:
        """Return node -> the bytes that it fetches for a mean under the default masks.

        The ``called`` nodes have a roll call before.
        """
        fetched = Counter[int]()
        for nodes, _ in chain(*roll_call(called)):
            fetched.update(dict.fromkeys(nodes, (len(nodes) - 1) * roll_call_bytes()))
        for nodes, blocks in chain(*sum_levels(members)):
            sums = self.of_training(len(nodes), self.body_bytes(len(blocks), omitted))
            fetched.update(dict.fromkeys(nodes, (len(nodes) - 1) * pair_bytes(sums)))
        return fetched

    @cached_property
    def _base(self) -> StartModel:
        return StartModel(self.model)

    @cached_property
    def _survey_words(self) -> int:
        return len(self._base.survey(self.model, 0.0))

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


def sum_levels(members: Collection[int]) -> list[Level]:
    """Return the sums of all ``members`` of a mean under the default masks, level by level."""
    nodes: Nodes = tuple(sorted(members))
    blocks = blocks_of(nodes)
    if len(blocks) == len(nodes):
        return [[Stage(nodes, blocks)]] if nodes else []
    lower = [list(chain(*level)) for level in zip(*map(sum_levels, blocks), strict=True)]
    return [*lower, list(dict.fromkeys(sums_of(nodes, node)[-1] for node in blocks[0]))]


def roll_call(nodes: Collection[int]) -> list[Level]:
    """Return the groups in each step of a roll call."""
    levels = sum_levels(nodes)
    return [levels[0], *levels] if len(levels) > 1 else levels


def roll_call_bytes() -> int:
    """Return the size of a message of a roll call."""
    return _wire_bytes(Pass(), (np.zeros(0, np.uint32),))


def pair_bytes(sums: list[StepBytes]) -> int:
    """Return the total bytes that a member sends to each other member in these sums."""
    return sum(sum(steps.values()) for steps in sums)


@lru_cache(maxsize=64)
def _steps(size: int, about: bytes, num_words: int, body_bytes: int) -> StepBytes:
    secret = bytes(SECRET_BYTES)
    secrets = dict.fromkeys(range(size), secret)
    body = (np.broadcast_to(np.uint8(0), ceil(body_bytes / size)),) if body_bytes else ()
    steps = {
        Step.HELLO: _wire_bytes(Hello(secret, secret, True, (), about)),
        Step.PARTS: _wire_bytes(Part(secret, bytes(WORD_BYTES * (1 + num_words))), body),
        Step.SUMS: _wire_bytes(Sum(secret), body),
        Step.ACK: _wire_bytes(Ack(secret, secret)),
        Step.RELEASE: _wire_bytes(Release(secret, secrets, dict.fromkeys(range(1, size), secret))),
    }
    return {step: nbytes for step, nbytes in steps.items() if body or step != Step.SUMS}


def _wire_bytes(note: Note, body: Body = ()) -> int:
    return encoded_bytes(signature(to_model(SumMessage(note, body))))
