"""Transport-independent types that peers and clients share: model ids, run context, fetch answers.

A peer holds everything that its node publishes as a "model", a set of named arrays under a
:class:`ModelId`. A *training* is a run including its resumes, and a *store* is a peer's optional
folder for models on disk.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from enum import StrEnum

from flwr_gossip.server_free.arrays.serialization import ModelBuffer
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sites.membership import NO_MEMBERS, Membership

WIRE_VERSION = 22
"""Version of the protocol between peers; peers with different versions refuse each other."""
KEY_BYTES = 32
MAX_TENSORS = 1 << 17
START_A_PEER = (
    "Start the site with 'flwr-gossip join', or with 'flwr-gossip supernode ... -- "
    "<flower-supernode options>', or start 'flwr-gossip peer' and give gossip-peer=\"unix:PATH\"."
)
NO_PEER = f"has no gossip-peer in its node-config. {START_A_PEER}"

MAX_REASON = 300
"""The maximum length of a reason from another machine, since it is forwarded and logged."""
MAX_NAMED = 256
"""The maximum number of missing nodes in a heartbeat. Readers detect any others themselves."""
FAILED = "failed"
"""The ``Missing.kind`` for a failed local update, and the metadata key that announces it."""

MISSING_KINDS = (
    *("unreachable", "silent", "not-started", "late", "gone"),
    *("dropped", "refused", "damaged", "no-base", "known", FAILED),
)


class Kind(StrEnum):
    """What a published model contains, which also decides how long a peer keeps it."""

    HALF_STEP = "half-step"
    """The model of a slot after its training; in round 0, the initial arrays."""
    PRIVATE = "private"
    """The arrays that only the slot's next holder needs.

    These are the algorithm's unmixed state and, with error feedback, the model before compression.
    """
    BASE = "base"
    """The weights from which a local update began, or a part of them, for decoding deltas.

    If the deltas refer to the initial model instead, these are the exact weights after the update.
    """
    PART = "part"
    """A part of the node's half-step model in an all-reduce; the slot identifies the part."""
    INITIAL_PART = "initial-part"
    """A part of the initial model that the node passes on, with round 0. It stays until the next
    segment begins, and is never written to a store."""
    AVERAGE = "average"
    """An all-reduce's average of one part over some or all models, from which the round starts."""
    NEXT_STEP = "next-step"
    """A notice of the parts, if any, whose all-reduce the node retries.

    It is published only if not all nodes read from each other, and the peer then keeps the parts of
    the newest two rounds.
    """
    MASKED = "masked"
    """A message of secure aggregation.

    It is useless without keys that only a running client has, so it is never written to a store.
    """
    TRAINED = "trained"
    """A trained model that waits for a masked sum. Only the node's own clients can read it."""
    START = "start"
    """The model that it was trained from, unless the peer has that already. It is private too."""
    SEALED = "sealed"
    """The total of a masked sum that only the ServerApp's key opens. It is private too."""
    MIXED = "mixed"
    """The mixed model of a slot, for the node that computes the mean."""
    MEAN = "mean"
    """The mean of the mixed models."""
    ORDERED = "ordered"
    """A server-directed model, which the ServerApp's orders refer to; the slot is its number."""
    BESIDE = "beside"
    """The extra records of an ``ORDERED`` model, and the state of a server optimizer."""
    UPDATE = "update"
    """A shard of a node's update, for rounds that do not wait for the node (``wait_for``).

    It has round 0. The node keeps two updates with their models, and each local update replaces the
    older one.
    """
    FINAL = "final"
    """The final model; slot 1 has the ServerApp's signed permission to delete stored checkpoints.

    It has round 0, so it never becomes outdated, and absent nodes can request it without knowing
    the run's last round.
    """
    ACCOUNT = "account"
    """A node's account of its privacy budget or of its secure sums, with round 0. Only the node's
    own clients can read it, and they replace it in each round."""
    STATE = "state"
    """A shard of the state that a client saves to resume after a crash, with round 0.

    The client chooses the slots, and replaces the shards.
    """
    INVENTORY = "inventory"
    """The peer's list of the models that it holds for a node; see :mod:`.inventory`."""


