"""The ServerApp's requests for work, and the setup of the run that goes with each."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Any, ClassVar

import msgspec

from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Signature, signature_bytes
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.reachability import RelayAccess, Relayed
from flwr_gossip.server_free.sections.model_orders import ModelOrder
from flwr_gossip.server_free.sites.membership import Membership

from . import SERVER, Arrived, ExchangeOptions, MeanParts, MeanTeam, Payload, encoded, read

_MAX_SETUP_BYTES = 1 << 30


class RunAttempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Tells this run from the earlier ones of its training; see :class:`.RunContext`.

    ``discarded`` is the training that this one has replaced to take other shapes, or "". That one
    has no final model.
    """

    key: bytes
    resumed: int = 0
    adopted: int = 0
    run_no: int = 0
    discarded: str = ""


class RunNodes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The nodes of a run at the time of an order.

    Attributes
    ----------
    addresses, members
        As in :class:`.RunContext`.
    lost : dict of int to str
        Node -> reason, of the nodes that are considered dead and not waited for.
    voters : tuple of int
        The nodes that a client counts when its connections are lost. Without any, it never pauses.
    has_returns : bool
        Whether some nodes have not finished the segment before, and so lack its last models.
    names : dict of int to str
        Node -> the name of its site, for the sites' own logs.
    """

    addresses: tuple[str, ...]
    members: Membership = Membership()
    lost: dict[int, str] = {}
    voters: tuple[int, ...] = ()
    has_returns: bool = False
    names: dict[int, str] = {}


class Wishes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The optional contents of a report, and when it is due.

    Attributes
    ----------
    measures, measures_peer : bool
        Whether the client reports its :class:`.Measured` times, and with them its peer's memory.
    train_records, evaluate_records : bool
        Whether the client reports the records that these functions return, for code of the user.
    as_sent : bool
        Whether a ``client_fn`` gets its config without "server-round", and reports its results too.
    awaits_vote : bool
        Whether it reports at once, without calling the user, if an ordered mean lacks a model.
    """

    measures: bool = False
    measures_peer: bool = False
    train_records: bool = False
    evaluate_records: bool = False
    as_sent: bool = False
    awaits_vote: bool = False


class RunSetup(msgspec.Struct, frozen=True, kw_only=True, dict=True):
    """The part of a request that is the same for all nodes.

    It is encoded once for all of them, and nodes in one process decode it once.

    Attributes
    ----------
    training : str
        The id under which the peers store the models.
    local : str
        Address of an embedded peer host, or "" if the client has a peer of its own
        (``gossip-peer`` in its node-config).
    signature : tuple of TensorSpec
        The names, shapes and dtypes of the initial arrays.
    arrays_key, config_key : str
        Keys of the ArrayRecord and the ConfigRecord that the user's functions expect.
    layout : ArrayLayout
        The form in which the user's functions get a model, as far as the ServerApp knows it.
    ordered : ModelOrder, optional
        The model to train, evaluate or return, in place of the one that the plan would mix.
    evaluators : tuple of int
        The nodes that sum their metrics, in the evaluation of a secure run.
    stored_rounds : tuple of int
        The rounds whose offered models the next training starts from, instead of mixing again.
        These can be the last round of this order, and the one before its first.
    unstored : frozenset of int
        The slots whose offered models the first round or an evaluation must not take.
    """

    training: str
    attempt: RunAttempt
    plan_content: PlanContent
    options: ExchangeOptions
    nodes: RunNodes
    local: str
    signature: Signature
    arrays_key: str
    config_key: str
    wishes: Wishes = Wishes()
    layout: ArrayLayout = ArrayLayout()
    ordered: ModelOrder | None = None
    evaluators: tuple[int, ...] = ()
    stored_rounds: tuple[int, ...] = ()
    unstored: frozenset[int] = frozenset()

    @cached_property
    def plan(self) -> Plan:
        """The plan; raises ``PlanError`` if it is invalid."""
        return _read_plan(self.attempt.key, to_json(self.plan_content))

    @cached_property
    def model_bytes(self) -> int:
        """The size of the initial arrays."""
        return signature_bytes(self.signature)

    @cached_property
    def encoded(self) -> bytes:
        """The fields, compressed: large models have thousands of tensors with similar names."""
        return zlib.compress(to_json(self))


class Routes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's ways to the others, as in :class:`.RunContext`, and the peers to ``probe`` first."""

    probe: list[int] = []
    cut: dict[int, str] = {}
    unread_by: list[int] = []
    relayed: tuple[Relayed, ...] = ()
    relays: RelayAccess | None = None
    mean_parts: MeanParts = ()


class Request(Payload, frozen=True, kw_only=True):
    """Base class of the requests for work, with all that a client needs to take part in a run.

    Attributes
    ----------
    node, checkpoint
        As in :class:`.RunContext`.
    arrived : Arrived, optional
        The models to mix, if a simulated network has not delivered those of the plan.
    """

    run: RunSetup
    node: int
    checkpoint: int = -1
    routes: Routes = Routes()
    arrived: Arrived | None = None

    def _fields(self) -> dict[str, Any]:
        own = msgspec.structs.replace(self, run=None)
        return {"run": self.run.encoded, "fields": encoded(own)}

    @classmethod
    def _fields_in(cls, values: Mapping[str, Any]) -> Mapping[str, Any]:
        return {**super()._fields_in(values), "run": _read_setup(values.get("run", b""))}


