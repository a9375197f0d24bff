"""Encodes the members' inputs as the vectors of a secure sum, and decodes the total into means.

A vector's *head* holds the weight and the metrics, and its *body* the quantized update.

Nodes that add these vectors under masks and simulations that add them in the open both use this
module, so they get the same numbers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import msgspec
import numpy as np

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.weighting import MAX_EXAMPLES, is_examples
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.sections.secure_sums import MOST_WITHHELD, Secure, SumReport
from flwr_gossip.server_free.support.logs import format_count, node_list, sanitize

from .masks import Body, Vector, added_up
from .metrics import MetricLayout, MetricSum, Reply
from .noise import multipliers
from .protocol import Group, SumParams
from .updates import Scale, StartModel

_SIZE_CLASS = 2**0.25
"""Sizes are compared in classes with this ratio, so that no member can work out exact ones."""
_UNEVEN = 1.07
"""The mean size over the geometric mean. Sizes within a factor of two stay below it."""


class _About(msgspec.Struct, frozen=True, array_like=True):
    """The public part of a member's input; see ``Group.about``."""

    has_model: bool = False
    layout: MetricLayout = MetricLayout()
    has_reply: bool = False
    is_unchanged: bool = False
    is_evaluation: bool = False


class Input(NamedTuple):
    """A member's input to a sum, apart from its model."""

    weight: float
    reply: Reply | None
    has_model: bool = True
    metric_weight: float | None = None
    """The weight of its metrics, if it is not that of its model."""
    is_unchanged: bool = False
    """True if its update is zero and has no noise, so that it is no cover for other updates."""
    is_evaluation: bool = False

    @staticmethod
    def of_training(
        reply: Reply | None, examples: float, weighted_by: str, secure: Secure, is_unchanged: bool
    ) -> Input:
        """Return the input of a node that has a model; without a ``reply``, it is untrained."""
        # Noise is cover too. Telling who has changed nothing would leak more than epsilon counts.
        if secure.noise and any(multipliers(secure.noise).values()):
            is_unchanged = False
        weight = _metric_weight(reply, secure)
        return Input(examples if weighted_by else 1.0, reply, True, weight, is_unchanged)

    @staticmethod
    def of_evaluation(reply: Reply, secure: Secure) -> Input:
        """Return the input of a node that has evaluated."""
        return Input(_metric_weight(reply, secure), reply, is_evaluation=True)

    @property
    def hides(self) -> bool:
        """True for a real input, which the other members cannot guess, so that it hides theirs."""
        return self.weight > 0 and self.reply is not None

    def about(self, secure: Secure) -> bytes:
        """Return the serialized public part of this input, for ``Group.about``."""
        is_summed = self.hides and not secure.site_metrics
        layout = MetricLayout.of(self.reply) if self.reply and is_summed else MetricLayout()
        about = _About(
            self.has_model, layout, self.reply is not None, self.is_unchanged, self.is_evaluation
        )
        return msgspec.msgpack.encode(about)


def _metric_weight(reply: Reply | None, secure: Secure) -> float:
    """Return the weight of a reply's metrics. Without examples, they count in no mean."""
    count = reply.metrics.get(secure.count_key, 1) if reply else 0
    return float(count) if is_examples(count) else 1.0


NO_MODEL = Input(0.0, None, has_model=False)
"""The input of a node whose training has failed. It adds zeros, and does its share of the work."""


def group_of(inputs: Mapping[int, Input], secure: Secure) -> Group:
    """Return the group that the protocol's first step would form from these nodes."""
    hiding = frozenset(node for node, input_ in inputs.items() if input_.hides)
    about = {node: input_.about(secure) for node, input_ in inputs.items()}
    return Group(tuple(sorted(inputs)), hiding, about)


