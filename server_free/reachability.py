"""Connectivity between nodes: which pairs to probe, the results, and relays for failed pairs.

A *reader* connects to the peer of each *holder* whose models it mixes, so pairs are directed.
Everything here is a pure function of the plan and the results of the probes.

With up to 65 nodes, all pairs that may exchange models are probed. With more, each node probes a
sample of 64. Through a relay, more than eight nodes probe only a few others each.

The answer has no model, only the peer's version and whether it would serve one. The
causes are "refused", "timed-out", "no-such-name", "no-route", "certificate", "plain-text", "token",
"version", "no-relay" and "failed".

``unreachable="forward"`` needs open ports at the holder and at the third node, and cannot be
combined with the option ``relay``. That node could also read in the name of the readers that it is
assigned to. Use one of the two for directed graphs: if models are missing in every round, some
nodes count more than others there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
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
NO_WAY = ("refused", "timed-out", "no-such-name", "no-route")
"""The kinds that a relay can cure."""
MAX_TARGETS = 64
"""Limit on the nodes that one node probes; a random sample is taken of more."""

MAX_TUNNELS = 64
"""New tunnels at a time, for all nodes together. Each costs the relay two handshakes, and more if
it times out, so a relay may never catch up if dozens of sites all dial each other."""

USE_A_RELAY = (
    "For sites without an open port, start 'flwr-gossip relay' and give the strategy "
    'relay="HOST:PORT".'
)

_MUCH_SHARE, _MUCH_BYTES = 0.1, 1_000_000
"""Relayed traffic gets advice if it reaches this share of the clients' traffic, and this size."""

_MAX_LISTED = 12
_MAX_PHASES = 64
"""Longest period of a topology whose rows are searched for the holders of a node."""


@dataclass(frozen=True, slots=True, order=True)
class Relayed:
    """Node ``reader`` gets the models of ``holder``, which it cannot reach, through ``relay``."""

    reader: int
    holder: int
    relay: int

    def __post_init__(self) -> None:
        if min(self.reader, self.holder, self.relay) < 0:
            raise PlanError(f"{self}: nodes count from 0.")
        if len({self.reader, self.holder, self.relay}) < 3:
            raise PlanError(f"{self}: reader, holder and relay must be different nodes.")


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
        The nodes that this one did not reach directly before. It tries again, but does not wait.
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
    relay : int (default: -1)
        The node whose peer forwards the models instead, or -1.
    """

    reader: int
    holder: int
    address: str
    kind: str
    reason: str
    relay: int = -1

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
    """Results of one node's probes: the nodes that it reaches, and those that it does not."""

    reached: tuple[int, ...] = ()
    unreachable: tuple[Unreachable, ...] = ()

    def check(self, reader: int, num_nodes: int) -> None:
        """Raise ``ValueError`` unless ``reader`` can have these results in a run of this size."""
        others = [*self.reached, *(one.holder for one in self.unreachable)]
        if reader in others or not all(0 <= node < num_nodes for node in others):
            raise ValueError(
                f"it probed nodes {others!r:.100}, but may only probe other nodes between 0 and "
                f"{num_nodes - 1}"
            )
        if any(one.reader != reader for one in self.unreachable):
            raise ValueError("it reports the probes of another node")


def targets(plan: Plan, node: int, everyone: bool = False) -> tuple[int, ...]:
    """Return the nodes whose peers ``node`` must probe, sorted.

    If all nodes are always active and the topology is periodic, these are the nodes whose models it
    will mix. Otherwise, or with ``everyone``, they are all other nodes. A random sample is taken if
    there are more than ``MAX_TARGETS``.
    """
    period = plan.topology.period
    stays = isinstance(plan.schedule, AllActive) and not plan.has_idle_nodes
    if everyone or plan.average_every or not stays or period is None or period > _MAX_PHASES:
        holders = set(range(plan.num_nodes))
    else:
        rows = (plan.topology.weights(node, round) for round in range(1, period + 1))
        holders = {holder for row in rows for holder in row}
    wanted = sorted(holders - {node})
    if len(wanted) > MAX_TARGETS:
        drawn = sample(0, node, len(wanted), MAX_TARGETS, purpose="probes")
        wanted = [wanted[place] for place in sorted(drawn)]
    return tuple(wanted)


