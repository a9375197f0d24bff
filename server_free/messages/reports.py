"""The schema of the report with which a node answers the ServerApp's request for work.

A :class:`Report` has one ``*Facts`` struct of statistics for each topic. During a segment, a node
may also send *interim* reports on its progress.

The rounds of a segment have the same form in an interim report as in the final reply. They are
stored in columns, since a reply may cover tens of thousands of rounds.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, TypeVar

import msgspec

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import Signature
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.reachability import Probed
from flwr_gossip.server_free.sections.secure_sums import SumReport
from flwr_gossip.server_free.support.logs import sanitize

from . import (
    MAX_COUNT,
    MAX_METRIC_NAME,
    MAX_TEXT,
    MOST_MIXER_METRICS,
    SERVER,
    Count,
    Finding,
    MeanParts,
    MissingTable,
    Payload,
    PlainRecords,
    PrivacySpent,
    ReplyForm,
    Seconds,
    StaleModel,
)

OddMetrics = dict[str, dict[int, int | float | list[int | float]]]
"""Metric -> round -> value, for irregular metrics: lists, or metrics absent in some rounds."""

MixerMetrics = Annotated[
    dict[Annotated[str, msgspec.Meta(max_length=MAX_METRIC_NAME)], float],
    msgspec.Meta(max_length=MOST_MIXER_METRICS),
]


class Measured(msgspec.Struct, frozen=True, kw_only=True):
    """The times that a node measures while it works on a message.

    Attributes
    ----------
    rounds_s : list of float
        Seconds of each round, from the arrival of all models until the node has published its own.
        They include neither the wait for other nodes nor evaluations. A secure sum, with its wait,
        is part of a round.
    links : dict of int to (int, float)
        Holder -> the number of models that it sent as a stream, and the seconds that this took from
        the moment when they were ready. Empty if the models stay in one process.
    rates : dict of int to float
        Holder -> the bytes per second of the parts that it has sent, where these were timed.
    peak_rates : dict of int to float
        Holder -> the bytes per second of its quickest transfer, with the time for the request.
    fetches : int
        The number of models that were fetched from other nodes for mixing. Here and in ``links``,
        each message of a secure sum counts as one, however small.
    """

    rounds_s: list[Seconds] = []
    links: dict[Count, tuple[Annotated[int, msgspec.Meta(ge=1, le=MAX_COUNT)], Seconds]] = {}
    rates: dict[Count, Annotated[float, msgspec.Meta(gt=0, le=1e15)]] = {}
    peak_rates: dict[Count, Annotated[float, msgspec.Meta(gt=0, le=1e15)]] = {}
    fetches: Count = 0


class TrainFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Statistics of the train function's calls. Regular metrics are lists in the record "metrics".

    Attributes
    ----------
    odd_metrics : OddMetrics
        The irregular metrics of the completed rounds, which are not in those lists.
    train_records : dict of int to PlainRecords
        Round -> the reply of the user's function without the model, if the ServerApp wants it. Left
        out if it has only one MetricRecord, named "metrics".
    is_invalid : bool
        Whether the last failed round has returned an invalid model, such as one with NaN.
    unpublished : int
        The number of completed rounds whose model stayed at the node, as it had no examples.
    travelled : list of str
        The names in the option ``travelling`` under which the train function has returned a record.
    seconds : float
        Wall time of the rounds.
    call_s : float, optional
        Wall time of the last call of the train function; None if there was none.
    """

    odd_metrics: OddMetrics = {}
    train_records: dict[int, PlainRecords] = {}
    is_invalid: bool = False
    unpublished: Count = 0
    travelled: list[str] = []
    seconds: Seconds = 0.0
    call_s: Seconds | None = None


class EvaluationFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Statistics of the evaluate function's calls.

    Attributes
    ----------
    evaluated : list of int
        The rounds after which the node evaluated within a segment, in the order of the lists in
        ``EVALUATION_RECORD``.
    odd_evaluations, evaluate_records
        Like ``odd_metrics`` and ``train_records`` of :class:`TrainFacts`.
    evaluation_failure : str
        The newest error in such an evaluation, or "". The node goes on training.
    lacks_mean : bool
        Whether the mean model did not arrive, so that the node evaluated or saved another model.
    """

    evaluated: list[int] = []
    odd_evaluations: OddMetrics = {}
    evaluate_records: dict[int, PlainRecords] = {}
    evaluation_failure: str = ""
    lacks_mean: bool = False


class MixFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Statistics of the averages that a node has computed.

    Attributes
    ----------
    missing_models : MissingTable
        The models that did not arrive.
    stale_models : list of StaleModel
        The models of other rounds that the node has mixed.
    clipped : list of int
        The neighbours whose models robust mixing clipped by more than half of their distance, once
        for each round in which it did.
    sketches : dict of int to bytes
        Round -> count-sketch of the mixed model, as requested.
    averaged : list of int
        The slots whose models are in the mean that the node returns.
    lacking : list of int
        The slots whose models are missing from a mean that the ServerApp has specified
        (``RunSetup.ordered``), and that the node has computed or fetched.
    mean_parts : MeanParts
        Where other nodes can fetch that mean in parts, if they can.
    mixer_metrics : dict of int to dict
        Round -> the metrics that the user's mixer returned before that round's training.
    findings : dict of Finding to list of str
        Finding -> the arrays in which a heuristic, such as a guessed role, has affected the result.
    """

    missing_models: MissingTable = ([], [])
    stale_models: list[StaleModel] = []
    clipped: list[int] = []
    sketches: dict[int, bytes] = {}
    averaged: list[int] = []
    lacking: list[int] = []
    mean_parts: MeanParts = ()
    mixer_metrics: dict[Count, MixerMetrics] = {}
    findings: dict[Finding, list[str]] = {}


class ModelFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The size and layout of a node's latest trained model.

    Attributes
    ----------
    published : (int, int)
        The size in bytes of the published model, and of the slot's private arrays.
    omitted : list of str
        The unchanged and tied arrays that the model of the segment's last round has left out.
    returned : Names, optional
        The names in the reply of the last training whose model counts; None if there was none.
    non_finite : list of str
        The arrays in ``form`` that have infinities, or NaN in a reply without examples. It leaves
        out private arrays, and is empty with ``secure``.
    form : ReplyForm, optional
        The array layout of the last completed training's reply, for a project's strategy.
    fitted : int
        The last round whose model has counted as it was returned, or 0.
    unfit : list of int
        The rounds whose replies had other shapes or wider floats than the model.
    shapes : tuple of TensorSpec
        The arrays of the last such reply, if they have other shapes.
    rounded : dict of str to str
        Or name -> dtype of its wider arrays, if the node has rounded them and kept the reply.
    wider : dict of str to str
        Name -> dtype of wider arrays that could neither be rounded, nor kept for a repetition.
    awaits_form : bool
        Whether the node has skipped a round, since it expects an earlier one to be repeated.
    """

    published: tuple[Count, Count] = (0, 0)
    omitted: list[str] = []
    returned: Names | None = None
    non_finite: list[str] = []
    form: ReplyForm | None = None
    fitted: Count = 0
    unfit: list[int] = []
    shapes: Signature = ()
    rounded: dict[str, str] = {}
    wider: dict[str, str] = {}
    awaits_form: bool = False


class TrafficFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Statistics of a node's traffic and connections.

    Attributes
    ----------
    bytes_fetched, bytes_published : int
        In an interim report, ``bytes_fetched`` covers the whole segment so far.
    relayed : dict of int to int
        Holder -> the part of ``bytes_fetched`` that came from it through a relay.
    is_relayed : dict of int to bool
        Holder -> whether its latest model came through a relay; empty in a run without a relay.
    indirect : tuple of int
        The nodes that have a public port, but that this node does not reach there.
    silent : tuple of int
        The nodes whose peers have not answered a fetch in time.
    probed : Probed
        The results of the node's connection probes.
    repeated_s : float
        Seconds spent repeating averages because their parts were missing different models.
    """

    bytes_fetched: Count = 0
    bytes_published: Count = 0
    relayed: dict[Count, Count] = {}
    is_relayed: dict[Count, bool] = {}
    indirect: tuple[Count, ...] = ()
    silent: tuple[Count, ...] = ()
    probed: Probed = Probed()
    repeated_s: Seconds = 0.0


class DiskFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Statistics of a site's failed disk writes.

    Attributes
    ----------
    failed_writes : (int, int)
        The failed writes of the peer's store since it started, counted before and after this work.
    about_saving : str
        A warning about the file with the final model, or "".
    """

    failed_writes: tuple[Count, Count] = (0, 0)
    about_saving: str = ""


Section = TypeVar("Section", bound=msgspec.Struct)
_Encoded = Annotated[bytes, msgspec.Meta(max_length=2**22)]
Sections = Annotated[
    dict[Annotated[str, msgspec.Meta(max_length=64)], _Encoded], msgspec.Meta(max_length=16)
]
"""The name of an add-on -> its encoded section of a report, which is validated when read."""


class Report(Payload, frozen=False, kw_only=True):  # type: ignore[misc]
    """A node's report on a segment or an evaluation.

    Attributes
    ----------
    rounds : list of int
        The rounds that were completed, in the order of the metric lists. Rounds after the end of
        the node's privacy budget are not among them.
    failed_rounds : dict of int to str
        Round -> the error of its training. The node has gone on with the next round.
    reached : int
        Only in an interim report, which covers the node's rounds since the previous report: the
        latest of these rounds.
    failure : str
        The error that has ended the node's work, in one line, or "".
    traceback : str
        Traceback of the failure, or else of the first failed round or of a failed evaluation. Only
        a simulation sends it, as its nodes have no log of their own.
    measured : Measured
        Empty if the request does not ask for it.
    privacy : PrivacySpent, optional
        None if the node has trained without noise.
    secure_sums : dict of int to SumReport
        Round -> the secure sum of that round's training, or of the evaluation if the report is on
        one.
    """

    KIND: ClassVar[str] = "report"
    READER: ClassVar[str] = SERVER

    rounds: list[int] = msgspec.field(default_factory=list)
    failed_rounds: dict[int, str] = msgspec.field(default_factory=dict)
    reached: Count = 0
    failure: str = ""
    traceback: str = ""
    trainings: TrainFacts = TrainFacts()
    evaluations: EvaluationFacts = EvaluationFacts()
    mixings: MixFacts = MixFacts()
    model: ModelFacts = ModelFacts()
    traffic: TrafficFacts = TrafficFacts()
    disk: DiskFacts = DiskFacts()
    measured: Measured = Measured()
    privacy: PrivacySpent | None = None
    secure_sums: dict[Count, SumReport] = msgspec.field(default_factory=dict)
    sections: Sections = msgspec.field(default_factory=dict)

    def section(self, name: str, kind: type[Section]) -> Section | None:
        """Decode an add-on's section, if there is one; raise ``PlanError`` if it is invalid."""
        if name not in self.sections:
            return None
        try:
            return msgspec.msgpack.decode(self.sections[name], type=kind)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            reason = sanitize(str(error), MAX_TEXT)
            raise PlanError(f"the section {name!r} of its report is invalid: {reason}") from None