NEVER_STORED = (Kind.MASKED, Kind.INITIAL_PART)
"""The kinds that stay off the disk."""


EXPIRING, RELEASED, CLEARED, DROPPED = -2, -3, -4, -5
"""Special values of ``RunContext.checkpoint``: the peer treats the training as not checkpointed.

``RELEASED`` also deletes the node's models, except for its accounts and the final model.
``CLEARED`` deletes the final model too. ``DROPPED`` comes from a later run, and registers nothing;
see :meth:`.Trainings.drop`.
"""

SUM_KINDS = (Kind.AVERAGE, Kind.NEXT_STEP, Kind.MASKED)
"""The kinds that a node publishes during a reduction, before it has a model of their round."""

OWN_KINDS = (Kind.ACCOUNT, Kind.STATE, Kind.INVENTORY, Kind.TRAINED, Kind.START, Kind.SEALED)
"""The kinds that a peer serves only to the clients on its own machine."""


@dataclass(frozen=True, slots=True, order=True)
class ModelId:
    """Identifies one model of a training.

    Parameters
    ----------
    round : int
        The round that produced it, counted from 1; 0 if it stays for the whole training.
    slot : int
        The slot it belongs to; 0 if it belongs to none.
    node : int
        The node that holds it; -1 for the initial arrays, which every peer holds itself.
    kind : Kind (default: HALF_STEP)
        Its role.
    """

    round: int
    slot: int
    node: int
    kind: Kind = Kind.HALF_STEP

    def __post_init__(self) -> None:
        if self.round < 0 or self.slot < 0 or self.node < -1:
            raise ValueError(f"{self}: round and slot must be >= 0 and node >= -1")

    @staticmethod
    def account(node: int) -> ModelId:
        """Return the id of a node's account of its privacy budget."""
        return ModelId(0, 0, node, Kind.ACCOUNT)

    def __str__(self) -> str:
        kind = "" if self.kind == Kind.HALF_STEP else f" ({self.kind})"
        return f"the model of round {self.round}, slot {self.slot}, node {self.node}{kind}"


INITIAL = ModelId(round=0, slot=0, node=-1)
"""The initial arrays. Every peer holds a copy, so each client reads them from its own peer."""

SECOND_MIXING = 1 << 60
"""Added to the slot in the id of an average or a mean if its round is mixed a second time."""


def final_id(node: int) -> ModelId:
    """Return the id of the final model of a run in the peer of ``node``."""
    return ModelId(0, 0, node, Kind.FINAL)


