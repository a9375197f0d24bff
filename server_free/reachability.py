"""Connectivity checks between nodes: which pairs to probe, and the results.

A *reader* connects to the peer of each *holder* whose models it mixes, so pairs are directed. A
*probe* tests one such connection; its answer has no model, only the peer's version and whether it
would serve a model. This module does no I/O: it computes from the plan and the probes' results.

With up to 65 nodes, all pairs that may exchange models are probed. With more, each node probes a
sample of 64. Through a relay, more than eight nodes probe only a few others each.

Pairs without a direct connection tunnel through a relay server, to which nodes are admitted by
tickets. A relay matters most for directed graphs: there, if models are missing in every round, some
nodes count more than others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from .errors import PlanError
from .plans import Plan
from .schedules import AllActive
from .support.logs import node_list, size_text
from .support.names import node_name, short_name, with_names
from .support.rng import sample

KINDS = (
    *("refused", "timed-out", "no-such-name", "no-route", "certificate", "plain-text"),
    *("token", "version", "no-relay", "failed"),
)
"""The reasons why a probe can fail; see :class:`Unreachable`."""
NO_WAY = ("refused", "timed-out", "no-such-name", "no-route")
"""The kinds of failure that a relay can work around."""
MAX_TARGETS = 64
"""The most nodes that a node probes. If there are more, it probes a random sample."""

MAX_TUNNELS = 64
"""Limit on the tunnels that all nodes together open at a time.

Each tunnel costs the relay two handshakes, and more if it times out, so a relay may never catch up
if dozens of sites all dial each other.
"""

USE_A_RELAY = (
    "For sites without an open port, start 'flwr-gossip relay' and give the strategy "
    'relay="HOST:PORT".'
)

_ADVICE_SHARE, _ADVICE_BYTES = 0.1, 1_000_000
"""Relayed traffic gets advice if it reaches this share of the clients' traffic, and this size."""

_MAX_LISTED = 12
_MAX_PHASES = 64
"""Longest period of a topology whose rows are searched for the holders of a node."""


@dataclass(frozen=True, slots=True)
class RelayAccess:
    """One node's access to the relays of a run with the option ``relay``.

    Parameters
    ----------
    tickets : tuple[bytes, ...]
        The node's ticket for each relay.
    closed : tuple[int, ...]
        The nodes whose peers have no public port. They are never dialled.
    indirect : tuple[int, ...]
        The nodes that this node could not reach directly before. It retests the direct route, but
        does not wait for the result.
    starting, start_s : tuple[int, ...], float
        The nodes that get their first message now, and the seconds that they may take to start.
        Their peers have no tickets until then, so they cannot even send heartbeats.
    """

    tickets: tuple[bytes, ...] = field(repr=False)
    closed: tuple[int, ...] = ()
    indirect: tuple[int, ...] = ()
    starting: tuple[int, ...] = ()
    start_s: float = 0.0


@dataclass(frozen=True, slots=True, order=True)
class Unreachable:
    """A pair that cannot connect: ``reader`` does not reach the peer of ``holder``.

    Parameters
    ----------
    reader, holder : int
        The nodes.
    address : str
        The advertised address that was tried.
    kind : str
        - ``"refused"``: no process listens at the address.
        - ``"timed-out"``: there was no answer in time.
        - ``"no-such-name"``: the host name does not resolve.
        - ``"no-route"``: there is no network route to the host.
        - ``"certificate"``: either side rejected the other's TLS certificate.
        - ``"plain-text"``: one side uses TLS and the other does not.
        - ``"token"``: the peer has another key for the run.
        - ``"version"``: the peer has another version of flwr-gossip.
        - ``"no-relay"``: there is no direct way, and no relay of the run joins the two.
        - ``"failed"``: anything else.
    reason : str
        One sentence with the details.
    """

    reader: int
    holder: int
    address: str
    kind: str
    reason: str

    def __post_init__(self) -> None:
        if self.kind not in KINDS:
            raise PlanError(f"Unreachable.kind must be one of {KINDS}, got {self.kind!r}.")

    def __str__(self) -> str:
        reader, holder = node_name(self.reader), node_name(self.holder)
        return f"{reader} cannot reach {holder} at {self.address}: {self.why}"

    @property
    def why(self) -> str:
        """Kind and reason in one text."""
        return f"{self.kind}: {self.reason}"


