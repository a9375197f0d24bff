"""A client's model exchange: :class:`Exchange` publishes its models and mixes its neighbours'."""

from __future__ import annotations

from .averaging import HalfStep, Mixed, Published
from .exchange import Exchange
from .frozen import frozen_arrays
from .metadata import ModelMetadata

__all__ = [
    "Exchange",
    "HalfStep",
    "Mixed",
    "ModelMetadata",
    "Published",
    "frozen_arrays",
]