@dataclass(frozen=True, slots=True)
class RunContext:
    """Everything a client needs to talk to the peers of one training.

    Parameters
    ----------
    training : str
        The training id.
    key : bytes
        The 32 random bytes of this run, made by the ServerApp.
    node : int
        The index of this client's node.
    segment : str
        Id of the segment that the client works on; empty if it only reads, as in evaluation.
    addresses : tuple[str, ...]
        The advertised ``host:port`` of each node's peer; a single entry is used for all nodes.
    first, last : int (default: 0)
        The first and last round of the segment; 0 if the client only reads. They let the peer fail
        a fetch at once instead of blocking it: this node publishes no more models of rounds before
        ``first`` and, if its client fails, none up to ``last`` (if ``last`` is 0, none at all).
    known : Mapping[int, str] (default: none)
        Node -> reason: the absent nodes. The client does not wait for their models, and does not
        report them to others. Files of :mod:`.late_models` have the field under this name.
    final : bool (default: False)
        Whether the training ends with this message. If so, its models may be dropped to free
        memory for other trainings.
    resumed : int (default: 0)
        The round after which this run resumes an earlier run's training. The earlier run's models
        of later rounds are dropped, unless ``kept_round`` covers them.
    kept_round : int (default: 0)
        The last round after ``resumed`` whose models stay, since they may be masked means.
    run_no : int (default: 0)
        How many runs this training had before this one. It is a fencing token: peers refuse a run
        if they know a later one.
    first_run_no : int (default: -1)
        The ``run_no`` with which this ServerApp began, if known. Each rollback takes another one.
    cut : Mapping[int, str] (default: none)
        Node -> reason: the disconnected nodes. This client does not fetch from them, since one of
        the two nodes cannot reach the other's peer. They are never reported to others.
    void : Mapping[int, int] (default: none)
        Node -> the last round that it may have trained while it was cut off. Nobody reads its
        models up to that round.
    dropped_order : int (default: 0)
        The version of the member list with which a repeated order was first sent. The peer drops
        the averages that were stored since then.
    unread_by : frozenset[int] (default: none)
        The nodes that do not read this client's models. The peer does not keep models for them.
    relays : RelayAccess, optional
        This node's access to the run's relay servers, for peers that cannot be reached directly.
    max_bytes : int (default: 0)
        The largest model that another node may send; 0 for the local peer's memory limit.
    max_tensors : int (default: MAX_TENSORS)
        The most tensors that such a model may have, since each takes time to parse.
    checkpoint : int (default: -1)
        The round of the run's checkpoint, whose models the peers keep; -1 if it has none.
    num_slots : int (default: 0)
        The plan's number of slots, 0 if unknown. A peer needs it to read earlier releases' models.
    members : Membership (default: an empty one)
        The certificates of the nodes, and the nodes that were removed.
    readers : frozenset[int] (default: none)
        The nodes that read this node's models of the round before ``first``, itself included. If
        they are given, the peer can drop these models before the segment ends.
    may_repeat : bool (default: False)
        True if the segment may begin again from those models, so that the peer has to keep them.
    """

    training: str
    key: bytes = field(repr=False)
    node: int
    segment: str
    addresses: tuple[str, ...]
    first: int = 0
    last: int = 0
    known: Mapping[int, str] = field(default_factory=dict, hash=False)
    final: bool = False
    resumed: int = 0
    run_no: int = 0
    cut: Mapping[int, str] = field(default_factory=dict, hash=False)
    unread_by: frozenset[int] = frozenset()
    max_bytes: int = 0
    max_tensors: int = MAX_TENSORS
    checkpoint: int = -1
    num_slots: int = 0
    members: Membership = NO_MEMBERS
    relays: RelayAccess | None = None
    readers: frozenset[int] = frozenset()
    may_repeat: bool = False
    kept_round: int = 0
    first_run_no: int = -1
    void: Mapping[int, int] = field(default_factory=dict, hash=False)
    dropped_order: int = 0

    def __post_init__(self) -> None:
        if not self.training:
            raise ValueError("RunContext.training must not be empty")
        if len(self.key) != KEY_BYTES:
            raise ValueError(f"RunContext.key has {len(self.key)} bytes, must have {KEY_BYTES}")
        if not self.addresses:
            raise ValueError("RunContext.addresses must not be empty")
        if self.node < 0 or (len(self.addresses) > 1 and self.node >= len(self.addresses)):
            raise ValueError(
                f"RunContext.node must be between 0 and {len(self.addresses) - 1}, got {self.node}"
            )
        if min(self.first, self.last, self.resumed, self.run_no) < 0:
            raise ValueError(
                f"RunContext.first is {self.first}, last is {self.last}, resumed is "
                f"{self.resumed} and run_no is {self.run_no}, all must be >= 0"
            )

    def is_own(self, id: ModelId) -> bool:
        """Return whether the local peer holds ``id``: the initial arrays or this node's model."""
        return id.node in (INITIAL.node, self.node)

    def address_of(self, node: int) -> str:
        """Return the advertised address of ``node``'s peer."""
        if len(self.addresses) == 1:
            return self.addresses[0]
        if not 0 <= node < len(self.addresses):
            raise ValueError(f"node {node} has no address: there are {len(self.addresses)} nodes")
        return self.addresses[node]