@dataclass(frozen=True, slots=True)
class Probed:
    """Results of one node's probes: the nodes that it reached, and the failures."""

    reached: tuple[int, ...] = ()
    unreachable: tuple[Unreachable, ...] = ()

    def check(self, reader: int, num_nodes: int) -> None:
        """Raise ``ValueError`` unless ``reader`` can have these results in a run of this size."""
        probed = [*self.reached, *(pair.holder for pair in self.unreachable)]
        if reader in probed or not all(0 <= node < num_nodes for node in probed):
            raise ValueError(
                f"it probed nodes {probed!r:.100}, but may only probe other nodes between 0 and "
                f"{num_nodes - 1}"
            )
        if any(pair.reader != reader for pair in self.unreachable):
            raise ValueError("it reports the probes of another node")


def targets(plan: Plan, node: int, everyone: bool = False) -> tuple[int, ...]:
    """Return the nodes whose peers ``node`` must probe, sorted.

    If all nodes are always active and the topology is periodic, these are the nodes whose models it
    will mix. Otherwise, or with ``everyone``, they are all other nodes. A random sample is taken if
    there are more than ``MAX_TARGETS``.
    """
    period = plan.topology.period
    is_static = isinstance(plan.schedule, AllActive) and not plan.has_idle_nodes
    if everyone or plan.average_every or not is_static or period is None or period > _MAX_PHASES:
        holders = set(range(plan.num_nodes))
    else:
        rows = (plan.topology.weights(node, round) for round in range(1, period + 1))
        holders = {holder for row in rows for holder in row}
    candidates = sorted(holders - {node})
    if len(candidates) > MAX_TARGETS:
        drawn = sample(0, node, len(candidates), MAX_TARGETS, purpose="probes")
        candidates = [candidates[index] for index in sorted(drawn)]
    return tuple(candidates)


def pair_list(pairs: Collection[tuple[int, int]]) -> str:
    """Format (reader, holder) pairs as "holder to reader"; long lists are truncated."""
    texts = [f"{node_name(holder)} to {short_name(reader)}" for reader, holder in sorted(pairs)]
    return _join_truncated(texts)


def relayed_text(relayed: Mapping[tuple[int, int], int]) -> str:
    """Describe the relayed bytes of each (reader, holder) in a sentence, the largest first."""
    pairs = sorted(relayed, key=lambda pair: (-relayed[pair], pair))
    texts = [f"{pair_list([pair])} ({size_text(relayed[pair])})" for pair in pairs]
    return f"{size_text(sum(relayed.values()))} went through a relay: {_join_truncated(texts)}."


def tunnels_at_once(num_nodes: int) -> int:
    """Return how many tunnels each node may open at a time."""
    return max(2, MAX_TUNNELS // num_nodes)


def hard_to_reach(relayed: Mapping[tuple[int, int], int]) -> list[int]:
    """Return the nodes that cause the relayed traffic, given (reader, holder) -> its amount.

    A site with a difficult NAT makes all other sites send a little through the relay. So a holder
    counts only if it sent over half as much as the largest sender.
    """
    sent: Counter[int] = Counter()
    for (_, holder), size in relayed.items():
        sent[holder] += size
    largest = max(sent.values(), default=0)
    return sorted(node for node in sent if 2 * sent[node] > largest)


def relay_advice(relayed: Mapping[tuple[int, int], int], bytes_between: float) -> str:
    """Return a line that names the sites that should open a port, or "" if little was relayed.

    With an open port, the models that a site sends bypass the relay. ``bytes_between`` is the total
    traffic between clients, and may be NaN.
    """
    if sum(relayed.values()) < max(_ADVICE_BYTES, _ADVICE_SHARE * bytes_between):
        return ""
    sites = node_list(hard_to_reach(relayed))
    return (
        f"To take load off the relay, {sites} should open a port (--advertise). "
        "If any sites lack --direct, try that first."
    )


def _join_truncated(texts: list[str]) -> str:
    more = f" and {len(texts) - _MAX_LISTED:,} more" if len(texts) > _MAX_LISTED else ""
    return ", ".join(texts[:_MAX_LISTED]) + more


def pairs_table(pairs: Collection[Unreachable], num_probed: int) -> list[str]:
    """Return a table of the pairs that cannot connect, as lines; a single line if all can."""
    if not pairs:
        return [f"All {num_probed} probed pairs can connect."]
    rows = [("caller", "target", "address", "why", "reason")]
    for pair in sorted(pairs):
        reader, holder = short_name(pair.reader), short_name(pair.holder)
        rows.append((reader, holder, pair.address, pair.kind, with_names(pair.reason)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]
    title = f"{len(pairs)} of {num_probed} probed pairs cannot connect:"
    return [title, *(f"  {line}" for line in lines)]
