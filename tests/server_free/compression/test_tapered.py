"""Small numbers survive beside large ones, blocks get the bits they need, and zeros are exact."""

from __future__ import annotations

import zlib
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from flwr_gossip.server_free.compression import (
    Codec,
    coding_words,
    compress,
    decompress,
    deflate,
    get_quantizer,
)
from flwr_gossip.server_free.errors import WireError

INT4, INT8 = get_quantizer("tapered-int4"), get_quantizer("tapered-int8")
SHAPE = (96, 400)


def normal(size, seed=0):
    return np.random.default_rng(seed).normal(size=size).astype(np.float32)


def decades(size):
    return (10 ** np.random.default_rng(1).uniform(-3, 3, size)).astype(np.float32)


def returned(quantizer, values, round=1):
    """Return the rounded changes of much larger weights."""
    bits = coding_words(0, round, 0) if round else None
    coded = quantizer.encode(values, bits, np.full(len(values), 1e38))
    return quantizer.decode(coded, len(values), values.dtype)


def sent(codec, h, z=None):
    """Return the array that readers see, and the bits per number."""
    base = None if z is None else {"w": z}
    message = compress({"w": h}, Codec(codec).quantizer, coding_words(0, 1, 0), base)
    return decompress(message, base)["w"], 8 * message["w"].nbytes / h.size


@pytest.mark.parametrize(("quantizer", "own", "steps"), [(INT4, 1, 7), (INT8, 1 / 16, 128)])
@given(
    values=hnp.arrays(
        "f4", st.integers(0, 600), elements=st.floats(-(2.0**120), 2.0**120, width=32)
    ),
    round=st.integers(0, 9),
)
@pytest.mark.slow
def test_errors_are_within_the_stated_bounds(quantizer, own, steps, values, round):
    errors = np.abs(returned(quantizer, values, round).astype(np.float64) - values)
    peak = float(np.abs(values).max(initial=0))
    assert (errors <= 1.001 * peak / steps + 2.0**-100).all()
    assert (errors <= 1.001 * own * np.abs(values) + peak * 2.0**-120 + 2.0**-100).all()
    assert not errors[values == 0].any()


@pytest.mark.slow
@pytest.mark.parametrize(("quantizer", "gap"), [(INT4, 1), (INT8, 1 / 16)])
def test_rounding_is_unbiased_for_numbers_of_all_sizes(quantizer, gap):
    values = normal(300) * decades(300)
    mean = np.mean([returned(quantizer, values, round) for round in range(1, 401)], axis=0)
    np.testing.assert_allclose(mean, values, rtol=gap / 10)


@pytest.mark.slow
def test_the_rounding_errors_of_four_bits_are_uncorrelated():
    """Numbers share random bits, but their errors add up as if each had its own."""
    values = np.full((8, 256), 1.3, np.float32)
    values[:, 0] = 7
    decoded = np.array([returned(INT4, values.ravel(), round) for round in range(1, 1001)])
    errors = (decoded.reshape(-1, *values.shape) - values)[:, :, 1:]
    assert abs(errors.mean()) < 0.002
    for sums, terms in ((errors.sum(1), 8), (errors.sum(2), 255), (errors.sum((1, 2)), 8 * 255)):
        assert sums.var() == pytest.approx(terms * 0.3 * 0.7, rel=0.2)


@pytest.mark.parametrize(("codec", "most"), [("update:int4", 4.4), ("update:int8", 8.5)])
def test_an_ordinary_update_gets_no_further_bits(codec, most):
    z = normal(SHAPE)
    assert sent(codec, z + 0.1 * normal(SHAPE, 2), z)[1] < most


SCALES = {
    "columns": decades(400),
    "rows": decades((96, 1)),
    "both": decades(400) * decades((96, 1)),
    "each number": decades(SHAPE),
    "outliers": np.where(np.arange(400) % 100, 1, 1e4).astype(np.float32),
}


@pytest.mark.slow
@pytest.mark.parametrize("shape", [SHAPE, (-1,), (96, 16, 5, 5)])
@pytest.mark.parametrize("scales", SCALES.values(), ids=SCALES)
@pytest.mark.parametrize("order", [np.asarray, np.transpose])
def test_weights_of_different_scales_are_no_worse_off_than_ordinary_ones(shape, scales, order):
    scale = order(np.broadcast_to(scales, SHAPE)).reshape(shape)
    z = scale * normal(scale.shape, 3)
    h = z + 0.1 * scale * normal(scale.shape, 2)
    seen, bits = sent("update:int4", h, z)
    errors = ((seen - h) / (0.1 * scale)).reshape(order(np.empty(SHAPE)).shape)
    assert errors.std() < 0.17  # that of evenly spaced levels and equal scales is 0.18
    assert max(errors.std(axis=0).max(), errors.std(axis=1).max()) < 0.45
    assert bits < 11


