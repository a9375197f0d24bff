"""Lossy compression of the models that nodes exchange."""

from __future__ import annotations

from .block_int8 import BlockInt8
from .codec import CODECS, Codec, choose_codec, coded_sizes, compressor_for
from .compressor import Base, Compressor, Encoded, base_name
from .direct import Direct
from .encoding import (
    NoBase,
    as_decoded,
    claimed_signature,
    coded_bytes,
    coding_words,
    compress,
    decompress,
    is_compressed,
)
from .half import BFloat16, Float16
from .quantizers import Quantizer, get_quantizer

__all__ = [
    "CODECS",
    "BFloat16",
    "Base",
    "BlockInt8",
    "Codec",
    "Compressor",
    "Direct",
    "Encoded",
    "Float16",
    "NoBase",
    "Quantizer",
    "as_decoded",
    "base_name",
    "choose_codec",
    "claimed_signature",
    "coded_bytes",
    "coded_sizes",
    "coding_words",
    "compress",
    "compressor_for",
    "decompress",
    "get_quantizer",
    "is_compressed",
]
