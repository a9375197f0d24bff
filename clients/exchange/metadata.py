"""The typed metadata that clients attach to published models, and its serialization as strings.

Readers parse it as untrusted input. Peers store it with the models, so its keys and string formats
must not change.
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
ROUNDED = "rounded"
TIED = "tied"
UNTRAINED = "untrained"
WITNESSES = "witnesses"

MAX_VALUE_LENGTH = 1 << 20
"""The maximum length of one metadata value, in characters."""


class ModelMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """What a model's holder states about the model. Fields at their defaults are not sent."""

    examples: float | None = None
    """The weight of the model in a run that weights models; None if there is no valid one."""
    late_share: float = 0.0
    """The share of that weight that comes from late nodes; see :mod:`.stale_updates`."""
    is_trained: bool = True
    """False if the holder only passes the model on."""
    is_rounded: bool = False
    """True if the training has returned wider floats, and its holder has kept that reply."""
    failure: str | None = None
    """The training error, if the message is only a failure notice without a model."""
    round: int | None = None
    """The model's round, if it may be used for another round; 0 if the value is not a number."""
    names: Names = ()
    """``ArrayLayout.names`` after the training, for nodes that have not trained in that round."""
    frozen: frozenset[str] = frozenset()
    """See :func:`.frozen_arrays`. A false claim can change only the last bits of a mean."""
    start: str | None = None
    """With a server optimizer, the digest of the model from which the training began."""
    mean_round: int = 0
    """In a secure run's failure notice: the round of the latest mean in the untrained model."""
    missing: tuple[MissingModel, ...] = ()
    """The models that were missing from the mixed model with which training began.

    They are needed to recompute a run. A client reports them at the end of its message. In case it
    dies before that, the nodes that fetch its model report them too.
    """
    tied: Ties = {}
    """In a part: the tied (identical) arrays of the whole model; see :mod:`.ties`."""
    needs_whole: bool = False
    """In a part or a sum: whether changed integers or unequal ties require whole models."""
    has_records: bool = False
    """In a server-directed model: whether further arrays are stored beside it."""
    missing_slots: tuple[int, ...] | None = None
    """In a sum or a secure mean: the slots missing from it, sorted; None if unknown."""
    failed_slots: tuple[int, ...] = ()
    """The ``missing_slots`` whose training has failed."""
    witnesses: tuple[int, ...] = ()
    """In a partial sum: a few included slots whose models have these ``names`` and ``start``."""
    is_minority: bool = False
    """In a mean: whether at least half of the expected models are missing."""
    noise_key: bytes = b""
    """In a simulated sum without masks: the key of the holder's share of the noise."""
    metrics: Mapping[str, float] = {}
    """The training metrics that the user's mixer has asked for."""

    def attached_to(self, message: Model, signature: Signature) -> Model:
        """Return ``message`` with this metadata; ``signature`` describes the run's models."""
        raw: dict[str, str] = {}
        if self.examples is not None:
            raw[EXAMPLES] = repr(self.examples)
        if self.late_share:
            raw[LATE] = repr(self.late_share)
        if not self.is_trained:
            raw[UNTRAINED] = "1"
        if self.is_rounded:
            raw[ROUNDED] = "1"
        if self.failure is not None:
            raw[FAILED] = sanitize(self.failure, MAX_REASON)
        if self.round is not None:
            raw[ROUND] = str(self.round)
        if self.names:
            raw[NAMES] = msgspec.json.encode(self.names).decode()
        if self.frozen:
            raw[FROZEN] = "".join("1" if spec.name in self.frozen else "0" for spec in signature)
        if self.start is not None:
            raw[START] = self.start
        if self.mean_round:
            raw[MEAN_ROUND] = str(self.mean_round)
        if self.missing:
            table = MissingModel.dump(list(self.missing))
            if len(table) <= MAX_VALUE_LENGTH:  # readers would refuse a model with a longer table
                raw[MISSING] = table
        if self.tied:
            indices = {spec.name: i for i, spec in enumerate(signature)}
            raw[TIED] = ",".join(f"{indices[a]}={indices[b]}" for a, b in self.tied.items())
        if self.needs_whole:
            raw[INTEGERS] = "1"
        if self.has_records:
            raw[RECORDS] = "1"
        if self.missing_slots is not None:
            raw[ABSENT] = ",".join(map(str, self.missing_slots))
        if self.failed_slots:
            raw[FAILURES] = ",".join(map(str, self.failed_slots))
        if self.witnesses:
            raw[WITNESSES] = ",".join(map(str, self.witnesses))
        if self.is_minority:
            raw[MINORITY] = "1"
        if self.noise_key:
            raw[NOISE] = self.noise_key.hex()
        if self.metrics:
            raw[METRICS] = msgspec.json.encode(self.metrics).decode()
        return with_metadata(message, **raw) if raw else message

    @staticmethod
    def of(message: Model, holder: int, signature: Signature) -> ModelMetadata:
        """Parse the metadata in a message from ``holder``.

        Raises ``WireError`` if the names, the metrics or the missing models are invalid.
        """
        raw = raw_metadata_of(message)
        if not raw:
            return NO_METADATA
        marks = zip(signature, raw.get(FROZEN, ""), strict=False)
        return ModelMetadata(
            examples=_parse_examples(raw[EXAMPLES]) if EXAMPLES in raw else None,
            late_share=min(1.0, _parse_examples(raw[LATE]) or 0.0) if LATE in raw else 0.0,
            is_trained=UNTRAINED not in raw,
            is_rounded=ROUNDED in raw,
            failure=sanitize(raw[FAILED], MAX_REASON) if FAILED in raw else None,
            round=(_parse_int(raw[ROUND]) or 0) if ROUND in raw else None,
            names=_parse_names(raw[NAMES], signature) if NAMES in raw else (),
            frozen=frozenset(spec.name for spec, mark in marks if mark == "1"),
            start=raw[START][:64] if START in raw else None,
            mean_round=_parse_int(raw.get(MEAN_ROUND, "")) or 0,
            missing=_parse_missing(raw[MISSING], holder) if MISSING in raw else (),
            tied=_parse_ties(raw[TIED], signature) if TIED in raw else {},
            needs_whole=INTEGERS in raw,
            has_records=RECORDS in raw,
            missing_slots=_parse_slots(raw[ABSENT]) if ABSENT in raw else None,
            failed_slots=_parse_slots(raw.get(FAILURES, "")) or (),
            witnesses=_parse_slots(raw.get(WITNESSES, "")) or (),
            is_minority=MINORITY in raw,
            noise_key=_parse_key(raw.get(NOISE, "")),
            metrics=_parse_metrics(raw[METRICS]) if METRICS in raw else {},
        )


