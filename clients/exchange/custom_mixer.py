"""Mixes whole models by the user's rule, which gets all of them at the same time.

If the mixer has failed at a node and at all its neighbours, the next round calls it with the models
that they have kept. Otherwise the nodes would train without mixing in every other round.

In a project of scripts, a mixer has the modules, arguments and environment of its node's client.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy, deepcopy
from dataclasses import dataclass
from functools import cache, partial
from logging import WARNING
from numbers import Real
from typing import Any

import numpy as np

from flwr_gossip.clients.user.user_code import UserCode
from flwr_gossip.server_free import rules
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import ModelError, PlanError
from flwr_gossip.server_free.messages import (
    MAX_METRIC_NAME,
    MIXER_FAILED,
    MOST_MIXER_METRICS,
    OTHER_MODELS,
    Replacement,
)
from flwr_gossip.server_free.peers.types import FAILED, Missing, ModelId
from flwr_gossip.server_free.plans import Source, in_fetch_order
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import location_of

from .averaging import Averaging, Mixed, MixingScope, SentModel
from .fallback import NotArrived, missing_models, report_dead_nodes
from .metadata import NOTHING_RECEIVED, ModelMetadata
from .validator import ModelValidator, ValidModel, received_metadata_in
from .whole_models import WholeModels


@dataclass(frozen=True, slots=True)
class CustomMixer(Averaging):
    """An :class:`.Averaging` that calls a :class:`.Mixer`, and publishes like ``whole_models``."""

    spec: rules.MixerSpec
    code: UserCode
    whole_models: WholeModels
    validator: ModelValidator

    def publish(
        self, slot: int, round: int, h: Model, private: Model, notes: ModelMetadata
    ) -> SentModel:
        """Publish the whole model."""
        return self.whole_models.publish(slot, round, h, private, notes)

    def average(self, slot: int, round: int, company: MixingScope) -> Mixed:
        """Return what the mixer makes of the models that arrive, or a replacement if none does."""
        whole = self.whole_models
        sources = in_fetch_order(whole.plan.row(slot, round), slot)
        answers = whole.fetcher.fetch_each([ModelId(round, one.slot, one.node) for one in sources])
        arrived: dict[Source, ValidModel] = {}
        missing: NotArrived = []
        heard = NOTHING_RECEIVED
        for source, answer in zip(sources, answers, strict=True):
            heard |= received_metadata_in(answer)
            usable = self._usable(answer)
            if isinstance(usable, Missing):
                missing.append((source, usable))
            else:
                arrived[source] = usable
        report_dead_nodes(whole.peer_client, missing)
        is_average = bool(arrived)
        arrived = arrived or self._unmixed(missing, round)
        if not arrived:
            return whole.fallback.replacement(slot, round, slot, missing, heard)

        nearest = next(iter(arrived.values()))  # the own model, unless that is missing
        error = None
        try:
            call = partial(
                self._call, self._mixer(), arrived, slot, company == MixingScope.NEXT_HOLDERS
            )
            model, metrics = self.code.as_client(self.code.ctxt, call)
        except Exception as raised:
            model, metrics, error = dict(nearest.model), {}, raised
        own = nearest if nearest.id.slot == slot else None
        used = Replacement(OTHER_MODELS) if is_average else Replacement.untrained(nearest.id.slot)
        return Mixed(
            whole.completed(model, slot, round, own),
            next_round=round + 1,
            missing=missing_models(missing, whole.peer_client.context.node, slot, used),
            is_average=is_average,
            received_metadata=heard,
            metadata=ModelMetadata(metrics=nearest.metadata.metrics if error else {}),
            metrics=metrics,
            error=error,
        )

    def _unmixed(self, missing: NotArrived, round: int) -> dict[Source, ValidModel]:
        """Return the models that the sources have kept because their mixers failed."""
        found = {}
        for source, why in missing:
            if why.kind == FAILED and MIXER_FAILED in why.reason:
                kept = self.whole_models.fetcher.untrained(source.slot, round)
                if kept and self._usable(kept) is kept:
                    found[source] = kept
        return found

    def _mixer(self) -> rules.Mixer:
        """Return a new object of the class, as the node's client would import it."""
        try:
            mixer: rules.Mixer = self.code.as_client(self.code.ctxt, self.spec.make)
        except PlanError:
            mixer = self.spec.make()  # a simulation also has the modules of the server's script
            _warn_of_servers_class(self.spec.name)
        return mixer

    def _usable(self, answer: ValidModel | Missing) -> ValidModel | Missing:
        """Refuse a model without the shared metrics, so that the mixer can rely on them."""
        if isinstance(answer, Missing):
            return answer
        for name in self.spec.shares:
            if name not in answer.metadata.metrics:
                reason = f"node {answer.id.node} has not sent the metric {name!r} with its model"
                return Missing(answer.id, "refused", reason)
        return answer

    def _call(
        self, mixer: rules.Mixer, arrived: Mapping[Source, ValidModel], slot: int, trains: bool
    ) -> tuple[dict[str, np.ndarray], dict[str, float]]:
        by_slot = {source.slot: self._for_user(source, one) for source, one in arrived.items()}
        like = dict(next(iter(by_slot.values())).arrays)
        own = by_slot.pop(slot, None)
        context = self.code.ctxt
        # How often a round is mixed again depends on the runtime, and must not change the training.
        if not trains:
            context = copy(context)
            context.state = deepcopy(context.state)
        returned = mixer.mix(own, [by_slot[other] for other in sorted(by_slot)], context)
        whose = f"{type(mixer).__name__}.mix{location_of(mixer.mix)}"
        match returned:
            case (Mapping() as arrays, Mapping() as metrics):
                model = _with_dtypes(arrays, like)
                self.validator.check(model, f"the model of {whose}")
                return model, _numbers(metrics, whose)
        raise ModelError(f"{whose} must return two dicts: the arrays, and metrics or {{}}.")

    def _for_user(self, source: Source, received: ValidModel) -> rules.Received:
        # By the signature, since another node may have sent further arrays.
        names = [spec.name for spec in self.validator.signature]
        # Other nodes may read the same memory, and torch writes even into a read-only array.
        arrays = {name: received.model[name].copy() for name in names}
        metrics = {name: received.metadata.metrics[name] for name in self.spec.shares}
        round = received.id.round
        return rules.Received(source.node, round, source.weight, arrays, metrics)


