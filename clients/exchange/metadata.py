"""The notes that travel with a model, and their form as its metadata.

Peers store the metadata with the models, so its keys and texts must stay as they are.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

import msgspec
from msgspec.structs import replace

from flwr_gossip.server_free.algorithms.algorithm import START
from flwr_gossip.server_free.arrays.layouts import Names, check_names
from flwr_gossip.server_free.arrays.models import Model, Signature, raw_metadata_of, with_metadata
from flwr_gossip.server_free.arrays.weighting import EXAMPLES, is_examples
from flwr_gossip.server_free.errors import PlanError, WireError
from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.peers.types import FAILED, MAX_REASON, ModelId
from flwr_gossip.server_free.support.logs import sanitize

from .ties import MAX_TIES, Ties

ABSENT = "absent"
FAILURES = "failures"
FROZEN = "frozen"
INTEGERS = "integers"
LATE = "late"
MEAN_ROUND = "mean-round"
METRICS = "metrics"
MINORITY = "minority"
MISSING = "missing"
NAMES = "names"
NOISE = "noise"
RECORDS = "records"
ROUND = "round"
TIED = "tied"
UNTRAINED = "untrained"
WITNESSES = "witnesses"

MAX_NOTE = 1 << 20
"""Characters that a note may have."""


class ModelMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The statements of a model's holder about it. Those at their defaults are not sent."""

    examples: float | None = None
    """The weight of the model in a run that weights models; None if there is no valid one."""
    late_share: float = 0.0
    """The share of that weight which stand-ins for late nodes have; see :mod:`.stale_updates`."""
    is_trained: bool = True
    """False if the holder only passes the model on."""
    failure: str | None = None
    """The error of the training, if the message is only a notice that there is no model."""
    round: int | None = None
    """The round of the model, if it may stand in for another one; 0 if that is no number."""
    names: Names = ()
    """``ArrayLayout.names`` after the training, for nodes that have not trained in that round."""
    frozen: frozenset[str] = frozenset()
    """The arrays of :func:`.frozen_arrays`. False ones can change only the last bits of a mean."""
    start: str | None = None
    """With a server optimizer, the digest of the model from which the training began."""
    mean_round: int = 0
    """In a notice of a secure run: the round of the latest mean that the untrained model has."""
    missing: tuple[MissingModel, ...] = ()
    """The models that were missing in the start of the training.

    To recompute a run, one must know them. A client reports them at the end of its message. In case
    it dies before that, the nodes that fetch its model report them too.
    """
    tied: Ties = {}
    """In a part: the ties of the whole model; see :mod:`.ties`."""
    needs_whole: bool = False
    """In a part or a sum: whether changed integers or unequal ties call for whole models."""
    has_records: bool = False
    """In an ordered model: whether further arrays are stored beside it."""
    missing_slots: tuple[int, ...] | None = None
    """In a sum or a secure mean: the slots whose models are not in it, sorted; None if unknown."""
    failed_slots: tuple[int, ...] = ()
    """Those of them whose training has failed."""
    witnesses: tuple[int, ...] = ()
    """In the sum of a part: some slots whose models are in it, and have its names and its start."""
    is_minority: bool = False
    """In a mean: whether it lacks at least half of the models that it was to have."""
    noise_key: bytes = b""
    """In a simulated sum without masks: the key of the holder's share of the noise."""
    metrics: Mapping[str, float] = {}
    """Those of its training that the user's mixer has asked for."""

    def attached_to(self, message: Model, signature: Signature) -> Model:
        """Return the message with these notes; ``signature`` is that of the run's models."""
        texts: dict[str, str] = {}
        if self.examples is not None:
            texts[EXAMPLES] = repr(self.examples)
        if self.late_share:
            texts[LATE] = repr(self.late_share)
        if not self.is_trained:
            texts[UNTRAINED] = "1"
        if self.failure is not None:
            texts[FAILED] = sanitize(self.failure, MAX_REASON)
        if self.round is not None:
            texts[ROUND] = str(self.round)
        if self.names:
            texts[NAMES] = msgspec.json.encode(self.names).decode()
        if self.frozen:
            texts[FROZEN] = "".join("1" if one.name in self.frozen else "0" for one in signature)
        if self.start is not None:
            texts[START] = self.start
        if self.mean_round:
            texts[MEAN_ROUND] = str(self.mean_round)
        if self.missing:
            table = MissingModel.dump(list(self.missing))
            if len(table) <= MAX_NOTE:  # readers would refuse the model for a longer one
                texts[MISSING] = table
        if self.tied:
            places = {spec.name: place for place, spec in enumerate(signature)}
            texts[TIED] = ",".join(f"{places[a]}={places[b]}" for a, b in self.tied.items())
        if self.needs_whole:
            texts[INTEGERS] = "1"
        if self.has_records:
            texts[RECORDS] = "1"
        if self.missing_slots is not None:
            texts[ABSENT] = ",".join(map(str, self.missing_slots))
        if self.failed_slots:
            texts[FAILURES] = ",".join(map(str, self.failed_slots))
        if self.witnesses:
            texts[WITNESSES] = ",".join(map(str, self.witnesses))
        if self.is_minority:
            texts[MINORITY] = "1"
        if self.noise_key:
            texts[NOISE] = self.noise_key.hex()
        if self.metrics:
            texts[METRICS] = msgspec.json.encode(self.metrics).decode()
        return with_metadata(message, **texts) if texts else message

    @staticmethod
    def of(message: Model, holder: int, signature: Signature) -> ModelMetadata:
        """Return the notes in a message of ``holder``.

        Raises ``WireError`` if those of names, of metrics or of missing models are invalid.
        """
        texts = raw_metadata_of(message)
        if not texts:
            return NO_METADATA
        marks = zip(signature, texts.get(FROZEN, ""), strict=False)
        return ModelMetadata(
            examples=_examples(texts[EXAMPLES]) if EXAMPLES in texts else None,
            late_share=min(1.0, _examples(texts[LATE]) or 0.0) if LATE in texts else 0.0,
            is_trained=UNTRAINED not in texts,
            failure=sanitize(texts[FAILED], MAX_REASON) if FAILED in texts else None,
            round=(_whole_number(texts[ROUND]) or 0) if ROUND in texts else None,
            names=_names(texts[NAMES], signature) if NAMES in texts else (),
            frozen=frozenset(spec.name for spec, mark in marks if mark == "1"),
            start=texts[START][:64] if START in texts else None,
            mean_round=_whole_number(texts.get(MEAN_ROUND, "")) or 0,
            missing=_missing(texts[MISSING], holder) if MISSING in texts else (),
            tied=_ties(texts[TIED], signature) if TIED in texts else {},
            needs_whole=INTEGERS in texts,
            has_records=RECORDS in texts,
            missing_slots=_slots(texts[ABSENT]) if ABSENT in texts else None,
            failed_slots=_slots(texts.get(FAILURES, "")) or (),
            witnesses=_slots(texts.get(WITNESSES, "")) or (),
            is_minority=MINORITY in texts,
            noise_key=_key(texts.get(NOISE, "")),
            metrics=_metrics(texts[METRICS]) if METRICS in texts else {},
        )


