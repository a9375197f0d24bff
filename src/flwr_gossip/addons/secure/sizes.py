"""Computes the message sizes of secure aggregation, for simulations.

Without shared noise, a training takes two sums: a *survey* of the updates' range, then the updates.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property, lru_cache
from math import ceil

import numpy as np

from flwr_gossip.server_free.arrays.models import Model, signature
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.arrays.serialization import encoded_bytes
from flwr_gossip.server_free.sections.secure_sums import Secure

from .masks import SECRET_BYTES, WORD_BYTES, Body
from .messages import Ack, Hello, Note, Part, Release, Sum, SumMessage, to_model
from .metrics import Reply
from .noise import NoisyBodies
from .pooling import Heads, Input, group_of
from .protocol import Step
from .updates import StartModel

StepBytes = dict[Step, int]
"""The steps of one sum without a retry -> the bytes that each member sends to each other one."""

_TYPICAL_INPUT = Input(1.0, Reply({"train_loss": 1.0, "num-examples": 1}, {}))
"""Stands for each member's metrics, whose size hardly matters."""


@dataclass(frozen=True)
class SumSizes:
    """The sizes in a run that begins with ``model``."""

    model: Model
    roles: Roles
    secure: Secure

    def body_bytes(self, size: int, omitted: Collection[str] = ()) -> int:
        """Return the bytes of an update among ``size`` members, without the ``omitted`` arrays."""
        if self.secure.noise:
            scale = NoisyBodies(self._base, self.secure.noise, max(2, size)).scale
            omitted = ()  # frozen and tied arrays get noise too
        else:
            # The worst case: every array has changed, and none is tied any more.
            everything = [1] * self._survey_words
            scale = self._base.scale(everything, size, self.secure.update_bits, self.roles)
        _, slices = scale.places(self.model)
        sent = {
            name: span.stop - span.start for name, span in slices.items() if name not in omitted
        }
        return sum(length * scale.codings[name].bits // 8 for name, length in sent.items())

    def of_training(self, size: int, body_bytes: int) -> list[StepBytes]:
        """Return the message sizes of each sum of a training among ``size`` members."""
        update = _steps(size, self._about, self._head_words, body_bytes)
        if self.secure.noise:
            return [update]
        return [_steps(size, self._about, self._survey_words, 0), update]

    def of_evaluation(self, size: int) -> list[StepBytes]:
        """Return the message sizes of each sum of an evaluation among ``size`` members."""
        return [] if self.secure.site_metrics else [_steps(size, self._about, self._head_words, 0)]

    @cached_property
    def _base(self) -> StartModel:
        return StartModel(self.model)

    @cached_property
    def _survey_words(self) -> int:
        return len(self._base.survey(self.model, 0.0))

    @cached_property
    def _about(self) -> bytes:
        return _TYPICAL_INPUT.about(self.secure)

    @cached_property
    def _head_words(self) -> int:
        return len(
            Heads(self.secure, group_of({0: _TYPICAL_INPUT}, self.secure)).head(_TYPICAL_INPUT)
        )


def pair_bytes(sums: list[StepBytes]) -> int:
    """Return the total bytes that a member sends to each other member in these sums."""
    return sum(sum(steps.values()) for steps in sums)


@lru_cache(maxsize=16)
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
