"""The contract of a compressor, for every codec."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.models import content_digest, raw_metadata_of
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS
from flwr_gossip.server_free.arrays.serialization import decode, encode
from flwr_gossip.server_free.compression import CODECS, Base, Codec, base_name, compressor_for

START = {"w": np.random.default_rng(0).normal(size=2048).astype(np.float32), "n": np.array(0)}
TRAINED = {"w": np.float32(0.9) * START["w"], "n": np.array(1)}


@pytest.mark.parametrize("codec", CODECS)
def test_a_reader_decodes_what_the_writer_has_seen(codec: str) -> None:
    writer, reader = (compressor_for(Codec(codec), 1, lambda: START) for _ in range(2))
    base = Base("start", START) if writer.needs_base or Codec(codec).rounds_models else None
    encoded = writer.encode(0, 1, TRAINED, whole=False, handling=ALL_WEIGHTS, base=base)
    message = decode(encode(encoded.message))
    assert raw_metadata_of(message) == raw_metadata_of(encoded.message)
    assert base_name(message) == ("start" if base else None)
    decoded = reader.decode(0, 1, message, base)
    assert content_digest(decoded) == content_digest(encoded.decoded)
    np.testing.assert_allclose(decoded["w"], TRAINED["w"], atol=0.1)
    assert (encoded.decoded is TRAINED) == (writer.quantizer is None)
    assert bool(encoded.residual) == writer.feeds_back


def test_an_update_can_be_read_after_the_codec_has_changed() -> None:
    writer, reader = (compressor_for(Codec(one), 1, dict) for one in ("update:int8", "none"))
    base = Base("start", START)
    encoded = writer.encode(0, 1, TRAINED, whole=True, handling=ALL_WEIGHTS, base=base)
    decoded = reader.decode(0, 1, encoded.message, base)
    assert content_digest(decoded) == content_digest(encoded.decoded)
