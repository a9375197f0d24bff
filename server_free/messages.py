"""Messages between the ServerApp and the clients.

Each message is a msgspec struct. :meth:`Payload.to_values` turns it into the values of one
Flower record, and :func:`read` checks the type of every field on arrival. A record cannot be
nested, so requests and reports are encoded in it as a whole. The join messages are plain values, so
that any release can tell who sent them.

The Flower message has two more records: the user's train or evaluate config and, in a deployment,
the initial arrays in a node's first message. The replies have metrics and, at the end of the run,
the final models. All other models go from client to client.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass
from functools import cached_property, lru_cache
from typing import Annotated, Any, ClassVar, Final, Literal, NamedTuple, TypeVar

import msgspec

from .arrays.layouts import ArrayLayout, Names
from .arrays.models import Signature, signature_bytes
from .arrays.parts import Cutting
from .arrays.roles import BY_NAME, Roles
from .backoff import Backoff
from .compat.members import OldStaleModel
from .errors import PlanError, PlanMismatch
from .files import to_json
from .membership import Membership
from .migrations.fields import replacement_in
from .plans import Plan, PlanContent
from .quorum import PauseState
from .reachability import Probed, RelayAccess, Relayed
from .sections.ordered_models import ModelOrder
from .sections.secure_sums import Secure, SumReport
from .sections.site_progress import SiteProgress
from .support.logs import brief
from .support.versions import mixed_versions, plugin_version

RECORD = "flwr-gossip"
"""Key of the plugin's own ConfigRecord in a message, both ways."""

INITIAL_RECORD = "flwr-gossip.initial"
"""Key of the ArrayRecord with the initial arrays in a node's first message."""

PRIVATE_RECORD = "flwr-gossip.private"
"""Key of the private layers in a node's first message, and name of them in its Flower context."""

GIVEN_RECORD = "flwr-gossip.given"
"""Key of the arrays that round 1 hands out, if others stand in for them in ``INITIAL_RECORD``."""

UPLOAD_RECORD = "flwr-gossip.upload"
"""Key of a model that the project's strategy has changed, in the message that delivers it."""

FIRST_REPLY_RECORD = "flwr-gossip.first-reply"
"""Name of the kept calls of a first segment that may begin again, in the node's Flower context."""

BUDGET_RECORD = "flwr-gossip.budget"
"""Name of a copy of the node's privacy budget in its Flower context."""

BOOKMARK_RECORD = "flwr-gossip.bookmark"
"""Name of the note in a node's Flower context that says which saved state it has."""

STAMP_RECORD = "flwr-gossip.stamp"
"""Key of the :class:`Stamp` in a message of the project."""

EVALUATION_RECORD = "flwr-gossip.evaluation"
"""Key of the user's evaluate config in a segment's message, and of the metrics in its reply."""

OLD_RESULT, OLD_METRICS = "result", "result.metrics"
"""Keys of the fields and of all metrics that a ``client_fn`` has returned, among its records."""

PROTOCOL = 23
"""Protocol version; increase it when a message, the plan or the sampling changes."""

SERVER = "the ServerApp"

MAX_COUNT = 2**63 - 1
Count = Annotated[int, msgspec.Meta(ge=0, le=MAX_COUNT)]
MAX_SECONDS = 1e11
"""As a Unix time, this is the year 5138."""
Seconds = Annotated[float, msgspec.Meta(ge=0, le=MAX_SECONDS)]
NonNegative = Annotated[float, msgspec.Meta(ge=0)]

MOST_MIXER_METRICS, MAX_METRIC_NAME = 1000, 200
MixerMetrics = Annotated[
    dict[Annotated[str, msgspec.Meta(max_length=MAX_METRIC_NAME)], float],
    msgspec.Meta(max_length=MOST_MIXER_METRICS),
]

OddMetrics = dict[str, dict[int, int | float | list[int | float]]]
"""Metric -> round -> value, for metrics that are lists or absent in some rounds."""

PlainRecords = dict[str, tuple[Literal["metrics", "config", "arrays"], dict[str, Any]]]
"""Key -> kind and values of a reply's records. An array is its dtype, shape, stype and data."""

ReplyForm = tuple[str, tuple[tuple[str, str, tuple[Count, ...], Count], ...]]
"""The key of a reply's model, and the name, dtype, shape and serialized size of each array."""


class _MissingRow(NamedTuple):
    """A :class:`MissingModel` whose ``reason`` and ``used`` are places in a list of texts."""

    round: int
    slot: int
    holder: int
    reader: int
    reader_slot: int
    kind: str
    reason: Count
    used: Count
    used_node: int | None = None
    used_round: int | None = None
    untrained_slot: int | None = None