def choose_relays(
    pairs: Iterable[tuple[int, int]],
    reached: Mapping[int, Collection[int]],
    live: Collection[int],
) -> dict[tuple[int, int], int]:
    """Return (reader, holder) -> relay for each pair that has one.

    A relay is a live node that the reader reaches and that reaches the holder. Of several
    candidates, the one with the fewest pairs so far is chosen, then the one with the lowest index.

    Parameters
    ----------
    pairs : Iterable[tuple[int, int]]
        The pairs (reader, holder) that cannot connect.
    reached : Mapping[int, Collection[int]]
        Node -> the nodes whose peers it reaches.
    live : Collection[int]
        The live nodes.
    """
    chosen: dict[tuple[int, int], int] = {}
    load: Counter[int] = Counter()
    for reader, holder in sorted(pairs):
        able = [
            relay
            for relay in reached.get(reader, ())
            if relay in live and relay not in (reader, holder) and holder in reached.get(relay, ())
        ]
        if able:
            relay = min(able, key=lambda one: (load[one], one))
            chosen[reader, holder] = relay
            load[relay] += 1
    return chosen


def pair_list(pairs: Collection[tuple[int, int]]) -> str:
    """Return the first of the pairs (reader, holder) as text."""
    texts = [f"{node_name(holder)} to {short_name(reader)}" for reader, holder in sorted(pairs)]
    return _listed(texts)


def relayed_text(relayed: Mapping[tuple[int, int], int]) -> str:
    """Return a sentence on the bytes by (reader, holder) that were relayed, the largest first."""
    pairs = sorted(relayed, key=lambda pair: (-relayed[pair], pair))
    texts = [f"{pair_list([pair])} ({size_text(relayed[pair])})" for pair in pairs]
    return f"{size_text(sum(relayed.values()))} went through a relay: {_listed(texts)}."


def tunnels_at_once(num_nodes: int) -> int:
    """Return how many tunnels each of so many nodes may open at a time."""
    return max(2, MAX_TUNNELS // num_nodes)


def hard_to_reach(relayed: Mapping[tuple[int, int], int]) -> list[int]:
    """Return the nodes that cause the relayed traffic, given (reader, holder) -> its amount.

    A site with a difficult NAT makes all others send a little through the relay. So only those with
    over half the amount of the largest count.
    """
    sent: Counter[int] = Counter()
    for (_, holder), size in relayed.items():
        sent[holder] += size
    most = max(sent.values(), default=0)
    return sorted(node for node in sent if 2 * sent[node] > most)


def relay_advice(relayed: Mapping[tuple[int, int], int], bytes_between: float) -> str:
    """Return a line that names the sites that should open a port, or "" if little was relayed.

    A port helps the models that a site sends.
    """
    if sum(relayed.values()) < max(_MUCH_BYTES, _MUCH_SHARE * bytes_between):  # which may be NaN
        return ""
    sites = node_list(hard_to_reach(relayed))
    return (
        f"To take load off the relay, {sites} should open a port (--advertise). "
        "If any sites lack --direct, try that first."
    )


def _listed(texts: list[str]) -> str:
    more = f" and {len(texts) - _MAX_LISTED:,} more" if len(texts) > _MAX_LISTED else ""
    return ", ".join(texts[:_MAX_LISTED]) + more


def pairs_table(pairs: Collection[Unreachable], num_probed: int) -> list[str]:
    """Return a table of the pairs that cannot connect, as lines; a single line if all can."""
    if not pairs:
        return [f"All {num_probed} probed pairs can connect."]
    rows = [("caller", "target", "address", "why", "instead", "reason")]
    for one in sorted(pairs):
        instead = f"through {node_name(one.relay)}" if one.relay >= 0 else "-"
        reader, holder = short_name(one.reader), short_name(one.holder)
        rows.append((reader, holder, one.address, one.kind, instead, with_names(one.reason)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = [
        "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()
        for row in rows
    ]
    title = f"{len(pairs)} of {num_probed} probed pairs cannot connect:"
    return [title, *(f"  {line}" for line in lines)]
