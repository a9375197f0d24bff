"""Mixes models on a client with the user's aggregation rule, the *mixer*, instead of averaging.

The mixer gets the whole models of all neighbours in one call.

If the mixer has failed at a node and at all its neighbours, the next round retries it with the
untrained models that they have kept. Otherwise the nodes would train without mixing in every other
round.

In a project of scripts, a mixer runs with its client's modules, arguments and environment.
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

from .averaging import Mixed, MixingScope
from .fallback import NotArrived, missing_models, report_dead_nodes
from .metadata import NOTHING_RECEIVED, ModelMetadata
from .validator import ModelValidator, ValidModel, received_metadata_in
from .whole_models import WholeModels


@dataclass(slots=True, kw_only=True)
class CustomMixer(WholeModels):
    """Exchanges whole models, and calls a :class:`.Mixer` instead of adding them up."""

    spec: rules.MixerSpec
    code: UserCode
    validator: ModelValidator

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the mixer's result for the models that arrive, or a fallback if none arrives."""
        sources = in_fetch_order(self.plan.row(slot, round), slot)
        answers = self.fetcher.fetch_each([ModelId(round, s.slot, s.node) for s in sources])
        arrived: dict[Source, ValidModel] = {}
        missing: NotArrived = []
        received = NOTHING_RECEIVED
        for source, answer in zip(sources, answers, strict=True):
            received |= received_metadata_in(answer)
            usable = self._require_metrics(answer)
            if isinstance(usable, Missing):
                missing.append((source, usable))
            else:
                arrived[source] = usable
        report_dead_nodes(self.peer_client, missing)
        is_average = bool(arrived)
        arrived = arrived or self._fetch_unmixed(missing, round)
        if not arrived:
            return self.fallback.replacement(slot, round, slot, missing, received)

        nearest = next(iter(arrived.values()))  # the local model, unless it is missing
        error = None
        try:
            call = partial(
                self._call, self._new_mixer(), arrived, slot, scope == MixingScope.NEXT_HOLDERS
            )
            model, metrics = self.code.as_client(self.code.ctxt, call)
        except Exception as raised:
            model, metrics, error = dict(nearest.model), {}, raised
        local_model = nearest if nearest.id.slot == slot else None
        substitute = (
            Replacement(OTHER_MODELS) if is_average else Replacement.untrained(nearest.id.slot)
        )
        return Mixed(
            self.add_slot_state(model, slot, round, local_model),
            next_round=round + 1,
            missing=missing_models(missing, self.peer_client.context.node, slot, substitute),
            is_average=is_average,
            received_metadata=received,
            metadata=ModelMetadata(metrics=nearest.metadata.metrics if error else {}),
            metrics=metrics,
            error=error,
        )

    def _fetch_unmixed(self, missing: NotArrived, round: int) -> dict[Source, ValidModel]:
        """Return the models that the sources have kept because their mixers failed."""
        unmixed = {}
        for source, answer in missing:
            if answer.kind == FAILED and MIXER_FAILED in answer.reason:
                untrained = self.fetcher.untrained(source.slot, round)
                if untrained and self._require_metrics(untrained) is untrained:
                    unmixed[source] = untrained
        return unmixed

    def _new_mixer(self) -> rules.Mixer:
        """Instantiate the user's mixer class, imported as the node's client would import it."""
        try:
            mixer: rules.Mixer = self.code.as_client(self.code.ctxt, self.spec.make)
        except PlanError:
            mixer = self.spec.make()  # a simulation also has the modules of the server's script
            _warn_of_servers_class(self.spec.name)
        return mixer

    def _require_metrics(self, answer: ValidModel | Missing) -> ValidModel | Missing:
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
        """Call the mixer, and validate the arrays and metrics that it returns."""
        by_slot = {source.slot: self._for_user(source, model) for source, model in arrived.items()}
        template = dict(next(iter(by_slot.values())).arrays)
        local_model = by_slot.pop(slot, None)
        context = self.code.ctxt
        # Only mixing for a training may change the user's state. How often a round is mixed again
        # depends on the runtime, and must not affect the training.
        if not trains:
            context = copy(context)
            context.state = deepcopy(context.state)
        returned = mixer.mix(local_model, [by_slot[other] for other in sorted(by_slot)], context)
        label = f"{type(mixer).__name__}.mix{location_of(mixer.mix)}"
        match returned:
            case (Mapping() as arrays, Mapping() as metrics):
                model = _with_dtypes(arrays, template)
                self.validator.check(model, f"the model of {label}")
                return model, _validate_metrics(metrics, label)
        raise ModelError(f"{label} must return two dicts: the arrays, and metrics or {{}}.")

    def _for_user(self, source: Source, received: ValidModel) -> rules.Received:
        # Pass only the signature's arrays, since another node may have sent further ones.
        names = [spec.name for spec in self.validator.signature]
        # Other nodes may read the same memory, and torch writes even into a read-only array.
        arrays = {name: received.model[name].copy() for name in names}
        metrics = {name: received.metadata.metrics[name] for name in self.spec.shares}
        round = received.id.round
        return rules.Received(source.node, round, source.weight, arrays, metrics)


@cache
def _warn_of_servers_class(name: str) -> None:
    warning = (
        "The clients' script cannot import the mixer %r, so it sees the server's variables and "
        "data, and will fail on real nodes. Move it to a module beside that script."
    )
    log(WARNING, warning, name)


def _with_dtypes(arrays: Mapping[str, Any], template: Model) -> dict[str, np.ndarray]:
    """Return copies of the arrays in the order and dtypes of ``template``, where possible."""
    model = {}
    for name in [*(n for n in template if n in arrays), *(arrays.keys() - template.keys())]:
        array = np.asarray(arrays[name])
        dtype = template[name].dtype if name in template else array.dtype
        if dtype.kind in "biu" and array.dtype.kind == "f":
            # NaN cannot be cast to an integer, so it stays a float and fails validation.
            array, dtype = np.rint(array), dtype if np.isfinite(array).all() else array.dtype
        with np.errstate(over="ignore"):  # validation catches the infinities
            model[str(name)] = np.array(array, dtype)
    return model


def _validate_metrics(metrics: Mapping[Any, Any], label: str) -> dict[str, float]:
    if len(metrics) > MOST_MIXER_METRICS:
        raise ModelError(
            f"{label} must return at most {MOST_MIXER_METRICS} metrics, got {len(metrics)}."
        )
    for name, value in metrics.items():
        if not (isinstance(name, str) and len(name) <= MAX_METRIC_NAME and isinstance(value, Real)):
            raise ModelError(
                f"{label} must return metrics with short names and float values, "
                f"got {name!r:.80} with {value!r:.40}."
            )
    return {name: float(value) for name, value in metrics.items()}
