"""The sections of the ServerApp's requests and the nodes' reports for secure aggregation.

In a *secure sum*, a group of nodes (its *members*) adds up masked updates and metrics, so that only
their mean is revealed. The add-on ``secure`` implements the protocol.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec

from flwr_gossip.server_free.arrays.weighting import MAX_EXAMPLES

MOST_MEMBERS = 1 << 12

Node = Annotated[int, msgspec.Meta(ge=0, lt=1 << 20)]

UPDATE_BITS: dict[str, Literal[0, 4, 8]] = {"none": 0, "update:int4": 4, "update:int8": 8}
"""The codecs of a secure run -> ``Secure.update_bits``."""

MIN_GROUP_KEY = "gossip-min-group"
"""The key in a site's node-config with which the site requires secure sums."""


MOST_WITHHELD = 20
"""The maximum length of the list of names in a ``SumReport``."""

LEFT_OUT = "did not take part in the secure sum"
"""Follows "node N" in the reason for a missing model; also the value in ``Arrived.missing``."""

NOT_TRAINED = "has not trained"
"""Follows "node N" in the reason for a missing model if the node took part without a model."""

NOTHING_TO_ADD = "it has added nothing to the mean"
"""The reason why a healthy node, such as one without examples, has not published the mean."""

SUM_SKIPPED = "its secure sum was skipped"
"""The start of the reason why a healthy node has no model or no metrics.

The ServerApp looks for these words, so that it does not blame that node for a missing model.
"""


class SharedNoise(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The clipping and noise for differential privacy inside secure sums; see :mod:`.noise`."""

    multiplier: Annotated[float, msgspec.Meta(ge=0, le=1e6)]
    clipping_norm: Annotated[float, msgspec.Meta(ge=1e-30, le=1e30)]
    tells_norm: bool = False
    """True if the train function's config has the clipping norm, for ``fixedclipping_mod``."""
    sums_metrics: bool = False
    """True if the user wants the means of the train metrics, which get no noise."""
    unchanged: tuple[str, ...] = ()
    """The arrays that keep their initial values, so that nothing of them leaves a node."""
    variances: tuple[str, ...] = ()
    """The arrays in which a number keeps its old value if the noise would make it zero or less."""


class OwnAggregation(msgspec.Struct, frozen=True, array_like=True):
    """The steps whose metrics the project aggregates itself; integer metrics keep their totals."""

    training: bool = False
    evaluation: bool = False


class Secure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of a run with secure sums."""

    count_key: str
    """The metric with a node's number of examples."""
    site_metrics: bool = False
    """True if each node reports its own metrics."""
    update_bits: Literal[0, 4, 8] = 0
    """The precision of a node's update, if it is compressed."""
    in_turn: bool = False
    """True in a simulation without masks, whose sequential clients cannot wait for each other."""
    noise: SharedNoise | None = None
    totals: OwnAggregation = OwnAggregation()
    compares_sizes: bool = False
    """True if the members find out whether their numbers of examples differ much."""


class RepeatedSums(msgspec.Struct, frozen=True):
    """The masked rounds up to ``last``, which ``nodes`` have summed before a resume.

    A second sum without one of these would reveal that node's update.
    """

    last: int
    nodes: frozenset[int]
    had_gaps: bool = False
    """True if one of these sums lacked a node. The others' members are then unknown."""


class Masks(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of a run that masks its updates, but trusts the coordinator: the default."""

    first: int = 1
    """The first masked round. A resumed run averages an earlier one as it was published."""
    update_bits: Literal[0, 4, 8] = 0
    """The precision of a node's update, if it is compressed."""
    is_simulated: bool = False
    """True if the nodes share one peer, and so add up the same integers without masks."""
    repeated: RepeatedSums | None = None
    earlier_members: frozenset[int] | None = None
    """The nodes that had a term in this order, before a split network made the run repeat it."""

    def bound_to(self, nodes: Iterable[int]) -> frozenset[int] | None:
        """Return the exact members that a sum of ``nodes`` must have; None if it is no repeat."""
        return None if self.earlier_members is None else self.earlier_members.intersection(nodes)


class Unsummed(msgspec.Struct, frozen=True):
    """A node's data for a sum that the ServerApp has yet to compute, under ``Secure.in_turn``."""

    model: str
    """The digest of the model that the node received."""
    config: str
    """The digest of the other records. Only nodes that agree in both digests sum together."""
    weight: Annotated[float, msgspec.Meta(ge=0, le=MAX_EXAMPLES)] | None = None
    """The node's weight in the sum, or None if it has no model."""
    binds: bool = False
    """True if later sums from that model must have the same members.

    False if the node has changed nothing, so that other nodes may sum from that model again.
    """
    is_unchanged: bool = False
    """True if the update is zero and has no noise, so that it cannot hide other nodes' updates."""


class SumReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's report on the secure sum of one training or evaluation."""

    members: Annotated[tuple[Node, ...], msgspec.Meta(max_length=MOST_MEMBERS)] = ()
    """The nodes whose inputs are in the sum."""
    retries: Annotated[int, msgspec.Meta(ge=0, le=MOST_MEMBERS)] = 0
    skipped: Annotated[str, msgspec.Meta(max_length=1000)] = ""
    """The reason why this node has no result, or ""."""
    is_refusal: bool = False
    """True if an earlier sum from the same model, with other members or settings, forbids this."""
    withheld: Annotated[tuple[str, ...], msgspec.Meta(max_length=MOST_WITHHELD)] = ()
    """Names of values that stay at the node: they are not numbers, or some members lack them."""
    is_uneven: bool = False
    """True if members with very different numbers of examples had equal weight."""
    unsummed: Unsummed | None = None
    """Set only in a simulation without masks, whose ServerApp then fills in the other fields."""