MissingTable = tuple[list[str], list[_MissingRow]]
"""Texts, and a row for each :class:`MissingModel`."""

Finding = Literal["kept positive", "update kept positive", "made negative", "partly pruned"]
"""An algorithm's step or a late node's update was left out for a presumed variance, a server
optimizer took one below zero, or overlap took a zero for pruned although other nodes train it."""

Findings = frozenset[tuple[Finding, str]]
"""Findings, each with the name of its array."""

_MAX_SETUP_BYTES = 1 << 30


def findings_to_table(findings: Findings) -> dict[Finding, list[str]]:
    """Return the sorted names of the arrays for each finding."""
    table: dict[Finding, list[str]] = {}
    for finding, name in sorted(findings):
        table.setdefault(finding, []).append(name)
    return table


def _encoded(payload: Payload) -> bytes:
    try:
        return msgspec.msgpack.encode(payload)
    except (TypeError, OverflowError, UnicodeEncodeError):  # rare, in users' metrics and errors
        fields = msgspec.to_builtins(payload, builtin_types=(bytes,), enc_hook=_plain)
        return msgspec.msgpack.encode(_plain(fields))


def _plain(value: Any) -> Any:
    """Return a value without subclasses, half surrogate pairs, or integers beyond 64 bits."""
    if isinstance(value, dict):
        return {_plain(key): _plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner) for inner in value]
    if isinstance(value, str):
        return value.encode(errors="backslashreplace").decode()
    if isinstance(value, int) and not isinstance(value, bool):
        return int(value) if abs(value) <= MAX_COUNT else float(value)
    return float(value) if isinstance(value, float) else value