class Train(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's work in its turns of a segment.

    Attributes
    ----------
    evaluate_after, sketch_after : list of int
        The client evaluates the mixed model of each of these rounds, or returns a count-sketch of
        it, before it trains that model in the next round.
    evaluate_idle : list of int
        It evaluates these after that training: it is idle then, so nobody waits.
    sits_out : bool
        Whether it does not train. Its readers then do without its models.
    all_sit_out : bool
        Whether no node trains. A periodic average then takes the unchanged models.
    trains_slot : int
        A node that holds several slots in a round gets a request for each, which names it here.
    backoff : Backoff, optional
        The node's failures in a row before the segment, so that a pause outlasts one.
    max_epsilon : float
        The option of the strategy, or 0 without a maximum.
    order : str
        With this id, the client saves each round, and replays those that it has saved under it.
    """

    evaluate_after: list[int] = []
    evaluate_idle: list[int] = []
    sketch_after: list[int] = []
    sits_out: bool = False
    all_sit_out: bool = False
    trains_slot: int = -1
    backoff: Backoff | None = None
    max_epsilon: float = 0.0
    order: str = ""


class Mix(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's work on the models of a segment's last round.

    If ``slot`` is set, the client mixes once more, for this slot; if it ``closes``, together with
    all holders of that round. It returns a count-sketch of the mixed model (``sketch``) or the
    model itself (``collect``), or stores it for others (``offer``).

    The node that gets slots in ``average`` returns the mean of their models. With ``offer``, it
    also offers the mean to all others. The nodes that get a ``team`` share the work.
    """

    slot: int = -1
    sketch: bool = False
    collect: bool = False
    offer: bool = False
    average: list[int] = []
    closes: bool = False
    team: MeanTeam | None = None


class Save(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Lets a site get the final model even if it, or the ServerApp, is away at the end.

    ``final_key`` is the public key with which the ServerApp signs that model (Ed25519). In the last
    segment, ``mean_holder`` computes it. If the ServerApp then falls silent, the client saves it
    under the name of the strategy, ``save_as``.
    """

    final_key: bytes = b""
    mean_holder: int = -1
    save_as: str = ""


class SegmentRequest(Request, frozen=True, kw_only=True):
    """Asks a client to run the rounds from ``first`` to ``last`` (none if last < first).

    ``digest`` is ``Plan.digest`` of these rounds as computed by the ServerApp. With ``survey``, the
    client reports how far it has come for an earlier run.
    """

    KIND: ClassVar[str] = "segment"

    segment: str
    first: int
    last: int
    digest: str
    train: Train = Train()
    mix: Mix = Mix()
    save: Save = Save()
    survey: bool = False


class EvaluationRequest(Request, frozen=True, kw_only=True):
    """Asks a client to evaluate a model after ``round``.

    This is the mean model, from the first of the nodes ``holders`` that has it. The last of them
    computed it. ``digest`` is its ``content_digest``, and ``final_signature`` that of
    :func:`.late_models.signed_text`. If none has it, it is the mixed model of ``slot``. The client
    computes that one, unless it ``is_offered`` by the slot's holder. It tries the
    ``routes.mean_parts`` before the ``holders``.

    After the last round, ``save_as`` is the name of the strategy. If its peer names a folder, the
    client then saves the model there; a simulated one does so in ``save_in``. Without ``evaluate``
    it does nothing else. With ``collect``, the reply has the model.

    If ``save_as`` is :data:`.late_models.RELEASE`, the client only releases its store, as far as
    the mark in ``checkpoint`` says. Without a ``digest``, each site has a final model of its own.
    """

    KIND: ClassVar[str] = "evaluation"

    round: int
    slot: int
    holders: list[int] = msgspec.field(default_factory=list)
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


class InitialRequest(Request, frozen=True, kw_only=True):
    """Asks a client to get parts of the initial model; see :mod:`.arrays.broadcast`.

    ``sources`` is part -> the node that has it. A part from the server is in the message, under its
    number. ``digests`` has the ``content_digest`` of each part of the model.
    """

    KIND: ClassVar[str] = "initial"
    last: ClassVar[int] = 0  # the round of the initial model

    sources: dict[int, int]
    digests: list[str]


WorkRequest = SegmentRequest | EvaluationRequest


def read_request(values: Mapping[str, Any]) -> WorkRequest:
    """Return the ServerApp's request of either kind; raises errors as :func:`read` does."""
    if values.get("kind") == EvaluationRequest.KIND:
        return read(EvaluationRequest, values, SERVER)
    return read(SegmentRequest, values, SERVER)


@lru_cache(maxsize=2)
def _read_plan(run_key: bytes, content: bytes) -> Plan:
    """Return a plan. Most orders of a run have the same, which then keeps its cached rows.

    Each run gets its own, since a name in it may stand for other code of the user by then.
    """
    return msgspec.json.decode(content, type=PlanContent).to_plan(Plan)


@lru_cache(maxsize=4)
def _read_setup(encoded: bytes) -> RunSetup:
    content = zlib.decompressobj().decompress(encoded, _MAX_SETUP_BYTES)
    setup = msgspec.json.decode(content, type=RunSetup)
    vars(setup)["encoded"] = encoded  # the members of a secure sum compare these very bytes
    return setup