NO_METADATA = ModelMetadata()


@dataclass(frozen=True)
class ReceivedMetadata:
    """The notes of the half-step models that were read for one mixed model.

    The results are cached, since the nodes of a simulation may share one of these.
    """

    by_model: Mapping[ModelId, ModelMetadata] = field(default_factory=dict)

    def __or__(self, later: ReceivedMetadata) -> ReceivedMetadata:
        return ReceivedMetadata({**self.by_model, **later.by_model})

    @cached_property
    def by_slot(self) -> Mapping[int, ModelMetadata]:
        """Slot -> the notes of its model that was read last."""
        return {id.slot: notes for id, notes in self.by_model.items()}

    @cached_property
    def trained_by(self) -> frozenset[int]:
        """The holders of the trained models."""
        return frozenset(id.node for id, notes in self.by_model.items() if notes.is_trained)

    @cached_property
    def names(self) -> Names | None:
        """The names that most trained models carry; None without any."""
        by_node = {id.node: notes.names for id, notes in self.by_model.items() if notes.is_trained}
        counts = Counter(by_node[node] for node in sorted(by_node))
        return max(counts, key=counts.__getitem__, default=None)

    @cached_property
    def missing(self) -> tuple[MissingModel, ...]:
        """The models that the holders have missed."""
        return tuple(one for notes in self.by_model.values() for one in notes.missing)

    def without_missing(self) -> ReceivedMetadata:
        """Return the notes without the models that the holders have missed."""
        if not self.missing:
            return self
        return ReceivedMetadata(
            {id: replace(notes, missing=()) for id, notes in self.by_model.items()}
        )

    def has_examples(self, without: Collection[int]) -> bool:
        """Return whether a model has a weight, other than those of the slots ``without``."""
        return any(notes.examples for slot, notes in self.by_slot.items() if slot not in without)

    def starts(self, round: int) -> dict[int, str]:
        """Return node -> ``ModelMetadata.start`` of its model of ``round``."""
        return {
            id.node: notes.start
            for id, notes in self.by_model.items()
            if id.round == round and notes.start is not None
        }