def test_blocks_with_many_small_weights_get_more_bits_and_no_others():
    scale = np.concatenate([decades(2048), np.ones(2048, np.float32)])
    z = scale * normal(4096, 3)
    h = z + 0.01 * scale * normal(4096, 2)
    errors = np.abs((sent("update:int4", h, z)[0] - h) / (h - z))
    assert errors[:2048].max() < 0.07
    assert errors[2048:].max() > 0.5


def test_changes_as_large_as_the_weights_get_more_bits():
    h = normal(SHAPE)
    assert (sent("update:int4", h, normal(SHAPE, 2))[0] - h).std() < 0.02


def test_rare_rows_of_an_embedding_keep_their_updates_in_four_or_five_bits():
    z, rates = normal((2000, 16)), np.where(np.arange(2000) % 8, 1e-4, 0.1)[:, None]
    change = (rates * normal(z.shape, 2)).astype(np.float32)
    seen, bits = sent("update:int4", z + change, z)
    assert ((seen - z - change) / rates).std() < 0.3
    assert bits < 5


@pytest.mark.parametrize("codec", ["update:int4", "update:int8", "block-int8:lossy"])
@pytest.mark.parametrize(("count", "error"), [(30, 0), (255, 0), (256, 1 / 256), (1023, 1 / 256)])
def test_short_arrays_are_exact_or_nearly_so(codec, count, error):
    h = normal(count) * decades(count)
    np.testing.assert_allclose(sent(codec, h, 0 * h)[0], h, rtol=1.001 * error)


@pytest.mark.parametrize(("factor", "error"), [(1e-9, 2**-7), (1e6, 2**-7), (1, 2**-10)])
def test_fp16_gives_way_to_bf16_outside_its_range(factor, error):
    h = np.linspace(1, 2, 500, dtype=np.float32)
    h[7] *= factor
    seen, bits = sent("fp16", h)
    np.testing.assert_allclose(seen, h, rtol=error)
    assert bits == 16


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["update:int4", "update:int8", "choco:fp16", "choco:bf16"])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("count", [9, 1001, 40_001])
def test_a_difference_takes_pruned_weights_to_exactly_zero(codec, dtype, count):
    z, is_kept = normal(count).astype(dtype), normal(count, 3) > 0.8
    h = ((z + 0.01 * normal(count, 2)) * is_kept).astype(dtype)
    seen, _ = sent(codec, h, z)
    np.testing.assert_array_equal(seen != 0, is_kept)
    np.testing.assert_allclose(seen, h, atol=0.01)


def test_peers_with_and_without_isal_read_each_other(monkeypatch):
    values = normal(5000)
    first = INT4.encode(values, None)
    expected = INT4.decode(first, 5000, values.dtype)
    with monkeypatch.context() as patch:
        patch.setattr(deflate, "_library", zlib)
        second = INT4.encode(values, None)
        np.testing.assert_array_equal(INT4.decode(first, 5000, values.dtype), expected)
    np.testing.assert_array_equal(INT4.decode(second, 5000, values.dtype), expected)
    assert len(second) == pytest.approx(len(first), rel=0.05)


def piece(levels=bytes(256), refinements=0, rest=b""):
    packed = zlib.compress(levels, wbits=-15)
    head = bytes([0, 0, 128, 63, refinements]) + len(packed).to_bytes(4, "little")
    return head + packed + rest


@pytest.mark.parametrize(
    ("coded", "says"),
    [
        (piece()[:-1], "end 1 bytes too early"),
        (piece(rest=b"ab"), "followed by 2 bytes"),
        (piece(refinements=1), "end 128 bytes too early"),
        (piece(refinements=4), "4 refinements, above the limit of 3"),
        (piece(bytes(255)), "do not unpack to 256 bytes"),
        (piece(bytes(10**6)), "do not unpack to 256 bytes"),
        (piece()[:9] + b"\xff" * (len(piece()) - 9), "cannot be read"),
    ],
    ids=range(7),
)
def test_invalid_pieces_are_refused(coded, says):
    with pytest.raises(WireError, match=says):
        INT4.decode(np.frombuffer(coded, np.uint8), 256, np.dtype("f4"))


@pytest.mark.slow
@given(changes=st.lists(st.tuples(st.integers(0, 600), st.integers(0, 255)), max_size=4))
def test_damaged_bytes_raise_wire_errors_only(changes):
    coded = INT8.encode(normal(700), None)
    for place, byte in changes:
        coded[place] = byte
    with suppress(WireError):
        assert INT8.decode(coded, 700, np.dtype("f4")).shape == (700,)
