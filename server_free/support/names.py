"""Display names of nodes, for logs, errors and reports.

A site with a ``peer-name`` is called by that name, and any other node by its number. A run sets its
names in a context variable with :func:`naming`, as does the code that shows a run folder or a
result. So a function that writes about a node needs only its number. An *identity* is the stored
description of a node, such as "peer-name 'berlin'" or "partition-id 3".

Clients get the names only for their logs. The error texts (*reasons*) that clients and peers report
use node numbers, and are stored that way; :func:`with_names` substitutes the names for display.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

_PREFIX = "peer-name "
_MAX_NAME = 100
# Match only phrases that clients and peers write: in a user's error, "node" may mean anything.
_IN_REASON = re.compile(
    r"(?:(?<=the model of )|(?<=the peer of )|(?<=the update of )|(?<=the relay \()"
    r"|(?<=the certificate of )|(?<=not reached from )|(?<=does not reach )"
    r"|(?<=, slot \d, )|(?<=, slot \d\d, )"
    r"|(?=node \d+(?:'s peer| has not (?:trained|delivered|sent the metric)"
    r"| is (?:not )?connected to it\b| is still training| does not reach node"
    r"| did not take part in the secure sum"
    r"| was removed from the run| no longer has its| has joined the run| went on without it)))"
    r"node (\d{1,9})\b"
)

_names: ContextVar[dict[int, str] | None] = ContextVar("names", default=None)


def identity_of(name: str) -> str:
    """Return the identity under which a roster and a run folder store the site ``name``."""
    return f"{_PREFIX}{name!r}"


def name_in(identity: str) -> str:
    """Return the name in an identity, with its escapes; "" if it has none."""
    return identity[len(_PREFIX) + 1 : -1][:_MAX_NAME] if identity.startswith(_PREFIX) else ""


def names_in(identities: Iterable[str]) -> dict[int, str]:
    """Return node -> name, for the nodes that have one."""
    return {node: name for node, name in enumerate(map(name_in, identities)) if name}


@contextmanager
def naming(names: Mapping[int, str]) -> Iterator[None]:
    """Use these names in the block, in this thread."""
    previous, current = _names.get(), dict(names)
    _names.set(current)
    try:
        yield
    finally:
        # The garbage collector may close an abandoned run while another run is active.
        if _names.get() is current:
            _names.set(previous)


def current_names() -> dict[int, str]:
    """Return node -> name in the current block."""
    return _names.get() or {}


def introduce(node: int, identity: str) -> None:
    """Add a node to the names of the current block."""
    names = _names.get()
    if names is not None and name_in(identity):
        names[node] = name_in(identity)


def node_name(node: int, identity: str = "") -> str:
    """Return "berlin", or else "node 3", or with an ``identity`` "node 3 (partition-id 3)"."""
    if identity:
        return name_in(identity) or f"node {node} ({identity})"
    return current_names().get(node, f"node {node}")


def short_name(node: int) -> str:
    """Return "berlin", or else "3"."""
    return current_names().get(node, str(node))


def capitalized(text: str) -> str:
    """Capitalize a leading "node 3" or "nodes 3 ..." to start a sentence. Names keep their case."""
    return re.sub(r"^n(?=odes? \d)", "N", text)


def with_names(text: str) -> str:
    """Replace node numbers with names in the reasons of clients or peers that ``text`` quotes."""
    if not current_names():
        return text
    return _IN_REASON.sub(lambda match: node_name(int(match[1])), text)
