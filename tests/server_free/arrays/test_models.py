"""Signatures and validation of models."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.models import (
    Model,
    TensorSpec,
    check_finite,
    check_signature,
    num_bytes,
    signature,
)
from flwr_gossip.server_free.errors import GossipError, ModelError

MODEL: Model = {
    "weight": np.zeros((2, 3), np.float32),
    "steps": np.array(4, np.int64),
    "none": np.zeros((0, 5), np.float16),
}


def test_a_signature_lists_names_shapes_and_dtypes_in_order() -> None:
    assert signature(MODEL) == (
        TensorSpec("weight", (2, 3), "float32"),
        TensorSpec("steps", (), "int64"),
        TensorSpec("none", (0, 5), "float16"),
    )
    assert num_bytes(MODEL) == 2 * 3 * 4 + 8
    assert signature({}) == ()


def test_byte_order_and_memory_layout_are_no_part_of_a_signature() -> None:
    other = {**MODEL, "weight": np.ones((3, 2), ">f4").T}
    assert signature(other) == signature(MODEL)
    check_signature(other, signature(MODEL), "it")


CHANGES: dict[str, tuple[Model, str]] = {
    "missing": ({"weight": MODEL["weight"], "steps": MODEL["steps"]}, r"\['none'\]"),
    "extra": ({**MODEL, "bias": np.zeros(1)}, r"\['bias'\]"),
    "order": (dict(reversed(MODEL.items())), "'weight'"),
    "shape": (
        {**MODEL, "weight": np.zeros((3, 2), np.float32)},
        r"'weight' of shape \(3, 2\).*expected shape \(2, 3\)",
    ),
    "dtype": (
        {**MODEL, "weight": np.zeros((2, 3))},
        "'weight' of shape .* and dtype float64, expected .* dtype float32",
    ),
    "0-d": ({**MODEL, "steps": np.array([4])}, r"'steps' of shape \(1,\)"),
    "empty": ({}, "it has 0 tensors instead of 3"),
}


@pytest.mark.parametrize("change", CHANGES)
def test_another_signature_is_an_error_that_names_the_tensor(change: str) -> None:
    model, says = CHANGES[change]
    with pytest.raises(ModelError, match=f"^node 3's model has .*{says}") as caught:
        check_signature(model, signature(MODEL), "node 3's model")
    assert isinstance(caught.value, ValueError | GossipError)
    assert "same model" in str(caught.value)


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
def test_values_that_are_not_finite_are_an_error_that_names_the_tensor(
    value: float, dtype: type
) -> None:
    bad = {**MODEL, "weight": np.array([0, value], dtype)}
    with pytest.raises(ModelError, match="node 3's model has NaN or infinite values in 'weight'"):
        check_finite(bad, "node 3's model")


def test_finite_models_pass() -> None:
    check_finite({**MODEL, "flags": np.array([True]), "large": np.array([1e308])}, "it")


@pytest.mark.parametrize("place", [0, (1 << 18) - 1, 1 << 18, -1])
def test_a_large_array_is_checked_to_its_end(place: int) -> None:
    array = np.zeros(600_001, np.float32)
    check_finite({"w": array}, "it")
    array[place] = np.inf
    with pytest.raises(ModelError, match="infinite values in 'w'"):
        check_finite({"w": array}, "it")
