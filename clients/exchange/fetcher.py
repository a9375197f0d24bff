"""Fetches validated models, and deals with those that do not arrive.

If all models of a sum are missing, these are tried in turn: the slot's latest model that can still
be fetched, the node's own last model, and the initial arrays. Each missing model is logged and
reported to the ServerApp.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace

from ...server_free.algorithms.overlap import START
from ...server_free.arrays import models
from ...server_free.arrays.models import LazyModel, Model, Signature
from ...server_free.arrays.roles import ALL_WEIGHTS, Array, Handling, Roles
from ...server_free.compression import (
    claimed_signature,
    decompress,
    is_compressed,
)
from ...server_free.compression.codec import NONE
from ...server_free.errors import ModelError, PeerError, WireError
from ...server_free.messages import (
    EARLIER_MODEL,
    FROM_SCRATCH,
    OTHER_SHAPES,
    Arrived,
    ExchangeOptions,
    MissingModel,
)
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import INITIAL, FetchTimeouts, Kind, Missing, ModelId
from ...server_free.plans import Plan, Source
from ...server_free.support.logs import RateLimitedLog, brief
from ...server_free.support.platforms import keep_free_memory, return_free_memory
from ..records import MIN_COLLECTED_BYTES, join, plain, split
from .examples import Examples
from .model_parts import ModelParts
from .validator import ModelValidator

ROUND = "round"
"""Name of the metadata with the round of a model, in runs with the option ``max_staleness``."""

SIMULATED = "the simulated network has not delivered it"

_SLOT_REACH = 4
"""Rounds to search backwards for a slot's latest model; peers keep at least the last two."""

_OWN_REACH = 64
"""Rounds to search backwards for the node's own last model."""

_NODE_IS_DOWN = frozenset({"unreachable", "silent", "not-started", "late", "gone"})
"""Values of ``Missing.kind`` that concern the whole node, and not just a single model."""


NotArrived = list[tuple[Source, Missing]]


def initial_arrays(link: PeerClient, timeouts: FetchTimeouts) -> Model:
    """Return the initial arrays from the own peer; raises ``PeerError`` if it has lost them."""
    model = link.fetch([INITIAL], timeouts)[0]
    if isinstance(model, Missing):
        raise PeerError(
            f"this client's own peer does not hold the initial arrays ({model.reason}). A peer "
            "keeps them over a restart only with the option --store DIR: add it, then start the "
            "run again."
        )
    return model


def _fits(specs: Signature, model: Model, roles: Roles) -> bool:
    """Return whether each array looks like the one of ``model`` that it belongs to."""
    for spec in specs:
        other = model.get(spec.name, model.get(plain(spec.name)))
        if other is None or other.dtype.name != spec.dtype:
            return False
        # A node that has not trained yet still has the initial length of a growing vector.
        if spec.shape not in (other.shape, (roles.growing.get(plain(spec.name)),)):
            return False
    return True


@dataclass(frozen=True, slots=True)
class Latest:
    """The latest publication of this node: the half-step model as its readers decode it.

    ``private`` is what only the slot's next holder needs; see ``Kind.PRIVATE``. ``parts`` has the
    message with the part that this node averages itself, if there is one.
    """

    id: ModelId
    seen: Model
    private: Model
    examples: float
    parts: dict[ModelId, Model] = field(default_factory=dict)


