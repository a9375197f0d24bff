"""From the members' inputs to the vectors of a sum, and from their total to the means.

Nodes that add these vectors under masks and simulations that add them in the open both use this
module, so they get the same numbers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import msgspec

from ..arrays.models import Model
from ..arrays.weighting import MAX_EXAMPLES, is_examples
from ..errors import ModelError
from ..messages import ExchangeOptions
from ..support.logs import brief
from .masks import Body
from .metrics import MetricLayout, MetricSum, Reply
from .orders import MOST_WITHHELD, Secure, SumReport
from .protocol import Group
from .updates import Scale, StartModel


class _About(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a member's input; see ``Group.about``."""

    has_model: bool = False
    layout: MetricLayout = MetricLayout()


class Input(NamedTuple):
    """A member's own numbers, apart from its model."""

    weight: float
    reply: Reply | None
    has_model: bool = True

    @staticmethod
    def of_training(reply: Reply | None, examples: float, weighted_by: str) -> Input:
        """Return the input of a node that has a model; without a ``reply``, it is untrained."""
        return Input(examples if weighted_by else 1.0, reply)

    @staticmethod
    def of_evaluation(reply: Reply, weighted_by: str) -> Input:
        """Return the input of a node that has evaluated."""
        count = reply.metrics.get(weighted_by)
        return Input(float(count or 0) if is_examples(count) else 1.0, reply)

    @property
    def hides(self) -> bool:
        """True for a real input, which the other members cannot guess."""
        return self.weight > 0 and self.reply is not None

    def about(self, secure: Secure) -> bytes:
        """Return the member's entry in ``Group.about``."""
        is_summed = self.hides and not secure.site_metrics
        layout = MetricLayout.of(self.reply) if self.reply and is_summed else MetricLayout()
        return msgspec.msgpack.encode(_About(self.has_model, layout))


NO_MODEL = Input(0.0, None, has_model=False)
"""The input of a node whose training has failed. It adds zeros, and counts toward the majority."""


def group_of(inputs: Mapping[int, Input], secure: Secure) -> Group:
    """Return the group that the hellos of these nodes would form."""
    hiding = frozenset(node for node, own in inputs.items() if own.hides)
    about = {node: own.about(secure) for node, own in inputs.items()}
    return Group(tuple(sorted(inputs)), hiding, about)


@dataclass(frozen=True)
class Heads:
    """The sum of the weights and the metrics of a ``group``."""

    secure: Secure
    group: Group

    @cached_property
    def with_model(self) -> frozenset[int]:
        """The members whose models are in the mean."""
        return frozenset(node for node in self.group.members if self._about(node).has_model)

    def head(self, own: Input) -> tuple[int, ...]:
        """Return the head of a member's vector."""
        return self._metrics.words(own.reply, own.weight, own.hides)

    def weight(self, total: Sequence[int]) -> float:
        """Return the sum of the members' weights; raises ``ModelError`` if it is impossible."""
        weight = self._metrics.weight(total)
        if not 0 < weight <= len(self.with_model) * MAX_EXAMPLES:
            raise ModelError(f"the members' numbers of examples add up to {weight:g}")
        return weight

    def result(
        self, own: Input, total: Sequence[int], retries: int = 0
    ) -> tuple[Reply | None, SumReport]:
        """Return a member's reply and its report, from the sum of the heads."""
        report = SumReport(members=tuple(sorted(self.group.hiding)), retries=retries)
        if own.reply is None or self.secure.site_metrics:
            return own.reply, report
        withheld = self._metrics.withheld(own.reply)[:MOST_WITHHELD] if own.hides else []
        report = msgspec.structs.replace(report, withheld=tuple(map(brief, withheld)))
        return self._metrics.reply(total), report

    @cached_property
    def _metrics(self) -> MetricSum:
        layouts = [self._about(node).layout for node in sorted(self.group.hiding)]
        return MetricSum(self.secure.count_key, MetricLayout.common(layouts))

    def _about(self, node: int) -> _About:
        """Return a member's public part; all members read an invalid one as one without metrics."""
        try:
            return msgspec.msgpack.decode(self.group.about[node], type=_About)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return _About(has_model=True)


@dataclass(frozen=True, slots=True)
class Bodies:
    """The sum of the updates of ``round``, whose trainings began with ``base``."""

    base: StartModel
    scale: Scale
    seed: int
    round: int

    @staticmethod
    def after_survey(
        base: StartModel, survey: Sequence[int], size: int, options: ExchangeOptions, round: int
    ) -> Bodies:
        """Return the sum of up to ``size`` members, from the total of their ``survey``."""
        update_bits = options.secure.update_bits if options.secure else 0
        scale = base.scale(survey, size, update_bits, options.roles)
        return Bodies(base, scale, options.seed, round)

    def body(self, node: int, trained: Model, weight: float) -> Body:
        """Return the body of a member's vector."""
        return self.base.body(trained, weight, self.scale, (self.seed, self.round, node))

    def mean(self, total: Body, weight: float) -> Model:
        """Return the mean model, from the sums of the bodies and of the weights."""
        return self.base.mean(total, weight, self.scale)
