"""A client's model exchange: :class:`Exchange` publishes its models and mixes its neighbours'."""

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
