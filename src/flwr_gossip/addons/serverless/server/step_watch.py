"""Keeps a codec from spoiling the steps of a server optimizer that runs in the ServerApp.

An optimizer subtracts the model from the mean of the replies, and scales or accumulates that
update. If a codec has rounded whole models, the optimizer takes the rounding errors for updates.

Flower's optimizers are known by their classes before round 1. Any other one is recognized by its
first step that differs from plain averaging. Such runs get a warning instead of an error, since
earlier releases ran them.
"""

from __future__ import annotations

from logging import INFO, WARNING

import numpy as np
from flwr.app import ArrayRecord

from ....server_free.compression import Codec
from ....server_free.flower_internals import from_record
from ....server_free.support.logs import log
from ....strategies.settings import Settings

_ROUNDED_MODELS = (
    "%s has a server optimizer, whose steps amplify the errors of the codec %r, since that rounds "
    "whole models. This can spoil the result: use codec='update:int8'."
)
_COARSE_SUM = (
    "%s has a server optimizer. An adaptive one turns the rounding errors of a secure sum with a "
    "codec into large steps: leave codec out, or use FedAvgM."
)
_STEPS_AT_SERVER = (
    "%s overrides a method, so the ServerApp takes the steps of its optimizer, and their results "
    "reach the nodes uncompressed. If it only logs or saves, add checkpoint=True: the nodes then "
    "take the steps, and the codec saves more."
)

_SAMPLE = 1024
_TOLERANCE = 0.05


def comment_on_codec(name: str, settings: Settings, may_be_adaptive: bool, may_move: bool) -> None:
    """Say what the codec does to the optimizer of the strategy ``name``.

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


def is_optimizer_step(start: ArrayRecord, mean: ArrayRecord, result: ArrayRecord) -> bool:
    """Return whether a strategy has made a step of its own out of the mean of trained weights.

    That is not so if it goes on from the mean, or if the replies are changes or gradients.
    """
    models = [from_record(record) for record in (start, mean, result)]
    samples = [
        [model[name].ravel()[:: array.size // _SAMPLE | 1] for model in models]
        for name, array in models[0].items()
        if array.dtype.kind == "f" and all(np.shape(m.get(name, ())) == array.shape for m in models)
    ]
    if not samples:
        return False
    before, averaged, after = np.nan_to_num(np.hstack(samples).astype(float), posinf=0, neginf=0)
    step, norm = after - before, np.linalg.norm
    update = norm(averaged - before)
    # The second term allows for a strategy that adds the update to the model in float32.
    goes_on_from_mean = norm(after - averaged) <= _TOLERANCE * update + 1e-6 * norm(before)
    # A sum of changes that began at zero is still close to the next change, as weights would be.
    adds_mean = abs(step @ averaged) >= (1 - 1e-6) * norm(step) * norm(averaged)
    return bool(update < norm(averaged) / 2 and not (goes_on_from_mean or adds_mean))
