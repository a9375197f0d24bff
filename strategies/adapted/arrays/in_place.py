"""Follows a real array to which ``+=`` has added the array of a node."""

from __future__ import annotations

import weakref

import numpy as np

from .sealed import TrainedModels

IN_PLACE = (
    "adds the arrays of single nodes to an array in place (write total = total + ... instead)"
)


class ReplacedArray:
    """The caller of ``+=`` goes on with a sum, and any other holder of the array misses the term.

    So the array is filled with NaN, and the run stops unless it is seen to be gone, or gets the
    numbers of the sum.
    """

    def __init__(self, array: np.ndarray, models: TrainedModels) -> None:
        # A view may be gone while code still holds the array that it is a part of.
        self._array = weakref.ref(array) if array.base is None else lambda: array
        self.withdraw_doubt = models.refusals.doubt(IN_PLACE, models.round)
        array.fill(np.nan)

    def get(self) -> np.ndarray | None:
        """Return the array, if code still holds it."""
        return self._array()