NO_METADATA = ModelMetadata()


@dataclass(frozen=True)
class ReceivedMetadata:
    """The metadata of the half-step models that were read for one mixed model.

    The properties are cached, since the nodes of a simulation may share an instance.
    """

    by_model: Mapping[ModelId, ModelMetadata] = field(default_factory=dict)

    def __or__(self, later: ReceivedMetadata) -> ReceivedMetadata:
        return ReceivedMetadata({**self.by_model, **later.by_model})

    @cached_property
    def by_slot(self) -> Mapping[int, ModelMetadata]:
        """Slot -> the metadata of the slot's model that was read last."""
        return {id.slot: metadata for id, metadata in self.by_model.items()}

    @cached_property
    def trained_by(self) -> frozenset[int]:
        """The holders of the trained models."""
        return frozenset(id.node for id, meta in self.by_model.items() if meta.is_trained)

    @cached_property
    def has_rounded(self) -> bool:
        """True if any training has returned wider floats than the model has."""
        return any(meta.is_rounded for meta in self.by_model.values())

    @cached_property
    def has_fit(self) -> bool:
        """True if any trained model with a weight is as its training has returned it."""
        trained = (m for m in self.by_model.values() if m.is_trained and m.failure is None)
        return any(meta.examples != 0 and not meta.is_rounded for meta in trained)

    @cached_property
    def names(self) -> Names | None:
        """The array names that most trained models carry; None if there is no trained model."""
        by_node = {id.node: meta.names for id, meta in self.by_model.items() if meta.is_trained}
        counts = Counter(by_node[node] for node in sorted(by_node))
        return max(counts, key=counts.__getitem__, default=None)

    @cached_property
    def missing(self) -> tuple[MissingModel, ...]:
        """The models that the holders have missed."""
        return tuple(entry for metadata in self.by_model.values() for entry in metadata.missing)

    def without_missing(self) -> ReceivedMetadata:
        """Return a copy that does not list the models that the holders have missed."""
        if not self.missing:
            return self
        return ReceivedMetadata(
            {id: replace(metadata, missing=()) for id, metadata in self.by_model.items()}
        )

    def has_examples(self, without: Collection[int]) -> bool:
        """Return whether any model outside the slots ``without`` has a nonzero weight."""
        return any(meta.examples for slot, meta in self.by_slot.items() if slot not in without)

    def starts(self, round: int) -> dict[int, str]:
        """Return node -> ``ModelMetadata.start`` of its model of ``round``."""
        return {
            id.node: metadata.start
            for id, metadata in self.by_model.items()
            if id.round == round and metadata.start is not None
        }


