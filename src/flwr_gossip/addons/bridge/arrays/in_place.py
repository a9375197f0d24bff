"""Guards ``total += array`` in a project's strategy, where ``array`` is a node's placeholder.

The values stay at the node, so the real array ``total`` cannot be updated, and ``+=`` rebinds the
name to a symbolic sum. That is only correct if nothing else references the old array.
"""

from __future__ import annotations

import sys
import weakref
from types import FrameType

import numpy as np

from .sealed import TrainedModels

IN_PLACE = (
    "adds the arrays of single nodes in place to an array that has another name or a view "
    "(write total[i] = total[i] + ... instead)"
)


def expect_release(array: np.ndarray, models: TrainedModels, caller: FrameType) -> None:
    """Make the run fail unless the current line of ``caller`` frees the memory of ``array``.

    Any other reference would miss the added term. Filling the array in later would not do: nothing
    tells us whether code has read it in the meantime.
    """
    owner = array if array.base is None else array.base
    if type(owner) is not np.ndarray or owner.base is not None:  # such as a tensor's memory
        models.stop(IN_PLACE)
    withdraw_doubt = models.refusals.doubt(IN_PLACE, models.round)
    line = caller.f_code, caller.f_lineno

    def on_release() -> None:
        frame = sys._getframe(1).f_back  # the frame below weakref.finalize
        if frame and (frame.f_code, frame.f_lineno) == line:
            withdraw_doubt()

    weakref.finalize(owner, on_release)
