"""The stateless compressor, which quantizes each published model independently.

It implements the codecs "fp16", "bf16" and "block-int8:lossy" and, without a quantizer, "none".

The rounding is stochastic, so that its errors average out. The random bits are a function of
(seed, round, slot), so that a run is reproducible.
"""

from __future__ import annotations

from functools import partial

from flwr_gossip.server_free.arrays.models import LazyModel, Model
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS, Handling

from .compressor import Base, Compressor, Encoded
from .encoding import coding_words, compress, decompress


class Direct(Compressor):
    """Sends each model independently of earlier ones."""

    def encode(
        self,
        slot: int,
        round: int,
        h: Model,
        *,
        whole: bool,
        handling: Handling = ALL_WEIGHTS,
        base: Base | None = None,
    ) -> Encoded:
        """Return the rounded model."""
        if self.quantizer is None:
            return Encoded(h, h)
        bits = coding_words(self.seed, round, slot)
        message = compress(h, self.quantizer, bits, handling=handling)
        return Encoded(message, LazyModel(partial(decompress, message)))
