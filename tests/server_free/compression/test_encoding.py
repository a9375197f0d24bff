"""Compressed models keep names, shapes and dtypes, and invalid descriptions are rejected."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from flwr_gossip.server_free.arrays import serialization as codecs
from flwr_gossip.server_free.arrays.models import Model, num_bytes, signature, with_metadata
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS
from flwr_gossip.server_free.compression import (
    Base,
    Direct,
    NoBase,
    compress,
    decompress,
    get_quantizer,
)
from flwr_gossip.server_free.compression.encoding import COMPRESSION, as_decoded, coding_words
from flwr_gossip.server_free.errors import ModelError, WireError
from flwr_gossip.server_free.support.rng import random_words
from support.texts import texts

NAMES = ["fp16", "bf16", "block-int8", "tapered-int8"]
arrays = st.sampled_from(
    ["bool", "int8", "int64", "uint16", "float16", "float32", "float64"]
).flatmap(
    lambda dtype: hnp.arrays(
        np.dtype(dtype),
        hnp.array_shapes(min_dims=0, max_dims=4, min_side=0, max_side=7),
        elements=st.floats(-1000, 1000, width=16) if dtype.startswith("float") else None,
    )
)
models = st.dictionaries(texts(), arrays, max_size=5)


def on_the_wire(message: Model) -> Model:
    return codecs.decode(codecs.encode(message, 64))


@pytest.mark.slow
@given(model=models, name=st.sampled_from(NAMES), at_random=st.booleans())
def test_names_shapes_and_dtypes_survive_compression(
    model: Model, name: str, at_random: bool
) -> None:
    bits = random_words(1, 2, "test") if at_random else None
    message = compress(model, get_quantizer(name), bits)
    back = decompress(on_the_wire(message))
    assert signature(back) == signature(model)
    for key, array in model.items():
        if array.dtype.kind == "f":
            peak = np.abs(array).max(initial=0.0)
            np.testing.assert_allclose(back[key], array, atol=peak / 60, rtol=0)
        else:
            np.testing.assert_array_equal(back[key], array)


@pytest.mark.parametrize("name", NAMES)
def test_readers_see_what_the_writer_sees_bit_for_bit(name: str) -> None:
    model = {"w": np.random.default_rng(0).normal(size=(40, 50)).astype(np.float32).T}
    message = compress(model, get_quantizer(name), random_words(1, 2, "test"))
    np.testing.assert_array_equal(decompress(on_the_wire(message))["w"], decompress(message)["w"])


def test_a_tensor_that_would_not_shrink_is_not_compressed() -> None:
    model = {"half": np.array([0.1], np.float16), "scalar": np.array(0.1, np.float32)}
    assert compress(model, get_quantizer("bf16"))["half"] is model["half"]
    assert compress(model, get_quantizer("block-int8"))["scalar"] is model["scalar"]
    assert decompress(compress(model, get_quantizer("bf16")))["half"] == model["half"]


def test_compressed_models_have_the_stated_size() -> None:
    model = {"w": np.zeros((1000, 256), np.float32)}
    for name, share in (("fp16", 2.0), ("bf16", 2.0), ("block-int8", 256 / 65)):
        assert num_bytes(compress(model, get_quantizer(name))) == pytest.approx(
            1_024_000 / share, rel=1e-3
        )


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_a_difference_is_added_to_the_base(name: str, dtype: str) -> None:
    rng = np.random.default_rng(0)
    base = {"w": rng.normal(size=600).astype(dtype), "n": np.arange(2)}
    model = {"w": (base["w"] + rng.normal(size=600) * 1e-3).astype(dtype), "n": np.arange(1, 3)}
    if dtype == "float16" and "int8" not in name:
        pytest.skip("would not get smaller")
    message = on_the_wire(compress(model, get_quantizer(name), base=base))
    back = decompress(message, base)
    # As exact as the small difference, not as the large numbers.
    atol = 4e-3 / 127 if dtype != "float16" else 2e-3
    np.testing.assert_allclose(back["w"], model["w"], atol=atol, rtol=0)
    np.testing.assert_array_equal(back["n"], model["n"])
    for other in (None, {}, {"w": base["w"][:-1]}, {"w": base["w"].astype(np.longdouble)}):
        with pytest.raises(NoBase, match="'w'"):
            decompress(message, other)


def test_too_large_numbers_are_refused() -> None:
    with pytest.raises(ModelError, match=r"'layer' has numbers above 3\.38e38"):
        compress({"layer": np.array([1e39, 0.0])}, get_quantizer("fp16"))


def test_plain_models_pass_through() -> None:
    model = {"w": np.ones(3)}
    assert Direct().encode(0, 1, model, whole=False, handling=ALL_WEIGHTS, base=None) == (
        model,
        model,
        {},
    )
    assert Direct().decode(0, 1, model) is model


def test_rounding_depends_on_seed_round_and_slot_only() -> None:
    model = {"w": np.random.default_rng(0).normal(size=500)}

    def message(seed: int, slot: int, round: int) -> bytes:
        coder = Direct(get_quantizer("bf16"), seed)
        return coder.encode(
            slot, round, model, whole=True, handling=ALL_WEIGHTS, base=Base("initial", {})
        )[0]["w"].tobytes()

    assert message(1, 2, 3) == message(1, 2, 3)
    assert len({message(1, 2, 3), message(0, 2, 3), message(1, 0, 3), message(1, 2, 0)}) == 4


def test_readers_of_one_message_share_its_decompressed_model() -> None:
    message = on_the_wire(compress({"w": np.ones(300)}, get_quantizer("bf16")))
    first, second = Direct().decode(0, 1, message), Direct().decode(0, 1, message)
    assert first is second
    with pytest.raises(ValueError, match="read-only"):
        first["w"][0] = 2


def described(text: Any, **tensors: np.ndarray) -> Model:
    return with_metadata(
        tensors, **{COMPRESSION: text if isinstance(text, str) else json.dumps(text)}
    )


W = np.zeros(4, np.uint16)


@pytest.mark.parametrize(
    ("model", "says"),
    [
        (described(""), "cannot be read"),
        (described("[" * 100_000), "cannot be read"),
        (described({}, w=W), "cannot be read"),
        (described([], w=W), "describes 0 tensors but has 1"),
        (described([7], w=W), "cannot be read"),
        (described([[1, "float32", [4]]], w=W), "cannot be read"),
        (described([["bf16", "float32"]], w=W), "cannot be read"),
        (described([["zip", "float32", [4]]], w=W), "must be one of .*, got 'zip'"),
        (described([["bf16", "object", [4]]], w=W), "dtypes .*, got 'object'"),
        (described([["bf16", "float32", [-4]]], w=W), "impossible shape"),
        (described([["bf16", "float32", [2**62, 0]]], w=W), "impossible shape"),
        (described([["bf16", "float32", [True] * 4]], w=W), "cannot be read: Expected `int`"),
        (described([["bf16", "float32", [1] * 33]], w=W), "impossible shape"),
        (described([["bf16", "float64", [2**40]]], w=W), r"'w' of shape \(1099511627776,\)"),
        (described([["bf16", "float32", [4]]], w=W.astype(np.float32)), "expected about"),
        (described([["bf16", "float32", [4]]], w=W.reshape(2, 2)), "expected about"),
        (described([["bf16", "float32", [4], -1]], w=W), "mask of -1 bytes"),
        (described([["bf16", "float32", [4], 9]], w=W.view(np.uint8)), "expected about"),
        (described([["bf16", "float32", [3], 2]], w=W), "expected about"),
        (described([["bf16", "float32", [3], 2]], w=W.view(np.uint8)), "compressed numbers"),
        (described([["tapered-int4", "float32", [2**40]]], w=W.view(np.uint8)), "expected about"),
        (described([["+bf16", "float32", [4]]], w=W), "previous model is missing"),
    ],
)
def test_invalid_descriptions_are_refused(model: Model, says: str) -> None:
    with pytest.raises(WireError, match=says):
        decompress(model)


entries = st.none() | st.tuples(
    st.sampled_from(["bf16", "fp16", "block-int8", "+bf16", "+tapered-int4", "", "zip"]),
    st.sampled_from(["float16", "float32", "float64", "int8", ""]),
    st.lists(st.integers(-2, 2**64), max_size=3) | st.just([4]) | st.just([8]),
)


@settings(max_examples=500)
@given(
    text=st.lists(entries, max_size=2)
    | texts(max_size=20)
    | st.recursive(st.none() | st.integers() | texts(max_size=4), st.lists, max_leaves=6),
    raw=st.binary(max_size=24),
    dtype=st.sampled_from(["uint8", "<u2", "<f2"]),
)
@pytest.mark.slow
def test_random_descriptions_raise_wire_errors_only(text: Any, raw: bytes, dtype: str) -> None:
    array = np.frombuffer(raw[: len(raw) // 2 * 2], dtype)
    try:
        with np.errstate(all="ignore"):
            decompress(described(text, w=array), {"w": np.zeros(4, np.float32)})
    except WireError:
        return


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_many_models_at_once_are_rounded_like_single_ones(name: str, dtype: str) -> None:
    rng, quantizer = np.random.default_rng(0), get_quantizer(name)
    sizes = (1, 0, 7, 256, 40_001, 300)
    tensors = {str(size): rng.normal(size=(3, size)).astype(dtype) for size in sizes}
    for rows in tensors.values():  # so that the rows need different formats
        rows[1] *= np.logspace(-9, 0, rows.shape[1])
        rows[2] = np.sign(rows[2]) + rows[2] / 8
        rows[0, ::5] = 0  # pruned
    # Only the first row is near the initial model.
    initial = {
        key: rows[0] + rng.normal(size=rows.shape[1]).astype(dtype) / 100
        for key, rows in tensors.items()
    }
    streams = [coding_words(5, 2, slot) for slot in range(3)]
    together = {
        key: as_decoded(key, rows, initial[key], quantizer, streams)
        for key, rows in tensors.items()
    }
    for slot in range(3):
        model = {key: rows[slot] for key, rows in tensors.items()}
        seen = (
            Direct(quantizer, 5)
            .encode(slot, 2, model, whole=True, handling=ALL_WEIGHTS, base=Base("initial", initial))
            .decoded
        )
        for key, rows in together.items():
            np.testing.assert_array_equal(rows[slot], seen[key])
