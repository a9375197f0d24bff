"""Puts a node's exchange together, and imports an add-on's part only if the run uses it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, cast

from flwr.app import Context
from msgspec import structs

from ..server_free.arrays.models import Signature
from ..server_free.compression import Codec, compressor_for
from ..server_free.messages import Arrived, ExchangeOptions
from ..server_free.peers.client.connect import PeerClient
from ..server_free.peers.types import FetchTimeouts
from ..server_free.plans import Plan
from ..server_free.support.logs import RateLimitedLog
from .exchange.all_reduce import AllReduce
from .exchange.averaging import Averaging, Way, way_of
from .exchange.bases import Bases
from .exchange.exchange import Exchange
from .exchange.fallback import Fallback
from .exchange.fetcher import Fetcher, initial_arrays
from .exchange.mean import MeanExchange, Ordered, OrderedExchange
from .exchange.model_parts import ModelParts
from .exchange.omissions import OmittingLink
from .exchange.publisher import Publisher
from .exchange.shared_mean import SharedMean
from .exchange.users_mixer import UsersMixer
from .exchange.validator import ModelValidator
from .exchange.whole_models import WholeModels


def open_exchange(
    plan: Plan,
    link: PeerClient,
    signature: Signature,
    options: ExchangeOptions,
    log_context: str = "",
    is_simulated: bool = False,
    arrived: Arrived | None = None,
    ordered: Ordered | None = None,
    context: Context | None = None,
) -> Exchange:
    """Return the exchange of one node during one message, as the ``options`` say.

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
    given = options
    if ordered and not options.weighted_by:  # the order has the weights, so no metric is read
        options = structs.replace(options, weighted_by="order")
    timeouts = FetchTimeouts(
        options.silence_s, options.start_s, options.ceiling_s, transfer_s=options.ceiling_s
    )
    roles, node, log = options.roles, link.context.node, RateLimitedLog()
    parts = ModelParts.of(plan, signature, options)
    if arrived:
        from .exchange.simulated_link import SimulatedLink

        link = SimulatedLink(link, arrived)
    # The own peer has had them since the first message, so there is nothing to wait for.
    at_once = partial(initial_arrays, link, replace(timeouts, start_s=0.01))
    link = OmittingLink(link, parts, roles, plan.algorithm, at_once, options.omits_initial)
    initial = partial(initial_arrays, link, timeouts)

    compressor = compressor_for(Codec(options.codec), options.seed, initial)
    bases = Bases(plan, link, timeouts, parts, roles)
    mean = ordered.order.model if ordered else None
    is_weighted = bool(options.weighted_by)
    validator = ModelValidator(signature, compressor, roles, is_weighted, bases.named, mean)
    stand_ins = None
    if mean and mean.weights and mean.stand_ins:
        from .exchange.stand_in_link import StandInLink

        stand_ins = StandInLink(link, mean, parts, validator, timeouts)
    fetcher = Fetcher(plan, node, stand_ins or link, timeouts, validator, parts, log)
    publish_update = None
    if ordered and node in ordered.order.update_places:
        from .exchange.stored_updates import UpdatePublisher

        places = ordered.order.update_places[node]
        publish_update = UpdatePublisher(link, parts, roles, places).publish

    publisher = Publisher(plan, link, bases, parts, roles)
    fallback = Fallback(plan, link, timeouts, fetcher, arrived)
    whole = WholeModels(
        plan, link, signature, options, compressor, fetcher, publisher, fallback, bool(ordered)
    )
    averaging: Averaging = whole
    way = way_of(plan, options, is_simulated, bool(ordered))
    if way is Way.USERS_MIXER and plan.mixer:
        averaging = UsersMixer(plan.mixer, context, whole, validator)
    elif way is Way.UNMASKED_SUM and options.secure:
        from .exchange.unmasked_mean import UnmaskedMean

        averaging = UnmaskedMean(
            plan, link, timeouts, signature, given, options.secure, fetcher, publisher, arrived
        )
    elif way is Way.SECURE_SUM:
        from .exchange.group_mean import GroupMean

        averaging = GroupMean(plan, link, fetcher, publisher, fallback)
    elif way is Way.IN_PARTS:
        has_late_nodes = stand_ins is not None
        averaging = AllReduce(
            plan, link, parts, options, compressor, fetcher, publisher, whole, has_late_nodes
        )
    elif way is Way.ONCE_FOR_ALL:
        averaging = SharedMean(
            plan, link, timeouts, options, compressor, fetcher, fallback, whole, arrived
        )

    step = None
    if plan.algorithm.steps_after_mixing:
        from .exchange.server_step import ServerStep

        step = ServerStep(cast(Any, plan.algorithm), plan, node, roles, fetcher, initial, arrived)
    by_order = None
    if ordered:
        by_order = OrderedExchange(ordered, plan, link, timeouts, fetcher, log, options)
    return Exchange(
        link=link,
        timeouts=timeouts,
        plan=plan,
        options=options,
        log_context=log_context,
        is_simulated=is_simulated,
        log=log,
        compressor=compressor,
        bases=bases,
        validator=validator,
        fetcher=fetcher,
        averaging=averaging,
        mean=MeanExchange(plan, link, timeouts, signature, options, fetcher, log),
        ordered=by_order,
        complete=stand_ins.completed if stand_ins else None,
        publish_update=publish_update,
        step=step.after if step else None,
    )
