"""Groups similar error messages, so that the ServerApp logs each cause only once.

A *reason* is a node's text about a failure or a missing model. Its *cause* is that text without the
details that vary, such as numbers and addresses.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from .logs import numbered

_NUMBER = re.compile(r"(?<!line )\b\d+")
"""Numbers in a reason, except for line numbers, which tell two failures apart."""

_ROUND = re.compile(r"^round (\d{1,18}): ")
_PEER = re.compile(r"node \d+'s peer(?: at \S+)?")
_DETAILS = re.compile(
    r"(could not be reached for \S+ s): .*"
    r"|(?<=own peer) at '[^']*'( does not answer) \(.*"
    r"|(?<=the peer says) about the model of round [^:]*"
)
"""Matches gRPC's own error texts, and the id of a model. The captured groups are kept."""


def cause_of(reason: str) -> str:
    """Return the grouping key of a reason, which ignores nodes, rounds, sizes and the like."""
    return _NUMBER.sub("#", without_details(reason))


def by_cause(reasons: Iterable[tuple[int, str]]) -> list[tuple[Sequence[int], Sequence[str]]]:
    """Group pairs of a node and a reason; return the nodes and the reasons of each cause."""
    groups: dict[str, tuple[list[int], list[str]]] = {}
    for node, reason in reasons:
        nodes, texts = groups.setdefault(cause_of(reason), ([], []))
        nodes.append(node)
        texts.append(reason)
    return list(groups.values())


def summary(reasons: Sequence[str], when: str = "") -> str:
    """Return the reasons of one cause as one text, such as "rounds 2 and 3: the disk is full".

    ``when`` is the prefix to use if no reason begins with its round.
    """
    rounds = [int(round) for reason in reasons for round in _ROUND.findall(reason)]
    if rounds:
        when = numbered("round", rounds)
    text = without_details(reasons[0])
    # An evaluation gets no prefix: it may belong to the round before the rounds of its order.
    return f"{when}: {text}" if when and not text.startswith("evaluation: ") else text


def without_details(reason: str) -> str:
    """Return a reason without its round, and without the addresses and nested errors of peers."""
    return _DETAILS.sub(r"\1\2", _PEER.sub("the peer", _ROUND.sub("", reason)))
