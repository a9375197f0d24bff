"""Estimates each node's upload speed, ``Plan.speeds``, from its readers' transfer times.

The speeds, in whole models per second, are updated after a segment if the algorithm ``uses_speeds``
to adapt its topology.

A deployment and the simulated clock measure in the same way. Only readers report, so no node can
claim to be fast. A false report can make a holder look slow, but fast only if no other reader has
timed it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from statistics import fmean, median_low

from . import VACANT, Plan

Timed = Mapping[tuple[int, int], tuple[int, float]]
"""(holder, reader) -> the number of models that were timed, and their total seconds."""

_SHORTEST_S, _LONGEST_S = 0.05, 3600.0
"""Bounds on an upload's duration. Shorter times say more about processors than about links."""

_CHANGED = 1.5
"""A speed is replaced only by one that differs by this factor, so that the plan stays small."""


def with_speeds(plan: Plan, first: int, last: int, timed: Timed) -> Plan:
    """Return the plan with the speeds after a segment, in which the ``timed`` models were mixed."""
    if not (timed and plan.algorithm.uses_speeds):
        return plan
    # The readers of a model usually wait for it, and then share the holder's bandwidth.
    num_readers: defaultdict[tuple[int, int], list[int]] = defaultdict(list)
    for round in range(max(1, first - 1), last):
        for holder in set(plan.active(round)) - {VACANT}:
            readers = plan.readers(holder, round)
            for reader in readers:
                num_readers[holder, reader].append(len(readers))
    samples: defaultdict[int, list[float]] = defaultdict(list)
    for (holder, reader), (count, seconds) in timed.items():
        if (holder, reader) in num_readers:
            alone_s = seconds / count / fmean(num_readers[holder, reader])
            samples[holder].append(1 / min(max(alone_s, _SHORTEST_S), _LONGEST_S))
    changed = {}
    for node, speeds in sorted(samples.items()):
        history, speed = plan.speeds.get(node, ()), float(f"{median_low(speeds):.2g}")
        if not (history and 1 / _CHANGED < speed / history[-1][1] < _CHANGED):
            changed[node] = (*history, (last + 1, speed))
    return replace(plan, speeds={**plan.speeds, **changed}) if changed else plan
