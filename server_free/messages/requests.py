"""The schema of the requests that the ServerApp sends to each node of an order.

A request asks the node to train a segment, to evaluate, or to fetch the initial model. It consists
of the :class:`RunSetup`, which all nodes share, and the node's task. To *offer* a model is to store
it at the node's peer for other nodes to fetch.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from functools import cached_property, lru_cache
from typing import Annotated, Any, ClassVar

import msgspec

from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Signature, signature_bytes
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.files import to_json
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sections.model_orders import ModelOrder
from flwr_gossip.server_free.sites.membership import Membership

from . import SERVER, Arrived, ExchangeOptions, MeanParts, MeanTeam, Payload, encoded, read

_MAX_SETUP_BYTES = 1 << 30

MAX_DROPPED = 256
_TrainingName = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
_Dropped = Annotated[tuple[_TrainingName, ...], msgspec.Meta(max_length=MAX_DROPPED)]


class RunAttempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Distinguishes this run from the earlier runs of a resumed training; see :class:`.RunContext`.

    ``key`` is random, and ``run_no`` counts the earlier runs. This run resumes after round
    ``resumed``, and keeps stored models up to ``kept_round``. ``discarded`` is the id of a
    training that was restarted as this one with other array shapes, or "". The discarded training
    has no final model.
    """

    key: bytes
    resumed: int = 0
    kept_round: int = 0
    run_no: int = 0
    first_run_no: int = 0
    discarded: str = ""
    dropped_order: int = 0


class RunNodes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The nodes of a run at the time of an order.

    Attributes
    ----------
    addresses, members
        The address of each node's peer, and the member list; see :class:`.RunContext`.
    lost : dict of int to str
        Node -> reason, of the nodes that are considered dead and not waited for.
    void : dict of int to int
        Node -> the last round that it may have trained while it was cut off.
    has_returns : bool
        Whether some nodes have not finished the previous segment, and so are missing its last
        models.
    names : dict of int to str
        Node -> the name of its site, for the sites' own logs.
    have_initial : bool
        Whether all nodes have the initial arrays, so that a model may leave out unchanged ones.
    """

    addresses: tuple[str, ...]
    members: Membership = Membership()
    lost: dict[int, str] = {}
    void: dict[int, int] = {}
    has_returns: bool = False
    names: dict[int, str] = {}
    have_initial: bool = True


class Wishes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The ServerApp's options for what a report contains, and when it is due.

    Attributes
    ----------
    measures : bool
        Whether the client reports its :class:`.Measured` times.
    train_records, evaluate_records : bool
        Whether the client reports the records that these functions return, for code of the user.
    as_sent : bool
        Whether a ``client_fn`` gets its config without "server-round", and reports its results too.
    awaits_vote : bool
        Whether the client reports at once, without calling the user's code, if a model is missing
        from a server-directed mean.
    needs_examples : bool
        Whether a training fails without the metric that weights it. Otherwise it counts as one.
    mixes_anew : bool
        Whether the run has stopped early, and mixes its last round again from the exact models.
    """

    measures: bool = False
    train_records: bool = False
    evaluate_records: bool = False
    as_sent: bool = False
    awaits_vote: bool = False
    needs_examples: bool = True
    mixes_anew: bool = False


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
        A *server-directed* model: the ServerApp has chosen it, and the node trains, evaluates or
        returns it instead of the plan's mixed model.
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
    """A node's routes to other peers, as in :class:`.RunContext`, and the peers to ``probe`` first.

    The node does not read from the nodes in ``cut``, with which it has no connection. The nodes in
    ``unread_by`` do not read from it.
    """

    probe: list[int] = []
    cut: dict[int, str] = {}
    unread_by: list[int] = []
    relays: RelayAccess | None = None
    mean_parts: MeanParts = ()


class Request(Payload, frozen=True, kw_only=True):
    """Base class of the requests for work, with all that a client needs to take part in a run.

    Attributes
    ----------
    node, checkpoint
        The recipient's index, and the round of the run's checkpoint or -1; see
        :class:`.RunContext`.
    arrived : Arrived, optional
        The models to mix, if a simulated network has not delivered those of the plan.
    """

    run: RunSetup
    node: int
    checkpoint: int = -1
    routes: Routes = Routes()
    arrived: Arrived | None = None

    def _fields(self) -> dict[str, Any]:
        without_setup = msgspec.structs.replace(self, run=None)
        return {"run": self.run.encoded, "fields": encoded(without_setup)}

    @classmethod
    def _fields_in(cls, values: Mapping[str, Any]) -> Mapping[str, Any]:
        return {**super()._fields_in(values), "run": _read_setup(values.get("run", b""))}


