"""The checks of received models, and the notes of missing models that travel with them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

import msgspec

from ...server_free.algorithms.server_optimizers import START
from ...server_free.arrays import models
from ...server_free.arrays.layouts import Names, check_names
from ...server_free.arrays.models import Model, Signature, TensorSpec
from ...server_free.arrays.roles import BY_NAME, Roles
from ...server_free.compression import (
    Compressor,
    Direct,
    NoBase,
    claimed_signature,
    is_compressed,
)
from ...server_free.errors import ModelError, PlanError, WireError
from ...server_free.messages import MissingModel
from ...server_free.peers.types import FAILED, MAX_REASON, Kind, Missing, ModelId
from ...server_free.support.logs import brief
from ..records import split, travels_alone
from .frozen import Frozen

MISSING = "missing"
"""Name of the metadata in which a model carries a note of missing models.

To recompute a run, one must know which models were missing in each sum. A client reports them to
the ServerApp at the end of its message. In case it dies before that, it also notes them in the
model that it publishes, and the nodes that fetch this model report them too.
"""

UNTRAINED = "untrained"
"""Name of the metadata that marks a model which its holder only passes on."""

NAMES = "names"
"""Name of the metadata with the ``ArrayLayout.names`` after a model's training, if there are any.

A node that has not trained the previous round learns from them what to hand out.
"""

MAX_NOTE = 1 << 20
"""Characters that a note may have."""


@dataclass(slots=True)
class ModelValidator:
    """Decodes and checks the models that a node receives during one message.

    Parameters
    ----------
    signature : tuple of TensorSpec
        The names, shapes and dtypes that all models of the run have; () checks none.
    compressor : Compressor
        Decodes the models.
    roles : Roles
        They tell which arrays may have infinities.
    trained_by : set of int
        The nodes whose trained models were accepted since the last mixing began.
    returned : dict of int to Names
        Node -> the names that such a model carries.
    starts : dict of (round, node) to str
        The digests that models carry for a server optimizer; see :mod:`.server_step`.
    """

    signature: Signature
    compressor: Compressor = field(default_factory=Direct)
    roles: Roles = BY_NAME
    trained_by: set[int] = field(default_factory=set)
    returned: dict[int, Names] = field(default_factory=dict)
    starts: dict[tuple[int, int], str] = field(default_factory=dict)
    frozen: Frozen = field(init=False)

    def __post_init__(self) -> None:
        self.frozen = Frozen(self.signature, self.roles)

    def accept(
        self,
        id: ModelId,
        answer: Model | Missing,
        missing: list[MissingModel],
        signature: Signature | None = None,
    ) -> Model | Missing:
        """Return the decoded model, and add the models that its holder missed to ``missing``.

        An invalid model counts as missing, with the reason: a remote fault never raises here.
        ``signature`` replaces that of the run if the answer is only a part of a model.
        """
        signature = self.signature if signature is None else signature
        if isinstance(answer, Missing):
            return answer
        whose = f"the model of node {id.node} from round {id.round}"
        try:
            # Before decoding, so that a foreign model costs neither time nor memory.
            is_coded = self.signature and is_compressed(answer)
            if is_coded and self._fixed(claimed_signature(answer)) != self._fixed(signature):
                raise ModelError(
                    f"{whose} is compressed and has other names, shapes or dtypes than the "
                    "initial arrays."
                )
            missing += noted_missing(answer, id.node)
            if (start := models.metadata_of(answer).get(START)) is not None:
                self.starts[id.round, id.node] = start[:64]
            if (why := models.metadata_of(answer).get(FAILED)) is not None:
                reason = f"node {id.node} has not trained: {brief(why, MAX_REASON)}"
                return Missing(id, FAILED, reason)
            model = self.compressor.decode(id.slot, id.round, answer)
            self.check(model, whose, signature)
            if id.kind == Kind.HALF_STEP and UNTRAINED not in models.metadata_of(answer):
                self.returned[id.node] = _noted_names(answer, self.signature)
                self.trained_by.add(id.node)
            if id.kind in (Kind.HALF_STEP, Kind.MIXED):
                self.frozen.read(id.slot, answer)
            return model
        except ModelError as error:
            return Missing(id, "refused", str(error))
        except WireError as error:
            kind = "no-base" if isinstance(error, NoBase) else "damaged"
            return Missing(id, kind, f"{whose}: {error}")

    def check(self, model: Model, whose: str, signature: Signature | None = None) -> None:
        """Raise ``ModelError`` unless the model has the signature and valid values.

        By default, the signature is that of the run. A read-only model remembers that it passed, so
        nodes that share a process check it once.
        """
        signature = self.signature if signature is None else signature
        if isinstance(model, models.ReadOnlyModel) and model.valid_signature == signature:
            return
        main, _ = split(model, ())
        if self.signature:
            models.check_signature(self.roles.ungrown(main), signature, whose)
        self.roles.check_values(model, whose)
        if isinstance(model, models.ReadOnlyModel):
            model.valid_signature = signature

    def common_names(self) -> Names | None:
        """Return the names that most trained models of the last mixing carry; None without any."""
        counts = Counter(self.returned[node] for node in sorted(self.returned))
        return max(counts, key=counts.__getitem__, default=None)

    def _fixed(self, specs: Signature) -> list[TensorSpec]:
        """Return the specs that are the same in all models of the run."""
        return [s for s in specs if travels_alone(s.name) and s.name not in self.roles.growing]


def with_names(model: Model, names: Names) -> Model:
    """Return ``model`` with a note of the names under which it is handed out."""
    if not names:
        return model
    return models.with_metadata(model, **{NAMES: msgspec.json.encode(names).decode()})


def _noted_names(model: Model, whole: Signature) -> Names:
    """Return the names in a model's metadata; raises ``WireError`` if they are invalid."""
    note = models.metadata_of(model).get(NAMES)
    if note is None:
        return ()
    if len(note) > MAX_NOTE:
        raise WireError(f"its note of names has {len(note)} characters, allowed are {MAX_NOTE}")
    try:
        names: Names = msgspec.json.decode(note, type=Names)
        check_names(names, whole)
    except (msgspec.MsgspecError, ValueError) as error:
        raise WireError(f"its note of names is invalid: {brief(str(error), 200)}") from None
    return names


def with_note(model: Model, missing: Sequence[MissingModel]) -> Model:
    """Return ``model`` with a note of the missing models, unless there are far too many."""
    text = MissingModel.dump(list(missing))
    return models.with_metadata(model, **{MISSING: text}) if len(text) <= MAX_NOTE else model


def noted_missing(model: Model, holder: int) -> list[MissingModel]:
    """Return the missing models that ``holder`` has noted in the metadata of its model.

    Raises
    ------
    WireError
        If the note is invalid, or about models that other nodes were missing.
    """
    note = models.metadata_of(model).get(MISSING)
    if note is None:
        return []
    if len(note) > MAX_NOTE:
        raise WireError(
            f"its note of missing models has {len(note)} characters, allowed are {MAX_NOTE}"
        )
    try:
        missing = MissingModel.load(note)
    except PlanError as error:
        raise WireError(f"its note of missing models cannot be read: {error}") from None
    if any(one.reader != holder for one in missing):
        raise WireError("it notes models that were missing at other nodes")
    return missing