NOTHING_RECEIVED = ReceivedMetadata()


def _examples(text: str) -> float | None:
    try:
        number = float(sanitize(text, 32))
    except ValueError:
        return None
    return number if is_examples(number) else None


def _whole_number(text: str) -> int | None:
    return int(text) if text.isdecimal() and len(text) < 16 else None


def _key(text: str) -> bytes:
    return bytes.fromhex(text) if re.fullmatch("[0-9a-f]{64}", text) else b""


def _slots(text: str) -> tuple[int, ...] | None:
    if len(text) > MAX_NOTE:
        return None
    numbers = [_whole_number(one) for one in text.split(",")] if text else []
    slots = tuple(one for one in numbers if one is not None)
    return slots if len(slots) == len(numbers) else None


def _names(text: str, signature: Signature) -> Names:
    _check_length(text, "names")
    try:
        names: Names = msgspec.json.decode(text, type=Names)
        check_names(names, signature)
    except (msgspec.MsgspecError, ValueError) as error:
        raise WireError(f"its note of names is invalid: {sanitize(str(error), 200)}") from None
    return names


def _metrics(text: str) -> dict[str, float]:
    _check_length(text, "metrics")
    try:
        return msgspec.json.decode(text, type=dict[str, float])  # JSON has only finite numbers
    except msgspec.MsgspecError as error:
        raise WireError(f"its note of metrics is invalid: {sanitize(str(error), 200)}") from None


def _missing(text: str, holder: int) -> tuple[MissingModel, ...]:
    _check_length(text, "missing models")
    try:
        missing = MissingModel.load(text)
    except PlanError as error:
        raise WireError(f"its note of missing models cannot be read: {error}") from None
    if any(one.reader != holder for one in missing):
        raise WireError("it notes models that were missing at other nodes")
    return tuple(missing)


def _ties(text: str, signature: Signature) -> Ties:
    """Return the ties in a note, without those of arrays that cannot be equal."""
    specs = {str(place): spec for place, spec in enumerate(signature)}
    ties = {}
    for pair in text.split(",", MAX_TIES):
        place, _, first_place = pair.partition("=")
        spec = specs.get(place)
        first = specs.get(first_place)
        if spec and first and (spec.shape, spec.dtype) == (first.shape, first.dtype):
            ties[spec.name] = first.name
    return ties


def _check_length(text: str, subject: str) -> None:
    if len(text) > MAX_NOTE:
        raise WireError(
            f"its note of {subject} has {len(text)} characters, above the limit of {MAX_NOTE}"
        )