@cache
def _warn_of_servers_class(name: str) -> None:
    text = (
        "The clients' script cannot import the mixer %r, so it sees the server's variables and "
        "data, and will fail on real nodes. Move it to a module beside that script."
    )
    log(WARNING, text, name)


def _with_dtypes(arrays: Mapping[str, Any], like: Model) -> dict[str, np.ndarray]:
    """Return copies of the arrays in the order and the dtypes of ``like``, as far as they fit."""
    model = {}
    for name in [*(one for one in like if one in arrays), *(arrays.keys() - like.keys())]:
        array = np.asarray(arrays[name])
        dtype = like[name].dtype if name in like else array.dtype
        if dtype.kind in "biu" and array.dtype.kind == "f":
            # NaN has no integer, and so fails the check as a float.
            array, dtype = np.rint(array), dtype if np.isfinite(array).all() else array.dtype
        with np.errstate(over="ignore"):  # the check finds the infinities
            model[str(name)] = np.array(array, dtype)
    return model


def _numbers(metrics: Mapping[Any, Any], whose: str) -> dict[str, float]:
    if len(metrics) > MOST_MIXER_METRICS:
        raise ModelError(
            f"{whose} must return at most {MOST_MIXER_METRICS} metrics, got {len(metrics)}."
        )
    for name, value in metrics.items():
        if not (isinstance(name, str) and len(name) <= MAX_METRIC_NAME and isinstance(value, Real)):
            raise ModelError(
                f"{whose} must return metrics with short names and float values, "
                f"got {name!r:.80} with {value!r:.40}."
            )
    return {name: float(value) for name, value in metrics.items()}
