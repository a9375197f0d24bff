"""Both directions of a node's exchange: it mixes the models of a round, and publishes its own."""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

import numpy as np

from ...server_free.algorithms import State
from ...server_free.algorithms.server_optimizers import ServerOptimizer
from ...server_free.algorithms.weights_only import for_clients
from ...server_free.arrays.layouts import ArrayLayout
from ...server_free.arrays.models import Model, Signature, with_metadata
from ...server_free.compression import Codec, Compressor, Direct
from ...server_free.compression.choco import Choco
from ...server_free.messages import Arrived, ExchangeOptions, MissingModel
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import FAILED, MAX_REASON, FetchTimeouts, Kind, ModelId, Traffic
from ...server_free.plans import VACANT, Plan
from ...server_free.support.logs import brief
from ..records import join, split
from .all_reduce import AllReduce
from .averaging import Averaging, HalfStep, Mean, Mixed, Published
from .fetcher import ROUND, SIMULATED, Fetcher, Latest, initial_arrays
from .mean import MeanExchange
from .notes import NO_NOTES, Notes
from .omissions import OmittingLink
from .server_step import ServerStep
from .shared_mean import SharedMean
from .updates import Updates
from .validator import UNTRAINED, ModelValidator, with_names, with_note
from .whole_models import WholeModels


