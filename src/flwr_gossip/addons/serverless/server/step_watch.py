"""Stops a run whose strategy would amplify the rounding errors of its codec.

An optimizer in the ServerApp subtracts the model from the mean of the replies, and scales or
accumulates that update. If a codec has rounded more than the update, the optimizer takes the
rounding errors for updates. Flower's optimizers are known by their classes before round 1. Any
other one is recognized by its first step that differs from plain averaging.
"""

from __future__ import annotations

from collections.abc import Iterator
from logging import INFO

import numpy as np
from flwr.app import ArrayRecord

from flwr_gossip.server_free.arrays.roles import Array
from flwr_gossip.server_free.compression.codec import Codec
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.settings import Settings

_ROUNDED_MODELS = (
    "%s changes the mean as a server optimizer does, which would amplify the rounding errors of "
    "the codec %r. Use codec='update:int8'."
)
_STEPS_AT_SERVER = (
    "%s overrides a method, so the ServerApp takes the steps of its optimizer, and their results "
    "reach the nodes uncompressed. If it only logs or saves, add checkpoint=True: the nodes then "
    "take the steps, and the codec saves more."
)

_SAMPLE_SIZE = 1024
_SHORT = 64  # the codecs hardly round shorter arrays
_TOLERANCE = 0.05


def check_optimizer(name: str, settings: Settings, may_move: bool) -> None:
    """Raise ``PlanError`` if the codec does not suit the optimizer of the strategy ``name``.

    ``may_move`` is True if the nodes could take the optimizer's steps.
    """
    codec = Codec(settings.codec)
    if not codec.sends_updates:
        if codec.quantizer:
            raise PlanError(_ROUNDED_MODELS % (name, settings.codec))
    elif may_move and not settings.secure:
        log(INFO, _STEPS_AT_SERVER, name)


def is_optimizer_step(start: ArrayRecord, mean: ArrayRecord, result: ArrayRecord) -> bool:
    """Return whether ``result`` looks like an optimizer's step from ``start`` towards ``mean``.

    It does not if the strategy continues from the mean, or if the replies are deltas or gradients.
    """
    return any(map(_is_stepped, _samples(start, mean, result)))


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