@dataclass(frozen=True)
class Heads:
    """Encodes the weights and metrics of a ``group``, and decodes their sum."""

    secure: Secure
    group: Group

    @cached_property
    def with_model(self) -> frozenset[int]:
        """The members whose models are in the mean."""
        return frozenset(node for node in self.group.members if self._about(node).has_model)

    def shortage(self, params: SumParams) -> str:
        """Return why the group has too few real inputs for a member with ``params``, or ""."""
        hiding = self.group.hiding
        changed = [node for node in hiding if not self._about(node).is_unchanged]
        if reason := params.shortage(frozenset(self.group.members), hiding):
            return reason
        if len(self.with_model) < params.quorum:
            return (
                f"only {len(self.with_model)} of {len(params.planned)} nodes had a model to add, "
                f"and {params.quorum} are needed"
            )
        if 0 < len(changed) < params.minimum:  # a sum of zeros shows nothing
            return (
                f"only {format_count(len(changed), 'node')} changed the model, and {params.rule}. "
                f"Let {node_list(hiding.difference(changed))} take a step, as with smaller batches"
            )
        return ""

    def head(self, member_input: Input) -> tuple[int, ...]:
        """Return the head of a member's vector; its last word is the class of its size."""
        weight = (
            member_input.weight
            if member_input.metric_weight is None
            else member_input.metric_weight
        )
        size_class = 0
        if self.secure.compares_sizes:
            size = _metric_weight(member_input.reply, self.secure)
            size_class = math.ceil(math.log(max(size, 1), _SIZE_CLASS))
        return (
            *self._metrics.words(
                member_input.reply, member_input.weight, weight, member_input.hides
            ),
            size_class,
        )

    def weight(self, total: Sequence[int]) -> float:
        """Return the sum of the members' weights; raises ``ModelError`` if it is impossible."""
        weight = self._metrics.weight(total)
        if not 0 < weight <= len(self.with_model) * MAX_EXAMPLES:
            raise ModelError(f"the members' numbers of examples add up to {weight:g}")
        return weight

    def result(
        self, node: int, member_input: Input, total: Sequence[int], retries: int = 0
    ) -> tuple[Reply | None, SumReport]:
        """Return a member's reply and its report, from the sum of the heads."""
        report = SumReport(members=tuple(sorted(self.group.hiding)), retries=retries)
        if member_input.reply is None or self.secure.site_metrics:
            return member_input.reply, report
        withheld = (
            self._metrics.withheld(member_input.reply)[:MOST_WITHHELD] if member_input.hides else []
        )
        replying = sorted({node, *self._replying})
        reply = self._metrics.reply(total[:-1], replying.index(node), len(replying))
        size = _metric_weight(reply, self.secure) - 1  # it may be rounded up
        mean_class = total[-1] / len(replying)
        is_uneven = 0 < mean_class < math.log(max(size, 1) / _UNEVEN, _SIZE_CLASS)
        names = tuple(map(sanitize, withheld))
        return reply, msgspec.structs.replace(report, withheld=names, is_uneven=is_uneven)

    @cached_property
    def _replying(self) -> frozenset[int]:
        replying = (node for node in self.group.members if self._about(node).has_reply)
        return self.group.hiding.union(replying)

    @cached_property
    def _metrics(self) -> MetricSum:
        layouts = [self._about(node).layout for node in sorted(self.group.hiding)]
        totals = self.secure.totals.training
        if any(self._about(node).is_evaluation for node in self.group.hiding):
            totals = self.secure.totals.evaluation
        return MetricSum(self.secure.count_key, MetricLayout.common(layouts), totals)

    def _about(self, node: int) -> _About:
        """Return a member's public part; all members read an invalid one as one without metrics."""
        try:
            return msgspec.msgpack.decode(self.group.about[node], type=_About)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            return _About(has_model=True)


def update_bits_of(options: ExchangeOptions) -> int:
    """Return the bits of the run's update codec under masks, or 0 without one."""
    section = options.secure or options.masks
    return section.update_bits if section else 0


def survey_of(base: StartModel, trained: Model, weight: float, options: ExchangeOptions) -> Vector:
    """Return a member's input to the survey; raises ``ModelError`` if it has diverged.

    With ``secure``, it has no bounds of blocks: a coordinator could single out those of one site.
    """
    terms = trained, weight, update_bits_of(options), options.roles
    return Vector(base.survey(*terms), () if options.secure else base.block_bounds(*terms))


@dataclass(frozen=True, slots=True)
class Bodies:
    """Encodes the updates of ``round``, which was trained from ``base``, and decodes their sum."""

    base: StartModel
    scale: Scale
    seed: int
    round: int

    @staticmethod
    def after_survey(
        base: StartModel,
        survey: Vector,
        size: int,
        options: ExchangeOptions,
        round: int,
        is_exact: bool = False,
    ) -> Bodies:
        """Return the encoder for up to ``size`` members; ``survey`` is the sum of their bounds."""
        update_bits = 0 if is_exact else update_bits_of(options)
        scale = base.scale(survey.head, size, update_bits, options.roles, survey.body)
        return Bodies(base, scale, options.seed, round)

    def body(self, node: int, trained: Model, weight: float) -> Body:
        """Return the body of a member's vector."""
        return self.base.body(trained, weight, self.scale, (self.seed, self.round, node))

    def mean(self, total: Body, weight: float) -> Model:
        """Return the mean model, from the sums of the bodies and of the weights."""
        return self.base.mean(total, weight, self.scale)


def open_mean(
    base: StartModel,
    members: Callable[[], Iterable[tuple[int, Model, float]]],
    size: int,
    options: ExchangeOptions,
    round: int,
) -> Model:
    """Return the mean that a group of ``size`` gets under masks, bit for bit, but without masks.

    ``members`` returns each node with its model and its weight. It is called twice, so that it can
    read large models one at a time. Raises ``ModelError`` if a model has diverged.
    """
    survey, weights = survey_of(base, base.model, 0.0, options), []
    for _, trained, weight in members():
        survey = added_up([survey, survey_of(base, trained, weight, options)])
        weights.append(weight)
    bodies = Bodies.after_survey(base, survey, size, options, round)
    total = bodies.body(0, base.model, 0.0)
    for node, trained, weight in members():
        for ring, addend in zip(total, bodies.body(node, trained, weight), strict=True):
            np.add(ring, addend, out=ring)
    return bodies.mean(total, math.fsum(weights))
