"""Groups a run's missing models into failures for the HTML report, and blames a node or a link.

A model is *missing* if a reader did not get it. If its holder kept working, the link is blamed.
Otherwise the holder counts as failed or as unreachable.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from flwr_gossip.server_free.messages import NO_ANSWER, SITS_OUT, MissingModel
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.reader import Run
from flwr_gossip.server_free.runs.verdict import SIMULATED_OUTAGE
from flwr_gossip.server_free.support.logs import node_list, rounds_text
from flwr_gossip.server_free.support.names import capitalized, with_names

from .run_data import RunData, plain

Blame = Literal["failed", "unreachable", "link"]
"""The node has failed; or it was gone, which may have been its network; or it went on working."""

_OF_THE_NODE = frozenset({"failed", "gone"})
"""Kinds of missing models with which a node says itself that it has failed."""
_CONSEQUENCES = frozenset({"known", "dropped"})
"""Kinds that only follow from an absence, and say nothing about its cause."""
_NO_CONTACT = re.compile("has lost its connection to it|the node is offline|does not answer")
"""The words for a node of which the ServerApp hears nothing, in a folder without events."""
_SOURCE = re.compile(
    r"^(node \d+'s peer (at (the relay \(node \d+\)|\S+) )?|is (known to be )?missing: "
    r"|says about [^:]+: |round \d+: |RuntimeError: )+"
)


class Failure(NamedTuple):
    """Failures or missing models of a node with the same cause, and their rounds."""

    node: int
    cause: str
    rounds: list[int]
    blame: Blame
    readers: frozenset[int]
    """The nodes that did not get its models."""


def failures(run_data: RunData) -> list[Failure]:
    """Return the failures of nodes and of links, the most frequent ones first.

    The offline nodes and missing models of a simulated network are assumptions, and no failures.
    Nor has a node failed that the project's strategy did not select.
    """
    run, is_simulated = run_data.run, run_data.is_simulated

    def is_real(reason: str) -> bool:
        is_assumed = is_simulated and SIMULATED_OUTAGE.search(reason)
        return not (is_assumed or reason.endswith(SITS_OUT))

    missing = [model for model in run_data.missing_models if is_real(model.reason)]
    holders = {model.holder for model in missing}
    absences = _absences(run.events)
    for segment in run.segments:  # nobody may have needed the model of a failed node
        for node, why in segment.missing.items():
            if node not in holders and is_real(why):
                starts = [a.event.round for a in absences.get(node, ())]
                left_in = max((start for start in starts if start <= segment.last + 1), default=0)
                round = max(segment.first, min(left_in, segment.last))
                # round, slot, holder, reader, reader's slot, kind, reason, replacement
                missing.append(MissingModel(round, -1, node, node, -1, "", why, ""))
    troubles = _Troubles(run, missing, absences)
    groups: defaultdict[tuple[int, str, bool], list[MissingModel]] = defaultdict(list)
    causes: dict[_Absence, str] = {}
    unreachable = {
        (node, _cause(period.event.cause))
        for node, periods in absences.items()
        for period in periods
        if period.event.is_unreachable
    }
    # The first reader that has tried by itself knows best why a node is absent.
    for model in sorted(missing, key=lambda m: (m.kind in _CONSEQUENCES, m.round)):
        cause = _cause(model.reason)
        absence = next((a for a in absences.get(model.holder, ()) if a.explains(model)), None)
        if absence is not None:
            if model.kind in _CONSEQUENCES:
                cause = _cause(absence.event.cause)
            cause = causes.setdefault(absence, cause)
            if absence.event.is_unreachable:
                unreachable.add((model.holder, cause))
        elif not run.events and model.kind not in _OF_THE_NODE and _NO_CONTACT.search(model.reason):
            unreachable.add((model.holder, cause))
        groups[model.holder, cause, troubles.was_working(model.holder, model.round)].append(model)
    all_failures = [
        Failure(
            node,
            cause,
            sorted({model.round for model in group}),
            "link" if was_working else _blame(group, (node, cause) in unreachable),
            frozenset(model.reader for model in group) - {node},
        )
        for (node, cause, was_working), group in groups.items()
    ]
    return sorted(all_failures, key=lambda f: (-len(f.rounds), f.node, f.rounds[0]))


def _cause(reason: str) -> str:
    return plain(with_names(_SOURCE.sub("", reason[:1000])), 160)


def _blame(missing: Sequence[MissingModel], is_unreachable: bool) -> Blame:
    kinds = {model.kind for model in missing}
    is_silent = bool(kinds & NO_ANSWER) and kinds.isdisjoint(_OF_THE_NODE)
    return "unreachable" if is_unreachable or is_silent else "failed"


@dataclass(frozen=True, slots=True)
class _Absence:
    """The rounds from an absence or a removal of a node up to ``end``, in which it is back."""

    node: int
    event: Event
    end: float = math.inf

    def explains(self, missing: MissingModel) -> bool:
        """Return whether a model is missing because of this absence, and for no other reason."""
        is_within = self.event.kind == "absence" and self.event.round <= missing.round < self.end
        return is_within and missing.kind != "failed"


def _absences(events: Iterable[Event]) -> dict[int, list[_Absence]]:
    """Return node -> its absences."""
    by_node: dict[int, list[_Absence]] = {}
    for event in events:
        for node in event.nodes:
            periods = by_node.setdefault(node, [])
            if event.kind in ("absence", "removal"):
                periods.append(_Absence(node, event))
            elif event.kind == "return":
                periods[:] = (_Absence(node, a.event, min(a.end, event.round)) for a in periods)
    return by_node


class _Troubles:
    """The rounds in which a node itself was in trouble, as far as a run folder shows."""

    def __init__(
        self, run: Run, missing: Collection[MissingModel], absences: dict[int, list[_Absence]]
    ) -> None:
        self._absences = absences
        self._resumed = run.config.resumed_after
        self._reporting = [segment.node_seconds.keys() for segment in run.segments]
        self._lasts = [segment.last for segment in run.segments]
        self._failed = {
            (model.holder, model.round)
            for model in missing
            if model.kind in _OF_THE_NODE or model.holder == model.reader
        }
        # A reason that no reader gave is that of a failure which the ServerApp has seen.
        reasons = {(model.holder, model.reason) for model in run.missing_models}
        is_cut = run.end is not None and run.end.missing_left_out > 0
        self._suspects = [
            {
                node
                for node, reason in segment.missing.items()
                if node not in segment.node_seconds or not (is_cut or (node, reason) in reasons)
            }
            for segment in run.segments
        ]

    def was_working(self, node: int, round: int) -> bool:
        """Return whether a node has reported on a round and the next, without a failure."""
        if (node, round) in self._failed:
            return False
        # Its last model before an absence may have been unread.
        if any(a.event.round - 1 <= round < a.end for a in self._absences.get(node, ())):
            return False
        if round < self._resumed:  # of earlier runs, only the events are known
            return True
        indices = {bisect_left(self._lasts, r) for r in (round, round + 1)}
        indices.discard(len(self._lasts))
        has_reported = any(node in self._reporting[i] for i in indices)
        return has_reported and not any(node in self._suspects[i] for i in indices)


def link_ends(group: Collection[Failure]) -> tuple[set[int], set[int]]:
    """Return a few nodes that all these links have at one end, and the nodes at their other ends.

    A site whose own network access is down misses the models of all others. It is then the only
    node in the first set.
    """
    pairs = {(f.node, reader) for f in group for reader in f.readers}
    counts = Counter(node for pair in pairs for node in pair)
    holders = {holder for holder, _ in pairs}

    def rank(node: int) -> tuple[int, bool, int]:
        return counts[node], node in holders, -node

    ends: set[int] = set()
    for pair in sorted(pairs, key=lambda pair: max(map(rank, pair)), reverse=True):
        if ends.isdisjoint(pair):
            ends.add(max(pair, key=rank))
    return ends, counts.keys() - ends


def link_text(group: Collection[Failure]) -> str:
    """Return "link between node 3 and node 0", or its plural."""
    ends, others = link_ends(group)
    noun = "link" if len(ends) == len(others) == 1 else "links"
    if len(ends) > 1:
        return f"{noun} of {node_list(ends)} with {node_list(others)}"
    return f"{noun} between {node_list(ends)} and {node_list(others)}"


def failure_texts(all_failures: Sequence[Failure]) -> Iterator[str]:
    """Yield a sentence for each cause."""
    groups: dict[tuple[str, Blame], list[Failure]] = {}
    for failure in all_failures:
        groups.setdefault((failure.cause.partition(". ")[0], failure.blame), []).append(failure)
    for (cause, blame), group in groups.items():
        nodes = capitalized(node_list(f.node for f in group))
        if len({f.cause for f in group}) == 1:
            cause = group[0].cause  # with the details, such as the line of code
        first, last = min(f.rounds[0] for f in group), max(f.rounds[-1] for f in group)
        when = rounds_text(first, last)
        if blame == "link":
            yield f"The {link_text(group)} lost models in {when}: {cause}"
        elif blame == "unreachable":
            yield f"{nodes} could not be reached in {when}: {cause}"
        else:
            times = sum(len(f.rounds) for f in group)
            often = f"{times:,} times" if times > 1 else "once"
            yield f"{nodes} failed {often}, in {when}: {cause}"
