"""The exchange of models between clients; :class:`Exchange` publishes and mixes them."""

from __future__ import annotations

from .averaging import HalfStep, Mixed, Published
from .exchange import Exchange
from .frozen import frozen_arrays
from .mean import ReceivedModelOrder
from .mean_sums import Mean
from .metadata import ModelMetadata

__all__ = [
    "Exchange",
    "HalfStep",
    "Mean",
    "Mixed",
    "ModelMetadata",
    "Published",
    "ReceivedModelOrder",
    "frozen_arrays",
]
