"""Detects a server optimizer that runs in the ServerApp, and warns if the codec would spoil it.

An optimizer subtracts the model from the mean of the replies, and scales or accumulates that
update. If a codec has rounded whole models, the optimizer takes the rounding errors for updates.

Flower's optimizers are known by their classes before round 1. Any other one is recognized by its
first step that differs from plain averaging. Such runs get a warning instead of an error, since
earlier releases ran them.

An update codec gets a warning if the optimizer is likely to overshoot, or if the replies are
neither weights nor changes, so that it cannot isolate the update.
"""

from __future__ import annotations

from collections.abc import Iterator
from logging import INFO, WARNING

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.server_free.algorithms.server_optimizers import FedAdagrad
from flwr_gossip.server_free.arrays.roles import Array
from flwr_gossip.server_free.compression.codec import AUTO, Codec
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.settings import Settings

_ROUNDED_MODELS = (
    "%s changes the mean as a server optimizer does, which amplifies the errors of the codec %r, "
    "since that rounds whole models. This can spoil the result: use codec='update:int8'."
)
_COARSE_SUM = (
    "%s changes the mean as a server optimizer does. An adaptive one turns the rounding errors of "
    "a secure sum with a codec into large steps: leave codec out, or use FedAvgM."
)
_STEPS_AT_SERVER = (
    "%s overrides a method, so the ServerApp takes the steps of its optimizer, and their results "
    "reach the nodes uncompressed. If it only logs or saves, add checkpoint=True: the nodes then "
    "take the steps, and the codec saves more."
)
_HIGH_GAIN = (
    "%s multiplies small updates by up to %.0f, which is eta * (1 - beta_1) / tau. If its steps "
    "overshoot, they amplify the rounding errors of the codec %r: compare the result with that of "
    "a run without a codec, or lower eta."
)
_HIDDEN_UPDATES = (
    "The replies to %s are neither the weights nor only their changes, but for instance a multiple "
    "of the weights. The rounding errors of the codec %r can then exceed what a round learns: "
    "leave codec out, or return either the weights or their changes in each array."
)

_MAX_GAIN = 15  # Flower's defaults have 1 in FedYogi, 10 in FedAdam and 100 in FedAdagrad
_SAMPLE_SIZE = 1024
_SHORT = 64  # the codecs hardly round shorter arrays
_TOLERANCE = 0.05


def comment_on_codec(name: str, settings: Settings, may_be_adaptive: bool, may_move: bool) -> None:
    """Log how the codec affects the optimizer of the strategy ``name``.

    ``may_move`` is True if the nodes could take the optimizer's steps.
    """
    codec = Codec(settings.codec)
    if not codec.sends_updates:
        if codec.quantizer:
            log(WARNING, _ROUNDED_MODELS, name, settings.codec)
    elif settings.secure:
        if may_be_adaptive:
            log(WARNING, _COARSE_SUM, name)
    elif may_move:
        log(INFO, _STEPS_AT_SERVER, name)


def warn_of_high_gain(name: str, settings: Settings, optimizer: FedAdagrad) -> None:
    """Warn if an adaptive optimizer is likely to overshoot on the rounded updates."""
    gain = optimizer.eta * (1 - optimizer.beta_1) / optimizer.tau if optimizer.tau else np.inf
    if gain > _MAX_GAIN and _may_round_updates(settings):
        log(WARNING, _HIGH_GAIN, name, gain, settings.codec)


def warn_of_hidden_updates(
    name: str, settings: Settings, start: ArrayRecord, mean: ArrayRecord, result: ArrayRecord
) -> None:
    """Warn if the replies make an update codec round the weights instead of the small update."""
    if _may_round_updates(settings) and any(map(_hides_update, _samples(start, mean, result))):
        log(WARNING, _HIDDEN_UPDATES, name, settings.codec)


def is_optimizer_step(start: ArrayRecord, mean: ArrayRecord, result: ArrayRecord) -> bool:
    """Return whether ``result`` looks like an optimizer's step from ``start`` towards ``mean``.

    It does not if the strategy continues from the mean, or if the replies are deltas or gradients.
    """
    return any(map(_is_stepped, _samples(start, mean, result)))


def _may_round_updates(settings: Settings) -> bool:
    return settings.codec == AUTO or Codec(settings.codec).sends_updates


def _samples(*records: ArrayRecord) -> Iterator[Array]:
    """Yield a sample of each array, with one row per model.

    The arrays are judged separately, since statistics that are only averaged may be far larger.
    """
    models = [from_record(record) for record in records]
    for name, array in models[0].items():
        is_comparable = all(np.shape(model.get(name, ())) == array.shape for model in models)
        if array.dtype.kind == "f" and array.size > _SHORT and is_comparable:
            rows = [model[name].ravel()[:: array.size // _SAMPLE_SIZE | 1] for model in models]
            yield np.nan_to_num(np.array(rows, float), posinf=0, neginf=0)


def _hides_update(sample: Array) -> bool:
    """Return whether the rounded values point along the weights, unlike the far smaller step."""
    start, mean, result = sample
    step, norm = result - start, np.linalg.norm
    rounded = min(mean, mean - start, key=norm)
    return bool(
        abs(rounded @ start) > 0.4 * norm(rounded) * norm(start)
        and abs(step @ start) < 0.2 * norm(step) * norm(start)
        and norm(rounded) > max(10 * norm(step), norm(start) / 100)
    )


def _is_stepped(sample: Array) -> bool:
    start, mean, result = sample
    update, step, norm = mean - start, result - start, np.linalg.norm
    # Pruning or clamping the mean is no step, and leaves most of the other numbers as they are. The
    # second term allows for a strategy that adds the update to the model in float32.
    is_moved = np.abs(result - mean) > _TOLERANCE * np.abs(update) + 1e-6 * np.abs(start)
    is_judged = (result != 0) & (update != 0)
    # A sum of changes that began at zero is still close to the next change, as weights would be.
    adds_mean = abs(step @ mean) >= (1 - 1e-6) * norm(step) * norm(mean)
    are_weights = norm(update) < norm(mean) / 2 and not adds_mean
    return bool(are_weights and 2 * is_moved[is_judged].sum() > is_judged.sum())