class OwnModel(Model):
    """A large model that the own peer has too, so the client can free it and fetch it again."""

    def __init__(self, model: Model, fetch: Callable[[], Model]) -> None:
        self._names = list(model)
        self._model = model
        self._fetch = fetch

    def free(self) -> None:
        """Drop the arrays until one is read."""
        self._model = LazyModel(self._fetch)

    def __getitem__(self, name: str) -> Array:
        return self._model[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


@dataclass(slots=True, weakref_slot=True)
class Fetcher:
    """Fetches models for one node during one message; see :class:`.Exchange` for the arguments.

    Attributes
    ----------
    latest : Latest, optional
        The node's own newest half-step model, which then need not be fetched.
    missing : list of MissingModel
        The models that did not arrive here, and those that the holders of fetched models have
        noted.
    reader_slot : int, optional
        The slot that reports name as the reader while this node computes the sum of another one.
    arrived : Arrived, optional
        The models that a simulated network withholds, or replaces by older ones.
    """

    plan: Plan
    node: int
    link: PeerClient
    timeouts: FetchTimeouts
    validator: ModelValidator
    options: ExchangeOptions
    log_context: str
    latest: Latest | None = None
    missing: list[MissingModel] = field(default_factory=list)
    reader_slot: int | None = None
    arrived: Arrived | None = None
    log: RateLimitedLog = field(default_factory=RateLimitedLog)
    examples: Examples = field(init=False)
    parts: ModelParts = field(init=False)

    def __post_init__(self) -> None:
        model_bytes = (
            models.signature_bytes(self.validator.signature) if self.options.in_parts else 0
        )
        self.examples = Examples(bool(self.options.weighted_by), self.options.roles)
        self.parts = ModelParts(
            self.plan, self.node, self.validator, self.examples, self.missing, model_bytes
        )

    def handling(self, h: Model) -> Handling:
        """Return what the codec must observe for a half-step model."""
        if self.options.codec == NONE:
            return ALL_WEIGHTS
        return self.options.roles.handling(h, self.validator.frozen.arrays)

    @property
    def allows_stale(self) -> bool:
        """True if a model of another round may replace one that is not there yet."""
        return self.options.max_staleness > 0

    @property
    def has_large_models(self) -> bool:
        """True if memory matters more than the time that it takes to get it back."""
        return models.signature_bytes(self.validator.signature) >= MIN_COLLECTED_BYTES

    def free_memory(self) -> None:
        """Return unused memory to the system if models are large; smaller ones reuse theirs."""
        if self.has_large_models:
            self.link.free_buffers()
            return_free_memory()
        else:
            keep_free_memory(models.signature_bytes(self.validator.signature))

    def own_model(self, id: ModelId, model: Model) -> OwnModel:
        """Return this node's uncompressed ``model`` so that nothing else here keeps its arrays."""
        weak: Fetcher = weakref.proxy(self)  # a cycle would keep models after the message
        own = OwnModel(model, lambda: weak._fetch_again(id))
        if self.latest and self.latest.id == id:
            self.latest = replace(self.latest, seen=own, parts={})
        return own

    def _fetch_again(self, id: ModelId) -> Model:
        """Return a model from the own peer, or an empty one if the peer has lost it."""
        latest, self.latest = self.latest, None
        try:
            model = self.fetch(id, replace(self.timeouts, start_s=0.01, ceiling_s=0.01))
        finally:
            self.latest = latest
        if isinstance(model, Missing):
            self.log.warning(
                f"gossip: the own peer has lost the model of round {id.round} ({model.reason}), "
                "so all models that have arrived share the weight of the missing ones"
            )
            return {}
        return model

    def fetch(self, id: ModelId, timeouts: FetchTimeouts | None = None) -> Model | Missing:
        """Return one validated model, or why it is missing."""
        (answer,) = self.fetch_each([id], timeouts)
        return answer

    def fetch_each(
        self,
        wanted: Sequence[ModelId],
        timeouts: FetchTimeouts | None = None,
        rounds: dict[int, int] | None = None,
    ) -> Iterator[Model | Missing]:
        """Yield the validated answers in the order of ``wanted``.

        With ``rounds``, which gets their rounds by slot, models of other rounds will do, as far as
        the option ``max_staleness`` allows. All ``wanted`` ones then have the same round.
        """
        timeouts = timeouts or self.timeouts
        if self.arrived and wanted and wanted[0].round == self.arrived.round:
            yield from (self._as_arrived(id, self.arrived) for id in wanted)
            return
        own = self.latest.id if self.latest else None
        remote = [part for id in wanted if id != own for part in self.parts.ids(id)]
        oldest = self._oldest(remote[0]) if remote and rounds is not None else 0
        fetched = iter(self.link.fetch_each(remote, timeouts, oldest) if remote else ())
        for id in wanted:
            if self.latest and id == own:
                self.examples.by_slot[id.slot] = self.latest.examples
                yield self.latest.seen
            elif self.parts.ids(id) != [id]:
                yield self.parts.join(id, fetched)
            else:
                # No name for the model here either.
                yield self.accept(id, next(fetched), rounds)

    def _as_arrived(self, id: ModelId, arrived: Arrived) -> Model | Missing:
        if id.kind == Kind.HALF_STEP:
            if id.slot in arrived.missing:
                return Missing(id, "known", SIMULATED)
            id = replace(id, round=arrived.older.get(id.slot, id.round))
        return self.accept(id, self.link.fetch([id], self.timeouts)[0])

    def _oldest(self, id: ModelId) -> int:
        return max(1, id.round - self.options.max_staleness)

    def accept(
        self, id: ModelId, answer: Model | Missing, rounds: dict[int, int] | None = None
    ) -> Model | Missing:
        """Validate an answer and, with ``rounds``, the round that its holder states."""
        if rounds is not None and not isinstance(answer, Missing):
            oldest, last = self._oldest(id), self.link.context.last
            text = models.metadata_of(answer).get(ROUND, str(id.round))
            used = int(text) if text.isdecimal() and len(text) < 16 else 0
            if not oldest <= used <= last:
                reason = f"its round is {brief(text)!r}, allowed are {oldest} to {last}"
                return Missing(id, "refused", reason)
            if used != id.round:
                rounds[id.slot] = used
        if id.kind in (Kind.HALF_STEP, Kind.MIXED):
            answer = self.examples.read(id, answer)
        return self.validator.accept(id, answer, self.missing)

    def private(self, slot: int, round: int, mixed: Model) -> Model:
        """Return what the slot's next holder adds to ``mixed``; a server step finds its own."""
        if self.plan.algorithm.steps_after_mixing:
            return {}
        return self.kept_by(slot, round, mixed)

    def kept_by(self, slot: int, round: int, mixed: Model, holder: int | None = None) -> Model:
        """Return the private part of a slot's model, or an empty one if it is missing or invalid.

        Each of its arrays must be finite and look like the one of ``mixed`` that it belongs to.
        """
        id = ModelId(round, slot, self.plan.active(round)[slot] if holder is None else holder)
        if self.latest is not None and self.latest.id == id:
            return self.latest.private
        private = self.link.fetch([replace(id, kind=Kind.PRIVATE)], self.timeouts)[0]
        if isinstance(private, Missing):
            return {}
        try:
            if not _fits(claimed_signature(private), mixed, self.options.roles):
                return {}
            found = decompress(private) if is_compressed(private) else private
            self.options.roles.check_values(found, str(id))
        except (ModelError, WireError):
            return {}
        return found

    def own_start(self, slot: int, round: int) -> Model | None:
        """Return the start that this node has kept after ``round`` with overlap, if it has one."""
        if round == 0 or self.plan.active(round)[slot] != self.node:
            return None
        id = ModelId(round, slot, self.node)
        if self.latest is not None and self.latest.id == id:
            return split(self.latest.private, [START])[1][START]
        private = self.link.fetch([replace(id, kind=Kind.PRIVATE)], self.timeouts)[0]
        if isinstance(private, Missing):
            return None
        start = split(private, [START])[1].get(START, {})
        try:
            self.validator.check(start, str(id))
        except ModelError:
            return None
        return start

    def untrained(self, slot: int, round: int) -> Model | None:
        """Return the model with which a slot's failed training began, if a valid one arrives."""
        id = ModelId(round, slot, self.plan.active(round)[slot], Kind.PRIVATE)
        # It was published before the notice of the failure, so there is nothing to wait for.
        model = self.link.fetch([id], replace(self.timeouts, start_s=0.01, ceiling_s=0.01))[0]
        if isinstance(model, Missing):
            return None
        try:
            self.validator.check(model, str(id))
        except ModelError:
            return None
        algorithm = self.plan.algorithm
        main, state = split(model, [*algorithm.mixed, *algorithm.own])
        if not _fits(claimed_signature(join({}, state)), main, self.options.roles):
            return None
        return None if isinstance(self.examples.read(id, model), Missing) else model

    def fallback(self, slot: int, round: int) -> tuple[Model, str]:
        """Return a replacement for a mixed model without any source, and its description."""
        # These models were published long ago or never will be, so there is nothing to wait for.
        no_wait = replace(self.timeouts, start_s=0.01, ceiling_s=0.01)
        holders = self.plan.holders_before(slot, round, _SLOT_REACH)
        if self.arrived:  # only the ServerApp knows in which rounds the slot was trained
            if self.arrived.fallback is None:
                return initial_arrays(self.link, self.timeouts), FROM_SCRATCH
            slot = slot if self.reader_slot is None else self.reader_slot
            holders = (self.arrived.fallback,)
        for earlier, holder in holders:
            answer = self.fetch(ModelId(round=earlier, slot=slot, node=holder), no_wait)
            if not isinstance(answer, Missing):
                return answer, EARLIER_MODEL.format(slot=slot, round=earlier, node=holder)
        own = self._own_last_model(round, no_wait)
        if own is not None:
            return own
        if self.node >= self.plan.num_nodes - len(self.plan.joined):
            # Its readers would mix an untrained model into theirs.
            raise PeerError(
                f"node {self.node} has joined the run late and got no model of round {round} to "
                "start from. Check that its peer can reach those of the other nodes."
            )
        return initial_arrays(self.link, self.timeouts), FROM_SCRATCH

    def _own_last_model(self, round: int, no_wait: FetchTimeouts) -> tuple[Model, str] | None:
        if self.latest is not None:
            return self.latest.seen, f"this node's model of round {self.latest.id.round}"
        for earlier in range(round, max(0, round - _OWN_REACH), -1):
            slot = self.plan.slot(self.node, earlier)
            if slot is not None:
                id = ModelId(round=earlier, slot=slot, node=self.node)
                answer = self.fetch(id, no_wait)
                if isinstance(answer, Missing):
                    return None  # then the older ones are gone too
                return answer, f"this node's model of round {earlier}"
        return None

    def report_dead_nodes(self, missing: NotArrived) -> None:
        """Report dead nodes to the own peer, so that other nodes need not wait for them too."""
        dead = {
            source.node: answer.reason
            for source, answer in missing
            if answer.kind in _NODE_IS_DOWN and source.node != self.node
        }
        new = {n: reason for n, reason in dead.items() if n not in self.link.known_missing}
        if new:
            self.link.report_missing(new)

    def record_missing(self, missing: NotArrived, slot: int, used: str) -> None:
        """Log the missing models and add them to the report; ``used`` is what replaced them."""
        slot = slot if self.reader_slot is None else self.reader_slot
        for source, answer in missing:
            if self.log_context and not answer.reason.endswith(OTHER_SHAPES):
                self.log.warning(
                    f"gossip: missing {self.log_context} round={answer.id.round} "
                    f"slot={source.slot} node={source.node} reader={self.node} reader-slot={slot}: "
                    f"{answer.kind}: {brief(answer.reason, 300)}; used {used}"
                )
            self.missing.append(
                MissingModel(
                    round=answer.id.round,
                    slot=source.slot,
                    holder=source.node,
                    reader=self.node,
                    reader_slot=slot,
                    kind=answer.kind,
                    reason=answer.reason,
                    used=used,
                )
            )
