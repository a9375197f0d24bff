"""What a codec must not round, and what it must not accept."""

import zlib

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS, Handling
from flwr_gossip.server_free.arrays.serialization import MAX_DIMENSIONS
from flwr_gossip.server_free.compression import (
    Base,
    Codec,
    coded_bytes,
    compress,
    compressor_for,
    decompress,
    get_quantizer,
)
from flwr_gossip.server_free.compression.choco import with_residual
from flwr_gossip.server_free.compression.deflate import inflate
from flwr_gossip.server_free.compression.encoding import as_decoded, coding_words
from flwr_gossip.server_free.errors import (
    ModelError,
    WireError,
)

OLD, NEW, OTHER = np.random.default_rng(0).normal(size=(3, 512)).astype(np.float32)


def sent(h, base, **handling):
    codec, base = compressor_for(Codec("update:int8"), 0, dict), base and Base("b", base)
    message = codec.encode(0, 1, h, whole=True, handling=Handling(**handling), base=base).message
    return codec.decode(0, 1, message, base)


@pytest.mark.parametrize(
    "base", [{"a": OLD, "b": OLD}, {"a": OLD, "b": OTHER}, {"a": OLD}, {"b": OLD}, None]
)
def test_tied_arrays_stay_equal_whatever_their_base_is(base):
    found = sent({"a": NEW, "b": NEW}, base, tied={"b": "a"})
    assert np.array_equal(found["a"], found["b"])
    np.testing.assert_allclose(found["a"], NEW, atol=0.5)


def test_pruned_weights_arrive_as_zeros():
    h = np.where(OTHER > 0, 0, OLD + 1e-4 * NEW)
    found = sent({"w": h}, {"w": OLD})["w"]
    assert np.array_equal(found == 0, h == 0)
    np.testing.assert_allclose(found, h, atol=1e-5)


def test_numbers_beyond_a_format_travel_exactly_or_are_an_error():
    huge, bf16 = np.full(512, 1e300), get_quantizer("bf16")
    message = compress({"v": huge}, bf16, handling=Handling(fragile=frozenset("v")))
    assert np.array_equal(decompress(message)["v"], huge)
    with pytest.raises(ModelError, match="maximum of the codec"):
        as_decoded("w", huge[None], 0 * huge, bf16, [coding_words(0, 1, 0)])


def test_a_residual_that_is_lost_or_unfit_changes_nothing():
    for h, copy in [({}, {"w": OLD}), ({"w": OLD}, {}), ({"w": OLD[:1]}, {"w": OLD})]:
        assert with_residual({"w": NEW}, h, copy)["w"] is NEW


def test_deflated_numbers_without_an_end_are_refused():
    packer = zlib.compressobj(wbits=-9)
    packed = packer.compress(bytes(8)) + packer.flush(zlib.Z_SYNC_FLUSH)
    with pytest.raises(WireError, match="do not unpack"):
        inflate(np.frombuffer(packed, np.uint8), 8)


@pytest.mark.skipif(np.__version__.startswith("1."), reason="numpy 1 has no such arrays")
def test_an_array_with_more_dimensions_than_a_reader_accepts_is_not_compressed():
    deep = NEW.reshape(-1, *[1] * MAX_DIMENSIONS)
    assert np.array_equal(compress({"w": deep}, get_quantizer("bf16"))["w"], deep)


def test_pruned_weights_do_not_coarsen_the_changes_of_the_others():
    h = np.where(OTHER > 0, 0, OLD + 1e-4 * NEW)
    message = compress({"w": h}, get_quantizer("block-int8"), base={"w": OLD})
    assert message["w"].nbytes < h.nbytes / 2
    np.testing.assert_allclose(decompress(message, {"w": OLD})["w"], h, atol=1e-5)


@pytest.mark.parametrize("codec", ["bf16", "fp16", "choco:bf16", "choco:fp16"])
@pytest.mark.parametrize("scale", [1.0, 1e6])  # fp16 gives way to bf16 for large numbers
def test_only_choco_rounds_arrays_of_up_to_64_numbers(codec, scale):
    numbers = scale * np.random.default_rng(0).normal(size=65)
    model = {"small": numbers[:64].reshape(8, 8), "large": numbers, "one": np.array(scale / 3)}
    zeros = {name: np.zeros_like(one) for name, one in model.items()}
    encoded = compressor_for(Codec(codec), 0, lambda: zeros).encode(
        0, 1, model, whole=False, handling=ALL_WEIGHTS, base=Base("initial", zeros)
    )
    exact = {name for name in model if np.array_equal(encoded.decoded[name], model[name])}
    assert exact == (set() if codec.startswith("choco") else {"small", "one"})
    sent = sum(one.nbytes for one in encoded.message.values())
    assert sent == coded_bytes(model, Codec(codec).quantizer)


@pytest.mark.parametrize("codec", ["bf16", "fp16"])
@pytest.mark.parametrize(
    ("initial", "h"),
    [
        (np.full(512, np.nan, np.float32), NEW),
        (np.full(512, np.inf, np.float32), NEW),
        (np.full(512, -3e38, np.float32), np.float32(3e38) * np.sign(NEW)),
        (OLD.astype(np.float64), OLD + 1e-3 * NEW),
        (OLD[:100], NEW),
        (OLD, 1e-3 * NEW),
    ],
    ids=["NaN", "infinite", "overflow", "other dtype", "other shape", "a gradient"],
)
def test_an_array_is_rounded_itself_if_the_initial_one_is_of_no_use(codec, initial, h):
    compressor, base = compressor_for(Codec(codec), 0, dict), Base("initial", {"w": initial})
    message = compressor.encode(0, 1, {"w": h}, whole=True, handling=ALL_WEIGHTS, base=base).message
    assert message["w"].nbytes == h.nbytes / 2
    np.testing.assert_allclose(compressor.decode(0, 1, message, base)["w"], h, rtol=0.008)


def test_a_change_beyond_the_range_of_fp16_arrives():
    initial, change = 1e7 * OLD, 1e5 * NEW
    compressor, base = compressor_for(Codec("fp16"), 0, dict), Base("initial", {"w": initial})
    decoded = compressor.encode(
        0, 1, {"w": initial + change}, whole=True, handling=ALL_WEIGHTS, base=base
    ).decoded
    np.testing.assert_allclose(decoded["w"] - initial, change, rtol=0.008, atol=4)