@dataclass(frozen=True, slots=True)
class FetchTimeouts:
    """Time limits of a fetch, in seconds, all > 0.

    Parameters
    ----------
    silence_s : float (default: 10.0)
        A model is missing when its holder's peer has sent nothing, not even a heartbeat, for this
        long.
    start_s : float (default: 120.0)
        How long to wait for a live peer whose client is not working on a segment.
    ceiling_s : float (default: 900.0)
        How long to wait for a live peer whose client is still training. Time that the holder's
        client spends waiting for other nodes does not count, but nobody waits longer than three
        times this limit for a model to become available.
    transfer_s : float (default: 900.0)
        How long the transfer of a model may take at most. In a run it equals ``ceiling_s``.

    Notes
    -----
    In a run the ServerApp sets them, from the options ``peer_timeout`` and ``timeout``.
    """

    silence_s: float = 10.0
    start_s: float = 120.0
    ceiling_s: float = 900.0
    transfer_s: float = 900.0

    def __post_init__(self) -> None:
        for spec in fields(self):
            seconds = getattr(self, spec.name)
            if not (math.isfinite(seconds) and seconds > 0):
                raise ValueError(f"FetchTimeouts.{spec.name} must be above 0, got {seconds}")


@dataclass(frozen=True, slots=True)
class Missing:
    """A model that did not arrive, and why.

    Parameters
    ----------
    id : ModelId
        The requested model.
    kind : str
        - ``"unreachable"``: no connection to the peer
        - ``"silent"``: connected, but no heartbeat
        - ``"not-started"``: the peer is alive, its client has not started to work
        - ``"late"``: the holder's client is still training
        - ``"gone"``: the holder's client ended or failed
        - ``"failed"``: the holder's training failed in this round; it goes on with the next
        - ``"dropped"``: the peer no longer holds the model
        - ``"refused"``: the peer refuses to serve this client
        - ``"damaged"``: the content does not match its header
        - ``"no-base"``: the model is a delta, and the model that it is based on did not arrive
        - ``"known"``: the holder was already known to be missing
    reason : str
        One sentence that names the node, its address and the value.
    """

    id: ModelId
    kind: str
    reason: str

    def __post_init__(self) -> None:
        if self.kind not in MISSING_KINDS:
            raise ValueError(f"Missing.kind must be one of {MISSING_KINDS}, got {self.kind!r}")


@dataclass(frozen=True, slots=True)
class Traffic:
    """Transfer counters of one client.

    Attributes
    ----------
    bytes_fetched, fetches : int
        Count only models from other nodes.
    links : Mapping[int, tuple[int, float]]
        Holder -> the number of models that it streamed, and the seconds from readiness to arrival.
    waited_s : float
        How long the client has waited for models that were not ready.
    relayed : Mapping[int, int]
        Holder -> the fetched bytes that came through a relay.
    indirect : tuple[int, ...]
        The nodes that could not be reached directly, as in :class:`RelayAccess`.
    silent : tuple[int, ...]
        The nodes whose peers have not answered a fetch in time.
    rates, peak_rates : Mapping[int, float]
        Holder -> bytes per second: over the timed parts, and in the fastest transfer, measured from
        the request.
    is_relayed : Mapping[int, bool]
        Holder -> whether its latest model came through a relay, in a run with relays.
    repeated_s : float
        The time spent recomputing averages whose parts lacked different models.
    """

    bytes_fetched: int = 0
    bytes_published: int = 0
    fetches: int = 0
    links: Mapping[int, tuple[int, float]] = field(default_factory=dict)
    waited_s: float = 0.0
    relayed: Mapping[int, int] = field(default_factory=dict)
    indirect: tuple[int, ...] = ()
    silent: tuple[int, ...] = ()
    rates: Mapping[int, float] = field(default_factory=dict)
    peak_rates: Mapping[int, float] = field(default_factory=dict)
    is_relayed: Mapping[int, bool] = field(default_factory=dict)
    repeated_s: float = 0.0

    def followed_by(self, later: Traffic) -> Traffic:
        """Return these counters merged with ``later``, the counters of the client's successor."""
        links = dict(self.links)
        for node, (count, seconds) in later.links.items():
            old_count, old_seconds = links.get(node, (0, 0.0))
            links[node] = old_count + count, old_seconds + seconds
        return Traffic(
            self.bytes_fetched + later.bytes_fetched,
            self.bytes_published + later.bytes_published,
            self.fetches + later.fetches,
            links,
            self.waited_s + later.waited_s,
            dict(Counter(self.relayed) + Counter(later.relayed)),
            later.indirect,
            tuple({*self.silent, *later.silent}),
            {**self.rates, **later.rates},
            dict(Counter(self.peak_rates) | Counter(later.peak_rates)),
            {**self.is_relayed, **later.is_relayed},
            self.repeated_s + later.repeated_s,
        )


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """Paths of the PEM files for TLS.

    Parameters
    ----------
    certfile, keyfile : str
        Certificate chain and private key of the peer. Its clients present the same certificate
        when they connect to other peers.
    ca_certfile : str | None (default: None)
        If given, both sides must present a certificate issued by this CA (mutual TLS). Otherwise
        only the server's certificate is checked, against the system's CAs.
    self_made : bool (default: False)
        Set by a peer that has generated its own key. It trusts the members of its runs, and no CA.
    """

    certfile: str
    keyfile: str
    ca_certfile: str | None = None
    self_made: bool = False

    @property
    def is_mutual(self) -> bool:
        """True if callers must present a certificate too."""
        return self.self_made or self.ca_certfile is not None


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """A peer's description of itself for its local client.

    ``save_models`` is the folder in which the client saves the final model of a run, or "".
    ``failed_writes`` counts the files that could not be written to the store. ``closed`` is True if
    the peer has no public port, so that ``address`` works only on its machine. ``certificate`` is
    the peer's self-signed certificate, or "". ``authority`` is the issuing CA's certificate, under
    mutual TLS. ``direct`` is True if the peer runs with ``--direct`` (NAT hole punching).
    ``max_bytes`` is its memory limit for stored models, or 0 if unknown.
    """

    address: str
    version: str
    protocol: int
    tls: bool
    tls_files: TlsFiles | None = None
    save_models: str = ""
    failed_writes: int = 0
    certificate: str = ""
    closed: bool = False
    authority: str = ""
    direct: bool = False
    has_store: bool = False
    max_bytes: int = 0