class Exchange:
    """Publishes and mixes models for one node during one message, as the ``options`` say.

    Parameters
    ----------
    plan : Plan
        The sources of each mixed model, and their weights.
    link : PeerClient
        The connection to the peers, and the role of this node.
    signature : tuple of TensorSpec
        The names, shapes and dtypes that all models of the run have.
    log_context : str (default: "")
        The run and the training, for the log line of each missing model. Without it there are no
        such lines.
    is_simulated : bool (default: False)
        Whether all nodes share one peer, so that they see the same models.
    """

    def __init__(
        self,
        plan: Plan,
        link: PeerClient,
        signature: Signature,
        options: ExchangeOptions,
        log_context: str = "",
        is_simulated: bool = False,
        arrived: Arrived | None = None,
    ) -> None:
        self.timeouts = FetchTimeouts(
            options.silence_s, options.start_s, options.ceiling_s, transfer_s=options.ceiling_s
        )
        codec = Codec(options.codec)
        compressor: Compressor = Direct(codec.quantizer, options.seed)
        if codec.feeds_back and codec.quantizer is not None:
            compressor = Choco(codec.quantizer, partial(initial_arrays, link, self.timeouts))
        self.validator = ModelValidator(signature, compressor, options.roles)
        self.algorithm = for_clients(plan.algorithm, options.roles)
        # The own peer has had them since the first message, so there is nothing to wait for.
        initial = partial(initial_arrays, link, replace(self.timeouts, start_s=0.01))
        link = self._omitting = OmittingLink(
            link, self.validator, plan.algorithm, initial, lambda id: weak.parts.slices(id)
        )
        self._fetcher = Fetcher(
            plan,
            link.context.node,
            link,
            self.timeouts,
            self.validator,
            options,
            log_context,
            arrived=arrived,
        )
        # A reference cycle would keep the models in memory after the message.
        weak: Fetcher = weakref.proxy(self._fetcher)
        self._updates = Updates(weak, compressor)
        if not compressor.feeds_back:
            self.validator.compressor = self._updates
        self._whole = WholeModels(self._fetcher)
        self._in_parts = AllReduce(self._fetcher, self._whole)
        self._step = None
        if plan.algorithm.steps_after_mixing:
            self._step = ServerStep(self._fetcher, cast(ServerOptimizer, plan.algorithm))
        self._shared = SharedMean(self._fetcher, self._whole) if is_simulated else None
        self.link = link
        self._mean = MeanExchange(self._fetcher)

    @property
    def missing(self) -> list[MissingModel]:
        """The models that did not arrive so far, here or at the holders of fetched models."""
        # The ServerApp knows those that it has withheld itself.
        return [one for one in self._fetcher.missing if one.reason != SIMULATED]

    @property
    def traffic(self) -> Traffic:
        """The traffic so far, in which a model that came in parts counts once."""
        traffic = self._fetcher.parts.in_models(self.link.traffic)
        return self._shared.with_spared(traffic) if self._shared else traffic

    def initial(self) -> Model:
        """Return the initial arrays."""
        return initial_arrays(self.link, self.timeouts)

    def check(self, model: Model, whose: str) -> None:
        """Raise ``ModelError`` unless other nodes would accept the model."""
        self.validator.check(model, whose)

    def offer(self, slot: int, round: int, model: Model, notes: Notes) -> None:
        """Store the mixed model of ``slot`` for the node that computes the mean."""
        self._mean.offer(slot, round, model)

    def compute_mean(self, slots: Sequence[int], round: int, offer: bool) -> Mean:
        """See :meth:`.MeanExchange.compute`."""
        return Mean(*self._mean.compute(slots, round, offer))

    def fetch_mean(
        self, holders: Sequence[int], round: int, digest: str, layout: ArrayLayout
    ) -> Model | None:
        """See :meth:`.MeanExchange.fetch`."""
        return self._mean.fetch(holders, round, digest, layout)

    def offer_final(self, model: Model, about: Mapping[str, str]) -> None:
        """See :meth:`.MeanExchange.offer_final`."""
        self._mean.offer_final(model, about)

    def own_start(self, slot: int, round: int) -> Model | None:
        """Return the model that this node trains with overlap while it mixes ``round``, or None."""
        return self._fetcher.own_start(slot, round)

    def mix(self, slot: int, round: int, *, trains: bool = False) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``.

        Round 0 stands for the initial arrays. If this node ``trains`` the slot next, the next
        holders of all slots mix this round now, so they can share the work.
        """
        fetcher = self._fetcher
        if round == 0:
            initial = dict(initial_arrays(self.link, fetcher.timeouts))
            self._updates.begin(initial if trains else {})
            return Mixed(initial, next_round=1)
        known = len(self.missing)
        average = partial(self._average, slot, trains)
        mixed = self._step.after(slot, round, average, trains) if self._step else average(round)
        if trains:
            fetcher.latest = None  # it is part of the mixed model, and the training needs memory
            self._updates.begin(mixed.model)
            self._free_memory()
        # Not those that this node has noted in its previous model: each note would repeat all.
        found = self.missing[known:]
        missing = [one for one in found if (one.reader, one.round) == (fetcher.node, round)]
        negative = self._step.made_negative if self._step else set()
        return replace(
            mixed,
            missing=missing,
            trained_by=frozenset(self.validator.trained_by),
            names=self.validator.common_names(),
            findings=frozenset(("made negative", name) for name in negative),
            notes=Notes(missing=tuple(missing)),
        )

    def _average(self, slot: int, trains: bool, round: int) -> Mixed:
        fetcher = self._fetcher
        fetcher.examples.by_slot.clear()
        self.validator.trained_by.clear()
        self.validator.returned.clear()
        averaging = self._averaging(slot, round) if trains else self._whole
        if self._step and averaging is self._whole and (row := fetcher.plan.row(slot, round)):
            # All nodes compute the sum of the first slot, so that they get the same bits.
            fetcher.reader_slot = slot
            slot = row[0].slot
        if self._shared and self._shared.serves(slot, round):
            mixed = self._shared.average(slot, round)
        else:
            mixed = averaging.average(slot, round)
        fetcher.reader_slot = None
        return mixed

    def publish(self, slot: int, round: int, half: HalfStep, notes: Notes = NO_NOTES) -> Published:
        """Publish a half-step model; ``notes`` are those of the mixed model before it."""
        fetcher = self._fetcher
        h, private, examples, missing = half.model, half.private, half.examples, notes.missing
        # The peer keeps the last model of a segment, whoever has read it. It will be read again: by
        # this node, by evaluations, and by other readers if the next segment has fewer live nodes.
        last = round == self.link.context.last
        frozen = self.validator.frozen
        frozen.arrays = half.frozen
        if fetcher.plan.algorithm.overlaps:  # they have their mixed values by now
            frozen.arrays = {name: h[name] for name in frozen.arrays}
        elif fetcher.plan.algorithm.spares_frozen:
            h = {**h, **frozen.arrays}
        # In a simulation, all nodes share the buffer of the initial arrays.
        h = self._omitting.shared(h) if self._shared else self._omitting.hold_only(h)
        self._free_memory()  # before the own peer needs more
        first = self.link.traffic.bytes_published
        self._updates.publish_base(slot, round, h)
        publications, seen = self._averaging(slot, round).encode(slot, round, h)
        fetcher.examples.by_slot[slot] = examples
        frozen.by_slot[slot], frozen.arrays = list(frozen.arrays), {}
        before = self.link.traffic.bytes_published
        own_parts: dict[ModelId, Model] = {}
        for id, message, readers in publications:
            message = frozen.attach(fetcher.examples.attach(message, slot), slot)
            message = message if half.is_trained else with_metadata(message, **{UNTRAINED: "1"})
            message = with_names(message, half.names)
            message = self._step.attach(message) if self._step else message
            noted = with_note(message, missing) if missing else message
            self.link.publish(id, noted, readers, keep=last)
            if id.kind == Kind.PART and not readers:
                own_parts[id] = noted
        public = self.link.traffic.bytes_published
        omitted = tuple(self._omitting.omitted(h)) if last else ()
        next_holders = {fetcher.plan.next_holder(slot, round)} - {fetcher.node, VACANT}
        # The private arrays are never compressed: an algorithm would keep the errors.
        if self.validator.compressor.feeds_back:
            private = {**private, **h}
        elif private and seen is not h:
            private = self._after_rounding(private, h, seen)
        own = ModelId(round, slot, fetcher.node)
        fetcher.latest = Latest(own, seen, private, examples, own_parts)
        # Also an empty part, as of a model without weights: the next holder waits for it.
        if (private or fetcher.plan.algorithm.own) and (next_holders or last or self._step):
            self.link.publish(replace(own, kind=Kind.PRIVATE), private, next_holders, keep=last)
        # For the simulated clock, a base counts like the private arrays, which a new holder of the
        # slot fetches. Any further bases that this node has fetched are spread over its readers.
        further = self._updates.bytes_fetched - (before - first) * fetcher.plan.has_idle_nodes
        share = max(0, further) // max(1, len(fetcher.plan.row(slot, round)) - 1) if further else 0
        kept = self.link.traffic.bytes_published - public + before - first
        return Published((public - before + share, kept), omitted)

    def _after_rounding(self, private: Model, h: Model, seen: Model) -> Model:
        """Return the algorithm's own arrays, given that the readers of ``h`` get ``seen``."""
        algorithm, roles = self._fetcher.plan.algorithm, self.validator.roles
        errors = {
            name: np.subtract(seen[name], one)
            for name, one in h.items()
            if roles.is_trained(name, one)
        }
        error = State(*split(errors, algorithm.mixed))
        return join({}, self.algorithm.after_rounding(split(private, algorithm.own)[1], error))

    def publish_failure(
        self, slot: int, round: int, untrained: Model, reason: str, notes: Notes = NO_NOTES
    ) -> None:
        """Tell the readers that the slot has no model of ``round``, so that they do not wait.

        The slot's next holder continues from the ``untrained`` model if no other one arrives.
        """
        fetcher, last = self._fetcher, round == self.link.context.last
        own, fetcher.latest = ModelId(round, slot, fetcher.node), None
        # That may be this node: a peer that it shares with faster ones must not drop these early.
        next_holders = {fetcher.plan.next_holder(slot, round)} - {VACANT}
        readers = next_holders.union(fetcher.plan.readers(fetcher.node, round))
        self._updates.publish_base(slot, round, untrained)  # to which the others' updates are added
        # It keeps the weight that it had in the mean of all slots.
        untrained = fetcher.examples.attach(untrained, slot)
        self.link.publish(replace(own, kind=Kind.PRIVATE), untrained, next_holders, keep=last)
        notice: Model = with_metadata({}, **{FAILED: brief(reason, MAX_REASON), ROUND: str(round)})
        fetcher.examples.by_slot[slot] = 0.0
        notice = with_note(fetcher.examples.attach(notice, slot), notes.missing)
        notice = self._step.attach(notice) if self._step else notice
        for id in fetcher.parts.ids(own):
            self.link.publish(id, notice, readers, keep=last)

    def _free_memory(self) -> None:
        if not self._shared:  # in a simulation, the next node reuses it
            self._fetcher.free_memory()

    def _averaging(self, slot: int, round: int) -> Averaging:
        return self._in_parts if self._fetcher.parts.group(slot, round) else self._whole
