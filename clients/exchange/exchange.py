"""Both directions of a node's exchange: it mixes the models of a round, and publishes its own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import cast

from flwr.app import Context
from msgspec import structs

from ...server_free.algorithms.server_optimizers import ServerOptimizer
from ...server_free.arrays.layouts import ArrayLayout
from ...server_free.arrays.models import Model, Signature
from ...server_free.compression import Codec, compressor_for
from ...server_free.messages import OTHER_SHAPES, Arrived, ExchangeOptions, MeanTeam, MissingModel
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import FetchTimeouts, Traffic
from ...server_free.plans import Plan
from ...server_free.support.logs import RateLimitedLog, brief
from .all_reduce import AllReduce
from .averaging import Averaging, Company, HalfStep, Mixed, Published, Way, way_of
from .bases import Bases
from .fallback import Fallback
from .fetcher import Fetcher, free_memory, initial_arrays
from .group_mean import GroupMean
from .mean import MeanExchange, Ordered, OrderedExchange
from .mean_sums import Mean
from .model_parts import ModelParts
from .notes import NO_NOTES, Notes
from .omissions import OmittingLink
from .publisher import Publisher
from .server_step import ServerStep
from .shared_mean import SharedMean
from .simulated_link import WITHHELD, SimulatedLink
from .stand_in_link import StandInLink
from .stored_updates import UpdatePublisher
from .unmasked_mean import UnmaskedMean
from .users_mixer import UsersMixer
from .validator import ModelValidator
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
    arrived : Arrived, optional
        The models that a simulated network withholds, or replaces by older ones.
    ordered : Ordered, optional
        The model that takes the place of each mixed one.
    context : Context, optional
        The node's, for the user's mixer.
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
        ordered: Ordered | None = None,
        context: Context | None = None,
    ) -> None:
        given = options
        if ordered and not options.weighted_by:  # the order has the weights, so no metric is read
            options = structs.replace(options, weighted_by="order")
        self._plan = plan
        self._options = options
        self._log_context = log_context
        self._is_simulated = is_simulated
        self._log = RateLimitedLog()
        self._missing: list[MissingModel] = []
        self.timeouts = timeouts = FetchTimeouts(
            options.silence_s, options.start_s, options.ceiling_s, transfer_s=options.ceiling_s
        )

        roles, node = options.roles, link.context.node
        parts = ModelParts.of(plan, signature, options)
        if arrived:
            link = SimulatedLink(link, arrived)
        # The own peer has had them since the first message, so there is nothing to wait for.
        at_once = partial(initial_arrays, link, replace(timeouts, start_s=0.01))
        link = OmittingLink(link, parts, roles, plan.algorithm, at_once, options.omits_initial)
        self.link = link
        initial = partial(initial_arrays, link, timeouts)

        self._compressor = compressor = compressor_for(Codec(options.codec), options.seed, initial)
        self._bases = Bases(plan, link, timeouts, parts, roles)
        is_weighted = bool(options.weighted_by)
        mean = ordered.order.model if ordered else None
        validator = ModelValidator(
            signature, compressor, roles, is_weighted, self._bases.named, mean
        )
        self._validator = validator
        self._stand_ins = None
        if mean and mean.weights and mean.stand_ins:
            self._stand_ins = StandInLink(link, mean, parts, validator, timeouts)
        source = self._stand_ins or link
        self._fetcher = fetcher = Fetcher(plan, node, source, timeouts, validator, parts, self._log)
        self._updates = None
        self._start: Model = {}  # of the training, if it or the update is published
        self._publishes_start = bool(options.secure and options.secure.in_turn)
        if ordered and node in ordered.order.update_places:
            self._updates = UpdatePublisher(link, parts, roles, ordered.order.update_places[node])
        self._mean = MeanExchange(plan, link, timeouts, signature, options, fetcher, self._log)
        self._ordered = None
        if ordered:
            self._ordered = OrderedExchange(
                ordered, plan, link, timeouts, fetcher, self._log, options
            )

        publisher = Publisher(plan, link, self._bases, parts, roles)
        fallback = Fallback(plan, link, timeouts, fetcher, arrived)
        whole = WholeModels(
            plan, link, signature, options, compressor, fetcher, publisher, fallback, bool(ordered)
        )
        self._averaging: Averaging = whole
        way = way_of(plan, options, is_simulated, bool(ordered))
        if way is Way.USERS_MIXER and plan.mixer:
            self._averaging = UsersMixer(plan.mixer, context, whole, validator)
        elif way is Way.UNMASKED_SUM and options.secure:
            self._averaging = UnmaskedMean(
                plan, link, timeouts, signature, given, options.secure, fetcher, publisher, arrived
            )
        elif way is Way.SECURE_SUM:
            self._averaging = GroupMean(plan, link, fetcher, publisher, fallback)
        elif way is Way.IN_PARTS:
            has_late_nodes = self._stand_ins is not None
            self._averaging = AllReduce(
                plan, link, parts, options, compressor, fetcher, publisher, whole, has_late_nodes
            )
        elif way is Way.ONCE_FOR_ALL:
            self._averaging = SharedMean(
                plan, link, timeouts, options, compressor, fetcher, fallback, whole, arrived
            )

        self._step = None
        if plan.algorithm.steps_after_mixing:
            optimizer = cast(ServerOptimizer, plan.algorithm)
            self._step = ServerStep(optimizer, plan, node, roles, fetcher, initial, arrived)

    @property
    def missing(self) -> list[MissingModel]:
        """The models that did not arrive so far, here or at the holders of fetched models."""
        return list(self._missing)

    @property
    def traffic(self) -> Traffic:
        """The traffic so far, in which a model that came in parts counts once."""
        traffic = self._fetcher.counted(self.link.traffic)
        return self._averaging.counted(self._bases.counted(traffic))

    def initial(self) -> Model:
        """Return the initial arrays."""
        return initial_arrays(self.link, self.timeouts)

    def check(self, model: Model, whose: str) -> None:
        """Raise ``ModelError`` unless other nodes would accept the model."""
        self._validator.check(model, whose)

    def own_start(self, slot: int, round: int) -> Model | None:
        """Return the model that this node trains with overlap while it mixes ``round``, or None."""
        return self._fetcher.own_start(slot, round)

    def mix(self, slot: int, round: int, *, trains: bool = False, closes: bool = False) -> Mixed:
        """Return the mixed model of ``slot``, from the half-step models of ``round``.

        Round 0 stands for the initial arrays. ``trains`` says that this node trains the slot next,
        and ``closes`` that all holders of the round mix it now.
        """
        if self._ordered:
            mixed = self._ordered.model(round, trains, closes, partial(self._computed, trains=True))
        else:
            company = Company.HOLDERS if closes else Company.ALONE
            mixed = self._computed(slot, round, Company.NEXT_HOLDERS if trains else company, trains)
        if trains:
            self._fetcher.remember(None)  # it is in the mixed model, and the training needs memory
            self._bases.begin(mixed.model if self._compressor.needs_base else None)
            self._start = dict(mixed.model) if self._updates or self._publishes_start else {}
            if round > 0:
                self._free_memory()
        # The ServerApp knows the models that it has withheld itself.
        missing = [one for one in mixed.missing if one.reason != WITHHELD]
        self._report(missing)
        # A server step may have gone back to earlier rounds, which earlier models have noted.
        missing = [one for one in missing if one.round == round]
        own = mixed.heard.by_slot.get(slot, NO_NOTES)
        notes = Notes(
            examples=self._weight(own.examples),
            frozen=own.frozen,
            start=mixed.notes.start,
            mean_round=mixed.notes.mean_round,
            missing=tuple(missing),
        )
        return replace(mixed, missing=missing, notes=notes)

    def publish(self, slot: int, round: int, half: HalfStep, notes: Notes = NO_NOTES) -> Published:
        """Publish a half-step model; ``notes`` are those of the mixed model before it."""
        h = half.model
        if self._plan.algorithm.spares_frozen:
            h = {**h, **half.frozen}
        # In a simulation, all nodes share the buffer of the initial arrays.
        h = self.link.shared(h) if self._is_simulated else self.link.hold_only(h)
        self._free_memory()  # before the own peer needs more
        private = half.private
        if self._publishes_start:  # as after a failed training, in case the sum is skipped
            private = Notes(examples=self._weight(notes.examples)).attached_to(self._start, ())
        notes = Notes(
            examples=self._weight(half.examples),
            is_trained=half.is_trained,
            names=half.names,
            frozen=frozenset(half.frozen),
            start=notes.start,
            missing=notes.missing,
            missing_slots=half.absent,
            failed_slots=half.failed,
            metrics=half.metrics,
        )
        if self._updates:
            z, self._start = self._start, {}
            self._updates.publish(slot, round, z, h, notes)
            del z
        published, latest = self._averaging.publish(slot, round, h, private, notes)
        self._fetcher.remember(latest)
        return published

    def publish_failure(
        self, slot: int, round: int, untrained: Model, reason: str, notes: Notes = NO_NOTES
    ) -> None:
        """Tell the readers that the slot has no model of ``round``, so that they do not wait.

        ``untrained`` is the mixed model with which the round began, and ``notes`` are its notes.
        """
        self._fetcher.remember(None)
        notes = replace(notes, examples=self._weight(notes.examples), failure=reason)
        self._averaging.publish_failure(slot, round, untrained, notes)

    def offer(self, slot: int, round: int, model: Model, notes: Notes) -> None:
        """Store a mixed model with its ``notes``, for a mean or an evaluation."""
        self._fetcher.remember(None)  # the own peer has it too
        self._mean.offer(slot, round, model, notes)

    def offer_as_mean(self, slot: int | None, round: int, model: Model) -> None:
        """See :meth:`.MeanExchange.offer_as_mean`."""
        self._fetcher.remember(None)
        self._mean.offer_as_mean(slot, round, model)

    def offered(self, slot: int, round: int) -> Model | None:
        """See :meth:`.MeanExchange.offered`."""
        return self._mean.offered(slot, round)

    def add_to_mean(self, team: MeanTeam, round: int, is_common: bool) -> None:
        """See :meth:`.MeanExchange.add_up`."""
        self._mean.add_up(team, round, is_common)

    def compute_mean(self, team: MeanTeam, round: int, offer: bool) -> Mean:
        """See :meth:`.MeanExchange.compute`."""
        self._fetcher.remember(None)
        return self._mean.compute(team, round, offer)

    def fetch_mean(
        self, holders: Sequence[int], round: int, digest: str, layout: ArrayLayout
    ) -> Model | None:
        """See :meth:`.MeanExchange.fetch`."""
        return self._mean.fetch(holders, round, digest, layout)

    def offer_final(self, model: Model, about: Mapping[str, str]) -> None:
        """See :meth:`.MeanExchange.offer_final`."""
        self._mean.offer_final(model, about)

    def _computed(self, slot: int, round: int, company: Company, trains: bool) -> Mixed:
        if round == 0:
            return Mixed(dict(self.initial()), next_round=1)
        if self._step:
            average = partial(self._average, slot, company, round)
            return self._step.after(slot, round, average, trains)
        return self._average(slot, company, round, round)

    def _average(self, slot: int, company: Company, shared: int, round: int) -> Mixed:
        """Mix a round. The ``company`` mixes only the ``shared`` one, not those before it."""
        mixed = self._averaging.average(slot, round, company if round == shared else Company.ALONE)
        self._missing += mixed.heard.missing
        return self._stand_ins.completed(mixed) if self._stand_ins else mixed

    def _report(self, missing: Sequence[MissingModel]) -> None:
        """Log the models that this node has missed, and list them for the ServerApp."""
        self._missing += missing
        for one in missing:
            if self._log_context and not one.reason.endswith(OTHER_SHAPES):
                self._log.warning(
                    f"gossip: missing {self._log_context} round={one.round} slot={one.slot} "
                    f"node={one.holder} reader={one.reader} reader-slot={one.reader_slot}: "
                    f"{one.kind}: {brief(one.reason, 300)}; used {one.used}"
                )

    def _weight(self, examples: float | None) -> float | None:
        """Return ``Notes.examples``, which all models have if the run weights them, or none."""
        return (examples or 0.0) if self._options.weighted_by else None

    def _free_memory(self) -> None:
        if not self._is_simulated:  # in a simulation, the next node reuses it
            free_memory(self.link, self._validator.signature)