@dataclass(frozen=True, slots=True)
class NotReady:
    """A heartbeat: the model may still come, and this is what its holder is doing.

    Parameters
    ----------
    started : bool
        Whether the holder's client is attached to a segment now.
    round : int
        The newest round that the holder has published, 0 if none.
    known_missing : Mapping[int, str]
        Node -> reason: nodes that the holder's peer considers missing in this segment.
    waiting : bool (default: False)
        Whether the holder's client is itself waiting for other nodes.
    working_s : float (default: 0.0)
        If the client is not waiting: seconds since it last attached, published or waited. This
        reveals a hung client, whose peer goes on sending heartbeats.
    busy : bool (default: False)
        Whether the holder's client has not started because its SuperNode works for another run.
    """

    started: bool
    round: int
    known_missing: Mapping[int, str]
    waiting: bool = False
    working_s: float = field(default=0.0, compare=False)
    busy: bool = False

    def at_work(self, within_s: float) -> bool:
        """Return whether the client waits for others or made progress in the last ``within_s``."""
        return self.started and (self.waiting or self.working_s < within_s)


@dataclass(frozen=True, slots=True)
class Ready:
    """The model is available; ``state`` is its holder's status, as in a heartbeat."""

    model: ModelBuffer
    state: NotReady


@dataclass(frozen=True, slots=True)
class NotComing:
    """The model will not come; ``kind`` and ``reason`` are as in :class:`Missing`."""

    kind: str
    reason: str


Answer = Ready | NotReady | NotComing


class Unregistered(PeerError):
    """The peer does not know the training, for example after a restart."""


class LeftBehind(PeerError):
    """The run has gone on without this node, which must not train from its outdated model."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"it was left behind: {reason}. It joins again, with the others' model")


class StaleRun(PeerError):
    """A client of an older run tries to write to a training that a newer run has resumed."""

    def __init__(self, training: str) -> None:
        super().__init__(
            f"another run has taken up training {training!r} at this peer (flwr run with "
            "resume=...), so requests of the older run are refused. Stop the older run, and resume "
            "only from the newest copy of the checkpoint"
        )
