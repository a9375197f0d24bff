"""Decides by the nodes' reports how the models of later rounds are cut; see :mod:`.parts`.

The decisions are part of the run's state, since any later order, also one of a resumed run, may
read the models of an earlier round.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from msgspec.structs import replace

from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.models import signature_bytes
from flwr_gossip.server_free.arrays.parts import Cutting, Cuttings, cutting_in
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

_FEW = 8
"""Each order carries all cuttings, so beyond this many a faster line adds no new one."""


def next_cutting(
    spec: RunSpec, cuttings: Cuttings, last: int, reports: Iterable[Report], line_rate: float | None
) -> dict[int, Cutting]:
    """Return the round after ``last`` -> its cutting, if the reports on ``last`` change that."""
    if spec.one_part_each or spec.whole_models:
        return {}
    latest = cutting = cutting_in(cuttings, last + 1)
    # A round that was adopted after a resume is not published again, so its report cannot tell.
    if lists := [
        set(one.model.omitted) for one in reports if last in one.rounds and one.model.published[0]
    ]:
        cutting = _without(cutting, spec, set.intersection(*lists))
        # An array that has travelled counts for good, so that there are only few changes.
        has_omitted = any(one.omitted for one in cuttings.values())
        if has_omitted and not cutting.omitted <= latest.omitted:
            before = {spec.signature[place].name for place in latest.omitted}
            cutting = _without(cutting, spec, before.intersection(*lists))
    timed = replace(cutting, line_rate=line_rate or cutting.line_rate)
    is_slower = (timed.line_rate or inf) < (cutting.line_rate or inf)
    if (is_slower or len(cuttings) < _FEW) and _counts(spec, timed) != _counts(spec, cutting):
        cutting = timed
    return {} if cutting == latest else {last + 1: cutting}


def _without(cutting: Cutting, spec: RunSpec, names: set[str]) -> Cutting:
    """Return the cutting of a model whose arrays with these names do not travel."""
    omitted = frozenset(place for place, one in enumerate(spec.signature) if one.name in names)
    sent = tuple(one for one in spec.signature if one.name not in names)
    return replace(cutting, omitted=omitted, sent_bytes=signature_bytes(sent) if omitted else None)


def _counts(spec: RunSpec, cutting: Cutting) -> list[int]:
    """Return the number of parts for each size of a group for which the lines matter."""
    return [parts.count(size, spec.model_bytes, cutting) for size in range(MAX_SUBGROUP_SIZE + 1)]


@dataclass(slots=True)
class GrowthWatch:
    """Notices in a running segment that far more travels than its cutting is made for.

    A backbone that thaws would otherwise go whole to all nodes until the segment ends.
    """

    _noticed: Cutting | None = None
    _after: int = 0  # the round after which that segment began

    def has_grown(self, state: RunState, ended: EndedRounds | None) -> bool:
        """Return True in one segment for each cutting, so that a false report ends only that."""
        cutting = cutting_in(state.cuttings, state.last + 1)
        if cutting == self._noticed:
            return state.last == self._after
        if ended is None or cutting.sent_bytes is None:
            return False
        if ended.model_bytes <= 2 * cutting.sent_bytes + parts.MIN_SAVED_BYTES:
            return False
        self._noticed, self._after = cutting, state.last
        return True