class Train(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's instructions for the rounds that it trains in a segment.

    Attributes
    ----------
    evaluate_after, sketch_after : list of int
        The client evaluates the mixed model of each of these rounds, or returns a count-sketch of
        it, before it trains that model in the next round.
    evaluate_idle : list of int
        The client evaluates these rounds after that training instead, when it is idle and nobody
        waits.
    sits_out : bool
        Whether the node skips training. Its readers then mix without its models.
    all_sit_out : bool
        Whether no node trains. A periodic average then takes the unchanged models.
    trains_slot : int
        A node that holds several slots in a round gets a request for each, which names it here.
    backoff : Backoff, optional
        The node's consecutive failures before the segment, so that a pause can outlast a segment.
    max_epsilon : float
        The option of the strategy, or 0 without a maximum.
    """

    evaluate_after: list[int] = []
    evaluate_idle: list[int] = []
    sketch_after: list[int] = []
    sits_out: bool = False
    all_sit_out: bool = False
    trains_slot: int = -1
    backoff: Backoff | None = None
    max_epsilon: float = 0.0


class Mix(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's instructions for the models of a segment's last round.

    If ``slot`` is set, the client mixes once more, for this slot. With ``closes``, all holders of
    that round mix together. The client returns a count-sketch of the mixed model (``sketch``) or
    the model itself (``collect``), or stores it for others (``offer``). With ``moments``, it
    returns the moments of the server optimizer, each in a record with the model's signature.

    The node that gets slots in ``average`` returns the mean of their models. With ``offer``, it
    also offers the mean to all others. The nodes that get a reduce group in ``team`` share that
    work.
    """

    slot: int = -1
    sketch: bool = False
    collect: bool = False
    offer: bool = False
    average: list[int] = []
    closes: bool = False
    team: MeanTeam | None = None
    moments: bool = False


class Save(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Lets a site get the final model even if it, or the ServerApp, is away at the end.

    ``final_key`` is the public Ed25519 key for the ServerApp's signature of that model. In the last
    segment, the node ``mean_holder`` computes the model. If the ServerApp then falls silent, the
    client saves the model under the name of the strategy, ``save_as``.
    """

    final_key: bytes = b""
    mean_holder: int = -1
    save_as: str = ""


class SegmentRequest(Request, frozen=True, kw_only=True):
    """Asks a client to run the rounds from ``first`` to ``last`` (none if last < first).

    ``digest`` is ``Plan.digest`` of these rounds as computed by the ServerApp. With ``survey``, the
    client reports how far it got in an earlier run.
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


class Storage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The folder in which a simulated client saves its model, and the trainings that a site drops.

    A request with ``dropped`` concerns only these earlier trainings.
    """

    save_in: str = ""
    dropped: _Dropped = ()


class EvaluationRequest(Request, frozen=True, kw_only=True):
    """Asks a client to evaluate a model after ``round``.

    The client tries to fetch the mean model, first from ``routes.mean_parts`` and then from each of
    the ``holders``, the last of which computed it. ``digest`` is the mean's ``content_digest``, and
    ``final_signature`` signs :func:`.late_models.signed_text`. If no holder has the mean, the
    client uses the mixed model of ``slot``. It computes that model itself, unless the slot's holder
    offers it (``is_offered``).

    After the last round, ``save_as`` is the name of the strategy. The client then saves the model
    in its peer's folder, if the peer names one, or in that of ``storage``. Without
    ``evaluate`` it does nothing else. With ``collect``, the reply has the model.

    If ``save_as`` is :data:`.late_models.RELEASE`, the client only lets its peer delete stored
    models, and ``checkpoint`` is a mark that says which. Without a ``digest``, each site has a
    final model of its own.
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
    storage: Storage = Storage()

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
    """Decode a plan. Most orders of a run have the same plan, which thus keeps its cached rows.

    ``run_key`` is part of the cache key, since a name in the plan may refer to other user code in a
    later run.
    """
    return msgspec.json.decode(content, type=PlanContent).to_plan(Plan)


@lru_cache(maxsize=4)
def _read_setup(encoded: bytes) -> RunSetup:
    content = zlib.decompressobj().decompress(encoded, _MAX_SETUP_BYTES)
    setup = msgspec.json.decode(content, type=RunSetup)
    vars(setup)["encoded"] = encoded  # the members of a secure sum compare exactly these bytes
    return setup