NOTHING_RECEIVED = ReceivedMetadata()


def _parse_examples(text: str) -> float | None:
    try:
        number = float(sanitize(text, 32))
    except ValueError:
        return None
    return number if is_examples(number) else None


def _parse_int(text: str) -> int | None:
    return int(text) if text.isdecimal() and len(text) < 16 else None


def _parse_key(text: str) -> bytes:
    return bytes.fromhex(text) if re.fullmatch("[0-9a-f]{64}", text) else b""


def _parse_slots(text: str) -> tuple[int, ...] | None:
    if len(text) > MAX_VALUE_LENGTH:
        return None
    numbers = [_parse_int(digits) for digits in text.split(",")] if text else []
    slots = tuple(number for number in numbers if number is not None)
    return slots if len(slots) == len(numbers) else None


def _parse_names(text: str, signature: Signature) -> Names:
    _check_length(text, "names")
    try:
        names: Names = msgspec.json.decode(text, type=Names)
        check_names(names, signature)
    except (msgspec.MsgspecError, ValueError) as error:
        raise WireError(f"its note of names is invalid: {sanitize(str(error), 200)}") from None
    return names


def _parse_metrics(text: str) -> dict[str, float]:
    _check_length(text, "metrics")
    try:
        return msgspec.json.decode(text, type=dict[str, float])  # JSON has only finite numbers
    except msgspec.MsgspecError as error:
        raise WireError(f"its note of metrics is invalid: {sanitize(str(error), 200)}") from None


def _parse_missing(text: str, holder: int) -> tuple[MissingModel, ...]:
    _check_length(text, "missing models")
    try:
        missing = MissingModel.load(text)
    except PlanError as error:
        raise WireError(f"its note of missing models cannot be read: {error}") from None
    if any(entry.reader != holder for entry in missing):
        raise WireError("it notes models that were missing at other nodes")
    return tuple(missing)


def _parse_ties(text: str, signature: Signature) -> Ties:
    """Parse ``index=index`` pairs of tied arrays, and skip pairs whose arrays cannot be equal."""
    specs = {str(index): spec for index, spec in enumerate(signature)}
    ties = {}
    for pair in text.split(",", MAX_TIES):
        index, _, first_index = pair.partition("=")
        spec = specs.get(index)
        first = specs.get(first_index)
        if spec and first and (spec.shape, spec.dtype) == (first.shape, first.dtype):
            ties[spec.name] = first.name
    return ties


def _check_length(text: str, subject: str) -> None:
    if len(text) > MAX_VALUE_LENGTH:
        raise WireError(
            f"its note of {subject} has {len(text)} characters, "
            f"above the limit of {MAX_VALUE_LENGTH}"
        )
