"""Decodes and validates the models that a client fetches, before they are mixed.

It checks metadata, names, shapes, dtypes and values. An invalid model counts as missing.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from msgspec import Struct, field
from msgspec.structs import replace

from flwr_gossip.clients.user.records import split, travels_alone
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays.models import Model, Signature, TensorSpec
from flwr_gossip.server_free.arrays.roles import BY_NAME, Roles
from flwr_gossip.server_free.arrays.weighting import EXAMPLES, MAX_EXAMPLES
from flwr_gossip.server_free.compression import (
    Base,
    Compressor,
    Direct,
    NoBase,
    base_name,
    claimed_signature,
    is_compressed,
)
from flwr_gossip.server_free.compression.encoding import rounded_names
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.peers.types import FAILED, Kind, Missing, ModelId
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.server_free.support.logs import sanitize

from . import ties
from .metadata import NOTHING_RECEIVED, ModelMetadata, ReceivedMetadata


class ValidModel(Struct, frozen=True):
    """A validated model, or a part of one, with its holder's metadata."""

    id: ModelId
    model: Model
    metadata: ModelMetadata
    base: Base | None = None
    """For a part that came as a delta: the weights to which the delta was added."""
    rounded: frozenset[str] = frozenset()
    """For a part: the arrays that were compressed."""


@dataclass(frozen=True, slots=True)
class Unusable(Missing):
    """A missing model for which a message with metadata has arrived, such as a failure notice."""

    metadata: ModelMetadata


def not_trained(node: int, failure: str) -> str:
    """Return the reason why the model of a failed training is missing."""
    return f"node {node} has not trained: {failure}"


def received_metadata_in(answer: ValidModel | Missing) -> ReceivedMetadata:
    """Return the metadata of an answer, if it has any."""
    if isinstance(answer, ValidModel | Unusable):
        return ReceivedMetadata({answer.id: answer.metadata})
    return NOTHING_RECEIVED


class ModelValidator(Struct, frozen=True):
    """Decodes and checks models.

    Parameters
    ----------
    signature : tuple of TensorSpec
        The names, shapes and dtypes that all models of the run have; () checks none.
    compressor : Compressor
        Decodes the models.
    roles : Roles
        Says which arrays may have infinities.
    is_weighted : bool
        Whether each model needs a number of examples.
    find_base : callable, optional
        :meth:`.Bases.named`. Without it, deltas cannot be decoded.
    mean : ModelAtNodes, optional
        The server-directed mean. Its weights replace the examples that nodes claim.
    find_exact : callable, optional
        :meth:`.Bases.exact`.
    """

    signature: Signature
    compressor: Compressor = field(default_factory=Direct)
    roles: Roles = BY_NAME
    is_weighted: bool = False
    find_base: Callable[[str, int], Base] | None = None
    mean: ModelAtNodes | None = None
    find_exact: Callable[[ModelId, Model], Model] | None = None

    def accept(
        self, id: ModelId, answer: Model | Missing, part: Signature | None = None
    ) -> ValidModel | Missing:
        """Return the decoded model; ``part`` is its signature if the answer is only a part of it.

        An invalid model counts as missing, with the reason: a remote fault never raises here.
        """
        if isinstance(answer, Missing):
            return answer if part is None else Missing(id, answer.kind, answer.reason)
        label = f"the model of node {id.node} from round {id.round}"
        try:
            meta = ModelMetadata.of(answer, id.node, self.signature)
        except WireError as error:
            return Missing(id, "damaged", f"{label}: {error}")
        if self.is_weighted and id.kind in (Kind.HALF_STEP, Kind.MIXED) and meta.examples is None:
            claimed = sanitize(models.raw_metadata_of(answer).get(EXAMPLES, ""), 32)
            reason = (
                f"node {id.node} claims {claimed} examples, but the number must be between 0 and "
                f"{MAX_EXAMPLES:g}"
            )
            return Missing(id, "refused", reason)
        if self.mean and (id.round, id.kind) == (self.mean.round, Kind.HALF_STEP):
            meta = replace(meta, examples=self.mean.weights.get(id.slot, 0.0))
        if meta.failure is not None:
            return _unusable(id, FAILED, not_trained(id.node, meta.failure), meta)
        try:
            if self.find_exact and id.kind == Kind.HALF_STEP:
                answer = self.find_exact(id, answer)
            if part is None:
                model, _ = self._decode(id, answer, self.signature, label)
                return ValidModel(id, model, meta)
            sent = tuple(s for s in part if s.name in answer or s.name not in meta.tied)
            model, base = self._decode(id, answer, sent, label)
            rounded = frozenset(rounded_names(answer))
            return ValidModel(id, ties.with_zeros(model, part), meta, base, rounded)
        except ModelError as error:
            return _unusable(id, "refused", str(error), meta)
        except NoBase as error:
            return _unusable(id, "no-base", f"{label}: {error}", meta)
        except WireError as error:
            return _unusable(id, "damaged", f"{label}: {error}", meta)

    def check(self, model: Model, label: str, signature: Signature | None = None) -> None:
        """Raise ``ModelError`` unless the model has the signature and valid values.

        The default signature is the run's. A read-only model remembers that it passed, so nodes
        that share a process check it once.
        """
        signature = self.signature if signature is None else signature
        if isinstance(model, models.ReadOnlyModel) and model.valid_signature == signature:
            return
        main, _ = split(model, ())
        if self.signature:
            models.check_signature(self.roles.ungrown(main), signature, label)
        self.roles.check_values(model, label)
        if isinstance(model, models.ReadOnlyModel):
            model.valid_signature = signature

    def _decode(
        self, id: ModelId, message: Model, signature: Signature, label: str
    ) -> tuple[Model, Base | None]:
        """Decode and validate a message. Return the model, and its base if it is a delta."""
        # Check before decoding, so that a mismatched model costs neither time nor memory.
        is_coded = self.signature and is_compressed(message)
        if is_coded and self._fixed_specs(claimed_signature(message)) != self._fixed_specs(
            signature
        ):
            raise ModelError(
                f"{label} is compressed and has other names, shapes or dtypes than the "
                "initial arrays."
            )
        base = None
        name = base_name(message)
        if name is not None and self.find_base:
            base = self.find_base(name, id.round)
        model = self.compressor.decode(id.slot, id.round, message, base)
        self.check(model, label, signature)
        return model, base

    def _fixed_specs(self, specs: Signature) -> list[TensorSpec]:
        """Return the specs that are the same in all models of the run."""
        return [s for s in specs if travels_alone(s.name) and s.name not in self.roles.growing]


def _unusable(id: ModelId, kind: str, reason: str, metadata: ModelMetadata) -> Unusable:
    """Return a missing model that keeps its metadata, except the claims about its arrays."""
    return Unusable(id, kind, reason, replace(metadata, is_trained=False, frozen=frozenset()))