class Payload(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Base class of all messages; fields that were left at their default are not sent."""

    KIND: ClassVar[str] = ""

    def to_values(self) -> dict[str, Any]:
        """Return the fields, with the kind, the protocol and the plugin version."""
        head = {"kind": self.KIND, "protocol": PROTOCOL, "version": plugin_version()}
        return head | self._fields()

    def _fields(self) -> dict[str, Any]:
        return dict(msgspec.to_builtins(self))


class JoinRequest(Payload, frozen=True, kw_only=True):
    """Asks a client for its identity and the address of its peer.

    With ``tickets``, the reply has a failure unless one of their relays admits that peer.
    """

    KIND: ClassVar[str] = "join request"

    tickets: list[bytes] = []


class Sharing(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The division of the work of an exact average in one order; see :mod:`.arrays.trees`.

    Attributes
    ----------
    speeds : dict of int to float
        Node -> the speed of its line, if that is not 1.
    is_flat : bool
        Whether they do without levels, in which each broken link costs all nodes a model.
    one_part_each : bool
        As in :func:`.parts.count`.
    """

    speeds: dict[Count, Annotated[float, msgspec.Meta(ge=1e-3, le=1e3)]] = {}
    is_flat: bool = False
    one_part_each: bool = False


class MeanTeam(msgspec.Struct, frozen=True):
    """The ``slots`` whose mixed models go into a mean, and the nodes that may add up its parts."""

    slots: list[Count]
    adders: list[Count]


class ExchangeOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The options of a run that decide how its clients exchange models.

    Attributes
    ----------
    codec : str
        The compression of the models that clients publish; never "auto".
    max_staleness, travelling, seed
        The options of the strategy. The seed is for stochastic rounding and the sketches.
    weighted_by : str
        The train metric by which the models are weighted; "" if they count alike.
    roles : Roles
        The roles of the arrays.
    in_parts : bool
        Whether nodes that average exactly exchange large models in parts.
    sharing : Sharing
        Who adds up these parts.
    cuttings : dict of int to Cutting
        First round -> the facts by which the models are cut from then on.
    mean_in_parts : bool
        Whether large mixed models are offered in parts, so that nodes can share the work of a mean.
    secure : Secure, optional
        If given, the nodes compute their mean by a secure sum before they publish anything.
    omits_initial : bool
        Whether all nodes have the initial arrays, so that a model may leave out unchanged ones.
    silence_s, start_s, ceiling_s : float
        Timeouts in seconds; see ``FetchTimeouts``.
    """

    codec: str = "none"
    max_staleness: Count = 0
    travelling: tuple[str, ...] = ()
    seed: int = 0
    weighted_by: str = ""
    roles: Roles = BY_NAME
    in_parts: bool = False
    sharing: Sharing = Sharing()
    cuttings: dict[Count, Cutting] = {}
    mean_in_parts: bool = False
    secure: Secure | None = None
    omits_initial: bool = True
    silence_s: float = 10.0
    start_s: float = 120.0
    ceiling_s: float = 900.0


class RunSetup(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The part of a request that is the same for all nodes.

    It is encoded once for all of them, and nodes in one process decode it once.

    Attributes
    ----------
    training, key, addresses, resumed, adopted, run_no, members
        As in :class:`.RunContext`.
    local : str
        Address of an embedded peer host, or "" if the client has a peer of its own
        (``gossip-peer`` in its node-config).
    resumed : int
        The round after which an earlier run is resumed, or 0.
    run_no : int
        The number of earlier runs of this training. Peers refuse a run if they know a later one.
    signature : tuple of TensorSpec
        The names, shapes and dtypes of the initial arrays.
    discarded : str
        The training that this one has replaced to take other shapes, or "". It has no final model.
    arrays_key, config_key : str
        Keys of the ArrayRecord and the ConfigRecord that the user's functions expect.
    lost : dict of int to str
        Node -> reason, of the nodes that are considered dead and not waited for.
    measures, measures_peer : bool
        Whether the client reports its :class:`Measured` times, and with them its peer's memory.
    wants_train_records, wants_evaluate_records : bool
        Whether the client reports the records that these functions return, for code of the user.
    as_sent : bool
        Whether a ``client_fn`` gets its config without "server-round", and reports its results too.
    layout : ArrayLayout
        The form in which the user's functions get a model, as far as the ServerApp knows it.
    ordered : ModelOrder, optional
        The model to train, evaluate or return, in place of the one that the plan would mix.
    voters : tuple of int
        The nodes that a client counts when its connections are lost. Without any, it never pauses.
    has_returns : bool
        Whether some nodes have not finished the segment before, and so lack its last models.
    evaluators : tuple of int
        The nodes that sum their metrics, in the evaluation of a secure run.
    """

    training: str
    key: bytes
    plan_content: PlanContent
    options: ExchangeOptions
    addresses: tuple[str, ...]
    local: str
    resumed: int
    run_no: int
    signature: Signature
    arrays_key: str
    config_key: str
    lost: dict[int, str]
    measures: bool
    measures_peer: bool = False
    wants_train_records: bool = False
    wants_evaluate_records: bool = False
    as_sent: bool = False
    members: Membership = Membership()
    layout: ArrayLayout = ArrayLayout()
    discarded: str = ""
    ordered: ModelOrder | None = None
    adopted: int = 0
    voters: tuple[int, ...] = ()
    has_returns: bool = False
    evaluators: tuple[int, ...] = ()

    @cached_property
    def plan(self) -> Plan:
        """The plan; raises ``PlanError`` if it is invalid."""
        return self.plan_content.to_plan()

    @cached_property
    def model_bytes(self) -> int:
        """The size of the initial arrays."""
        return signature_bytes(self.signature)

    @cached_property
    def encoded(self) -> bytes:
        """The fields, compressed: large models have thousands of tensors with similar names."""
        return zlib.compress(to_json(self))


class Arrived(msgspec.Struct, frozen=True):
    """The outcome of the exchange after ``round`` for one slot, on a simulated network.

    Attributes
    ----------
    missing : dict of int to str
        Slot -> the reason why its model has not arrived.
    older : dict of int to int
        Slot -> the round of its model that has arrived instead.
    fallback : (int, int), optional
        The round and the holder of the model to continue from, if none has arrived.
    """

    round: Count
    missing: dict[Count, str]
    older: dict[Count, Count]
    fallback: tuple[Count, Count] | None


class Request(Payload, frozen=True, kw_only=True):
    """Base class of the requests for work, with all that a client needs to take part in a run.

    Attributes
    ----------
    node, checkpoint, cut, unread_by, relayed, relays
        As in :class:`.RunContext`.
    probe : list of int
        The nodes whose peers the client must probe first.
    arrived : Arrived, optional
        The models to mix, if a simulated network has not delivered those of the plan.
    """

    run: RunSetup
    node: int
    checkpoint: int = -1
    probe: list[int] = []
    cut: dict[int, str] = {}
    unread_by: list[int] = []
    relayed: tuple[Relayed, ...] = ()
    relays: RelayAccess | None = None
    arrived: Arrived | None = None

    def _fields(self) -> dict[str, Any]:
        own = msgspec.structs.replace(self, run=None)
        return {"run": self.run.encoded, "fields": _encoded(own)}


class SegmentRequest(Request, frozen=True, kw_only=True):
    """Asks a client to run the rounds from ``first`` to ``last`` (none if last < first).

    ``digest`` is ``Plan.digest`` of these rounds as computed by the ServerApp.

    ``evaluate_after`` and ``sketch_after`` are rounds. The client evaluates the mixed model of each
    of them, or returns a count-sketch of it, before it trains that model in the next round. It
    evaluates those of ``evaluate_idle`` after that training: it is idle then, so nobody waits.

    If ``slot`` is set, the client mixes once more after the last round, for this slot; if it
    ``closes``, together with all holders of that round. It returns a count-sketch of the mixed
    model (``sketch``) or the model itself (``collect``), or stores it for others (``offer``).

    The node that gets slots in ``average`` returns the mean of their models. With ``offer``, it
    also offers the mean to all others. The nodes that get a ``team`` share the work.

    A node that ``sits_out`` does not train, and its readers do without its models. One that holds
    several slots in a round gets a request for each, which names it in ``trains_slot``. ``backoff``
    has the node's failures in a row before ``first``, so that a pause outlasts a segment.

    With an ``order`` id, the client saves each round, and replays those that it has saved under the
    same id. With ``survey``, it reports its :class:`.SiteProgress`.

    ``max_epsilon`` is the option of the strategy, or 0 without a maximum.
    If all nodes get the same model in the end, ``final_key`` is the public key with which the
    ServerApp signs it (Ed25519). In the last segment, ``mean_holder`` then computes that model. If
    the ServerApp falls silent, the client saves it under the name of the strategy, ``save_as``.
    """

    KIND: ClassVar[str] = "segment"

    segment: str
    first: int
    last: int
    digest: str
    evaluate_after: list[int] = []
    evaluate_idle: list[int] = []
    sketch_after: list[int] = []
    slot: int = -1
    sketch: bool = False
    collect: bool = False
    offer: bool = False
    average: list[int] = []
    closes: bool = False
    team: MeanTeam | None = None
    sits_out: bool = False
    trains_slot: int = -1
    backoff: Backoff | None = None
    max_epsilon: float = 0.0
    final_key: bytes = b""
    mean_holder: int = -1
    save_as: str = ""
    order: str = ""
    survey: bool = False


class EvaluationRequest(Request, frozen=True, kw_only=True):
    """Asks a client to evaluate a model after ``round``.

    This is the mean model, from the first of the nodes ``holders`` that has it. The last of them
    computed it. ``digest`` is its ``content_digest``, and ``final_signature`` that of
    :func:`.late_models.signed_text`. If none has it, it is the mixed model of ``slot``. The client
    computes that one, unless it ``is_offered`` by the slot's holder.

    After the last round, ``save_as`` is the name of the strategy. If its peer names a folder, the
    client then saves the model there; a simulated one does so in ``save_in``. Without ``evaluate``
    it does nothing else. With ``collect``, the reply has the model.
    """

    KIND: ClassVar[str] = "evaluation"

    round: int
    slot: int
    holders: list[int] = []
    is_offered: bool = False
    digest: str = ""
    final_signature: bytes = b""
    evaluate: bool = True
    collect: bool = False
    save_as: str = ""
    save_in: str = ""

    @property
    def last(self) -> int:
        """The last round that was trained, as in a :class:`SegmentRequest`."""
        return self.round


WorkRequest = SegmentRequest | EvaluationRequest


class Stamp(Payload, frozen=True, kw_only=True):
    """Tells a client at which point of a run with a checkpoint the project has sent a message.

    ``round`` is the last one so far, and ``address`` that of the node's peer. The other fields are
    as in a :class:`Request` and its :class:`RunSetup`.
    """

    KIND: ClassVar[str] = "stamp"

    training: str
    key: bytes
    node: Count
    address: str
    local: str
    resumed: Count
    adopted: Count
    run_no: Count
    checkpoint: Count
    round: Count

    def _fields(self) -> dict[str, Any]:
        return {"fields": _encoded(self)}


class JoinReply(Payload, frozen=True, kw_only=True):
    """The identity of a client: the answer to :class:`JoinRequest`.

    If the node-config lacks them, ``partition`` and ``num_partitions`` are -1, and ``name`` and
    ``peer`` are "". ``evaluates`` is True if the ClientApp has an evaluate function, and ``saves``
    if the peer has a folder for final models. ``certificate_ends`` is the Unix time until which the
    peer's certificate is valid, or 0. ``closed`` is True if the peer has no public port.
    ``certificate`` is the peer's self-made one, or "", and ``tls`` is False for plain text.
    ``authority`` is the certificate of the CA with which the ServerApp can check an issued one.
    ``fingerprint`` identifies the key of that issued one.
    ``min_group`` is the smallest secure sum that the site joins, or 0 if it does not insist on any.
    """

    KIND: ClassVar[str] = "join reply"

    partition: int
    num_partitions: int
    name: str
    peer: str
    host: str
    process: int
    simulated: bool
    evaluates: bool = True
    saves: bool = False
    certificate_ends: Seconds = 0.0
    certificate: str = ""
    tls: bool = False
    closed: bool = False
    authority: str = ""
    fingerprint: str = ""
    min_group: Count = 0
    clips: bool = False  # the app has fixedclipping_mod
    failure: str = ""


MAX_TEXT = 500
"""Characters of a reason in a report."""

WITHHELD = "the simulated network has not delivered it"
"""The reason for a missing model that the ServerApp has named in ``Arrived``."""

FROM_SCRATCH = "initial arrays"
"""Value of ``MissingModel.used`` if no other model was left."""

OWN_MODEL, OTHER_MODELS = "the slot's own model", "the other models"
"""Values of ``MissingModel.used``: the models that got the weight of the missing one."""


def replaced_by(has_own: bool, is_exact: bool) -> Replacement:
    """Return the replacement if other models of the row have arrived.

    An average by examples that ``is_exact`` gives the own model no more weight than the others.
    """
    return Replacement(OWN_MODEL if has_own and not is_exact else OTHER_MODELS)


class Replacement(NamedTuple):
    """The last fields of a :class:`MissingModel`, which say what has taken its place."""

    used: str
    used_node: int | None = None
    used_round: int | None = None
    untrained_slot: int | None = None

    @staticmethod
    def trained(round: int, slot: int, node: int) -> Replacement:
        """Return the replacement of a whole row by a model that ``node`` has published."""
        return Replacement(f"slot {slot} of round {round} from node {node}", node, round)

    @staticmethod
    def untrained(slot: int) -> Replacement:
        """Return the replacement of a whole row by the start of a failed training."""
        return Replacement(f"the untrained model of slot {slot}", untrained_slot=slot)

    @staticmethod
    def for_all_nodes(is_weighted: bool) -> Replacement:
        """Return the replacement in an exact average, if one entry stands for all readers."""
        return Replacement(replaced_by(has_own=True, is_exact=is_weighted).used + FOR_ALL_NODES)


NO_ANSWER = frozenset({"unreachable", "silent"})
"""Values of ``MissingModel.kind`` if nothing was heard of the holder's peer."""

SITS_OUT = "configure_train has left it out"
"""The end of ``MissingModel.reason`` if nothing has failed: the node was not to train."""
OTHER_SHAPES = "the first training returns other shapes than the initial ones"
"""The end of ``MissingModel.reason`` if the ServerApp is likely to begin the segment again."""
MIXER_FAILED = "the mixer has failed"
"""The start of the reason for a training that has failed before it began."""
FOR_ALL_NODES = ", as all nodes did"
"""The end of ``MissingModel.used`` if one simulated node reports for all readers."""
MOST_READERS = 256
"""If more simulated nodes average exactly, one of them always reports for all."""


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The times and sizes that a node measures while it works on a message.

    Attributes
    ----------
    rounds_s : list of float
        Seconds of each round, from the moment when all models were there until the own one was
        published. They include neither the wait for other nodes nor evaluations. A secure sum,
        with its wait, is part of a round and of an evaluation.
    evaluation_s : float
        Seconds of the longest call of the evaluate function.
    links : dict of int to (int, float)
        Holder -> the number of models that it sent as a stream, and the seconds that this took from
        the moment when they were ready. Empty if the models stay in one process.
    rates : dict of int to float
        Holder -> the bytes per second of the parts that it has sent, as far as they were timed.
    peak_rates : dict of int to float
        Holder -> the bytes per second of its quickest transfer, with the time for the request.
    fetches, bytes_fetched : int
        The number and size of all models that were fetched from other nodes for mixing. Here and in
        ``links``, each message of a secure sum counts as one, however small.
    memory, peer_memory : int
        The peak memory of the client's process, and that of its peer in this run, in bytes; 0 in a
        simulation, whose processes work for several nodes.
    """

    rounds_s: list[Seconds] = []
    evaluation_s: Seconds = 0.0
    links: dict[Count, tuple[Annotated[int, msgspec.Meta(ge=1, le=MAX_COUNT)], Seconds]] = {}
    rates: dict[Count, Annotated[float, msgspec.Meta(gt=0, le=1e15)]] = {}
    peak_rates: dict[Count, Annotated[float, msgspec.Meta(gt=0, le=1e15)]] = {}
    fetches: Count = 0
    bytes_fetched: Count = 0
    memory: Count = 0
    peer_memory: Count = 0


Mechanism = Literal["LocalDpMod", "Opacus", "adding or removing a site", "replacing a site's data"]
"""What an epsilon counts: the noise of Flower's mod, that of Opacus, or shared noise."""

LOCAL_DP: Final = "LocalDpMod"
OPACUS: Final = "Opacus"
# The shared noise of a central DP strategy has an epsilon for each neighbouring relation.
ADD_OR_REMOVE: Final = "adding or removing a site"
REPLACE: Final = "replacing a site's data"
MECHANISMS: tuple[Mechanism, ...] = (LOCAL_DP, OPACUS, ADD_OR_REMOVE, REPLACE)


class PrivacySpent(msgspec.Struct, frozen=True):
    """The privacy that a node has used up in all its rounds so far.

    Attributes
    ----------
    epsilon, delta : dict of str to float
        "LocalDpMod" or "Opacus" -> the guarantee of this mechanism. The first protects all data of
        the node together and the second each single example, so they cannot be added. The noise of
        a central DP strategy has two entries: "adding or removing a site", which Flower counts, and
        "replacing a site's data", as for "LocalDpMod". Epsilon is infinite if something has left
        the node that no count covers.
    rounds_left : int, optional
        How many of the remaining rounds the node can train before it reaches ``max_epsilon``; None
        without a maximum.
    rounds : int
        The number of rounds that the node has counted.
    warnings : tuple of str
        Limits of this count, for the log.
    is_silent : bool
        True if the ServerApp has raised epsilon only because the node's next report is missing.
    """

    epsilon: dict[Mechanism, NonNegative]
    delta: dict[Mechanism, NonNegative]
    rounds_left: Count | None = None
    rounds: Count = 0
    warnings: Annotated[tuple[str, ...], msgspec.Meta(max_length=8)] = ()
    is_silent: bool = False


@dataclass(frozen=True, slots=True)
class MissingModel:
    """A model that did not arrive.

    Attributes
    ----------
    round, slot, holder : int
        The missing model is that of ``slot`` after ``round``, which node ``holder`` had.
    reader, reader_slot : int
        The node that needed it, and the slot for which it did.
    kind, reason : str
        The kind of failure and its details.
    used : str
        The replacement: "the slot's own model" or "the other models", which then have more weight,
        "slot 3 of round 11 from node 5", "this node's model of round 9", "the untrained model of
        slot 3" or ``FROM_SCRATCH``.
    used_node, used_round : int, optional
        If a single trained model has replaced the whole row: the node that published it, and when.
    untrained_slot : int, optional
        If the model with which a failed training of ``round`` began has done so: its slot.
    """

    round: int
    slot: int
    holder: int
    reader: int
    reader_slot: int
    kind: str
    reason: str
    used: str
    used_node: int | None = None
    used_round: int | None = None
    untrained_slot: int | None = None

    def __post_init__(self) -> None:
        # The stored models, checkpoints and run folders of earlier releases have only the text.
        if self.used_node is None and self.used_round is None and self.untrained_slot is None:
            for name, value in replacement_in(self.used, self.reader).items():
                object.__setattr__(self, name, value)

    def fits(self, last: int, num_nodes: int, num_slots: int) -> bool:
        """Return whether the entry is possible in a run that has got to round ``last``."""
        nodes = [self.holder, self.reader]
        slots = [self.slot, self.reader_slot]
        if self.untrained_slot is not None:
            slots.append(self.untrained_slot)
        if self.used_node is not None and 0 < (self.used_round or 0) <= self.round:
            nodes.append(self.used_node)
        elif self.used_node is not None or self.used_round is not None:
            return False
        return (
            0 <= self.round <= last
            and all(0 <= node < num_nodes for node in nodes)
            and all(0 <= slot < num_slots for slot in slots)
        )

    @staticmethod
    def dump(missing: list[MissingModel]) -> str:
        """Return the table of missing models as JSON."""
        texts, rows = missing_to_table(missing)
        # Most rows need none of the optional fields, and then keep the form that stores contain.
        short = [row[:8] if row[8:] == (None, None, None) else row for row in rows]
        return to_json((texts, short)).decode()

    @staticmethod
    def load(text: str) -> list[MissingModel]:
        """Return the missing models that :meth:`dump` wrote; otherwise raises ``PlanError``."""
        try:
            return missing_from_table(msgspec.json.decode(text, type=MissingTable))
        except (msgspec.MsgspecError, IndexError, RecursionError) as error:
            raise PlanError(f"this is not a list of missing models: {error}") from error


def missing_to_table(missing: Sequence[MissingModel]) -> MissingTable:
    """Return missing models in a short form, which has each of their texts once."""
    texts = dict.fromkeys(text for one in missing for text in (one.reason, one.used))
    places = {text: place for place, text in enumerate(texts)}
    rows = [
        _MissingRow(*astuple(one))._replace(reason=places[one.reason], used=places[one.used])
        for one in missing
    ]
    return list(texts), rows


def missing_from_table(table: MissingTable) -> list[MissingModel]:
    """Return the missing models in a table; raises ``IndexError`` if a text is not in it.

    Other machines wrote the texts, so they are cut to one printable line.
    """
    texts, rows = table
    lines = [one and brief(one, MAX_TEXT) for one in texts]
    return [
        MissingModel(*row[:5], brief(row[5]), lines[row[6]], lines[row[7]], *row[8:])
        for row in rows
    ]


@dataclass(frozen=True, slots=True)
class StaleModel(OldStaleModel):
    """A model of another round, which a node mixed since the one of this round was not there.

    Attributes
    ----------
    reader : int
        The node that mixed it.
    round, slot : int
        It took the place of the model of ``slot`` after ``round``.
    used : int
        The round of the model. It is older, or newer if the reader itself had fallen behind.
    next_round : int
        The round that the reader trained next: ``round + 1``, or a later one if it skipped some.
    """

    reader: int
    round: int
    slot: int
    used: int
    next_round: int

    def fits(self, reader: int, rounds: range, num_slots: int) -> bool:
        """Return whether ``reader`` can have used this model in a segment with these ``rounds``."""
        return (
            self.reader == reader
            and self.round + 1 in rounds
            and 0 <= self.slot < num_slots
            and 0 < self.used < rounds.stop
            and self.round < self.next_round < rounds.stop
        )


class Report(Payload, frozen=False, kw_only=True):  # type: ignore[misc]
    """A node's report on a segment or an evaluation.

    Attributes
    ----------
    rounds : list of int
        The rounds that were completed, in the order of the metric lists. Rounds after the end of
        the node's privacy budget are not among them.
    failed_rounds : dict of int to str
        Round -> the error of its training. The node has gone on with the next round.
    is_invalid : bool
        Whether the last of these errors is an invalid model, such as one with NaN.
    missing_models : MissingTable
        The models that did not arrive.
    odd_metrics : OddMetrics
        The metrics of these rounds that are not in the lists.
    failure : str
        The error that has ended the node's work, in one line, or "".
    traceback : str
        Traceback of the failure, or else of the first failed round or the ``evaluation_failure``.
        Only a simulation sends it, as its nodes have no log of their own.
    seconds : float
        Wall time of the rounds.
    bytes_fetched, bytes_published, bytes_relayed : int
        Traffic of the node. ``bytes_fetched`` includes ``bytes_relayed``, which came by a relay.
    relayed : dict of int to int
        Holder -> its part of ``bytes_relayed``.
    indirect : tuple of int
        The nodes that have a public port, but that this node reaches only through a relay.
    sketches : dict of int to bytes
        Round -> count-sketch of the mixed model, as requested.
    probed : Probed
        The results of the node's connection probes.
    clipped : list of int
        The neighbours whose models robust mixing clipped by more than half of their distance, once
        for each round in which it did.
    averaged : list of int
        The slots whose models are in the mean that the node returns.
    evaluated : list of int
        The rounds after which the node evaluated within a segment, in the order of the metric
        lists. ``odd_evaluations`` is to them what ``odd_metrics`` is to ``rounds``.
    train_records, evaluate_records : dict of int to PlainRecords
        Round -> the reply of the user's function without the model, if the ServerApp wants it. Left
        out if it has only one MetricRecord, named "metrics".
    evaluation_failure : str
        The newest error in such an evaluation, or "". The node goes on training.
    measured : Measured
        Empty if the request does not ask for it.
    privacy : PrivacySpent, optional
        None if the node has trained without noise.
    unpublished : int
        The number of ``rounds`` whose trained model stayed at the node, as it had no examples.
    stale_models : list of StaleModel
        The models of other rounds that the node has mixed.
    lacks_mean : bool
        Whether the mean model did not arrive, so that the node evaluated or saved another one.
    travelled : list of str
        The names in the option ``travelling`` under which the train function has returned a record.
    call_s : float, optional
        Wall time of the last call of the train function; None if there was none.
    published : (int, int)
        The bytes of the last trained model as it was published, and of the slot's private arrays.
    omitted : list of str
        The unchanged and tied arrays that the model of the segment's last round has left out.
    returned : Names, optional
        The names in the reply of the last training whose model counts; None if there was none.
    form : ReplyForm, optional
        That of the last completed training's reply, for a project's strategy.
    shapes : tuple of TensorSpec
        The arrays that the training of round 1 has returned, if they do not fit the initial ones
        and the run may follow them.
    checksums : dict of str to int
        The CRC-32 of each of ``Roles.watched`` after that training.
    findings : dict of Finding to list of str
        The arrays in which a rule that rests on a guess has mattered.
    failed_writes : (int, int)
        The files that the node's peer could not write to its store since it was started, before
        and after this work.
    about_saving : str
        A warning about the file with the final model, or "".
    progress : SiteProgress, optional
        The answer to a survey.
    state_warning : str
        The reason why ``Context.state`` was not saved or not given back, or "".
    mixer_metrics : dict of int to dict
        Round -> those of the user's mixer before its training.
    secure_sums : dict of int to SumReport
        Round -> the secure sum of its training, or in the report on an evaluation, of that.
    reached : int
        Only in an interim report, which is about the node's turns since the one before: the round
        of the latest turn. Its ``bytes_fetched`` are those of the whole segment so far.
    pause, has_resumed : PauseState or None, bool
        Only in an interim report without rounds: the node waits for its connections, or no longer.
    """

    KIND: ClassVar[str] = "report"

    rounds: list[int] = []
    failed_rounds: dict[int, str] = {}
    is_invalid: bool = False
    missing_models: MissingTable = ([], [])
    odd_metrics: OddMetrics = {}
    failure: str = ""
    traceback: str = ""
    seconds: Seconds = 0.0
    bytes_fetched: Count = 0
    bytes_published: Count = 0
    sketches: dict[int, bytes] = {}
    probed: Probed = Probed()
    bytes_relayed: Count = 0
    relayed: dict[Count, Count] = {}
    indirect: tuple[Count, ...] = ()
    clipped: list[int] = []
    averaged: list[int] = []
    evaluated: list[int] = []
    odd_evaluations: OddMetrics = {}
    train_records: dict[int, PlainRecords] = {}
    evaluate_records: dict[int, PlainRecords] = {}
    evaluation_failure: str = ""
    measured: Measured = Measured()
    privacy: PrivacySpent | None = None
    unpublished: Count = 0
    stale_models: list[StaleModel] = []
    lacks_mean: bool = False
    travelled: list[str] = []
    call_s: Seconds | None = None
    published: tuple[Count, Count] = (0, 0)
    omitted: list[str] = []
    returned: Names | None = None
    form: ReplyForm | None = None
    shapes: Signature = ()
    checksums: dict[str, Count] = {}
    pause: PauseState | None = None
    has_resumed: bool = False
    findings: dict[Finding, list[str]] = {}
    failed_writes: tuple[Count, Count] = (0, 0)
    about_saving: str = ""
    progress: SiteProgress | None = None
    state_warning: str = ""
    mixer_metrics: dict[Count, MixerMetrics] = {}
    secure_sums: dict[Count, SumReport] = {}
    reached: Count = 0

    def _fields(self) -> dict[str, Any]:
        return {"fields": _encoded(self)}


T = TypeVar("T", bound=Payload)


def read(kind: type[T], values: Mapping[str, Any], sender: str) -> T:
    """Return the message in ``values``.

    Raises ``PlanMismatch`` if ``sender`` has another protocol version, and ``PlanError`` if a field
    is missing or invalid.
    """
    if values.get("protocol") != PROTOCOL:
        own = SERVER if kind in (JoinReply, Report) else "this ClientApp"
        theirs = values.get("protocol", "?")
        text = mixed_versions(sender, values.get("version"), theirs, own, PROTOCOL)
        raise PlanMismatch(f"{text}.")
    if values.get("kind") != kind.KIND:
        raise PlanError(f"{sender} sent a {values.get('kind')!r}, expected is {kind.KIND!r}.")
    try:
        if kind in (JoinRequest, JoinReply):
            return msgspec.convert(values, kind)
        fields = msgspec.msgpack.decode(values.get("fields", b""), type=dict[str, Any])
        if issubclass(kind, Request):
            fields["run"] = _read_setup(values.get("run", b""))
        return msgspec.convert(fields, kind, builtin_types=(bytes,))
    except (msgspec.MsgspecError, ValueError, TypeError, RecursionError, zlib.error) as error:
        reason = brief(str(error), MAX_TEXT)
        raise PlanError(f"the {kind.KIND} of {sender} is invalid: {reason}.") from None


def read_request(values: Mapping[str, Any]) -> WorkRequest:
    """Return the ServerApp's request of either kind; raises errors as :func:`read` does."""
    if values.get("kind") == EvaluationRequest.KIND:
        return read(EvaluationRequest, values, SERVER)
    return read(SegmentRequest, values, SERVER)


@lru_cache(maxsize=4)
def _read_setup(encoded: bytes) -> RunSetup:
    content = zlib.decompressobj().decompress(encoded, _MAX_SETUP_BYTES)
    setup = msgspec.json.decode(content, type=RunSetup)
    vars(setup)["encoded"] = encoded  # the members of a secure sum compare these very bytes
    return setup
