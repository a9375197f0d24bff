"""Mixing equals dense numpy, z = sum_r W[s, r] h[r], for each tensor and dtype."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays.mixing import Mixture, mix, rotated_sums
from flwr_gossip.server_free.arrays.models import Model, signature
from flwr_gossip.server_free.arrays.roles import Role, Roles
from flwr_gossip.server_free.errors import ModelError

shapes = hnp.array_shapes(min_dims=0, max_dims=3, min_side=0, max_side=4)


def models_like(shape: tuple[int, ...], k: int, seed: int) -> dict[int, Model]:
    rng = np.random.default_rng(seed)
    return {slot: {"w": np.asarray(rng.normal(size=shape))} for slot in range(k)}


def single(value: object, dtype: str, name: str = "w") -> Model:
    return {name: np.array(value, dtype)}


@given(k=st.integers(1, 9), shape=shapes, seed=st.integers(0, 1000))
def test_mixing_all_slots_is_the_matrix_product(k: int, shape: tuple[int, ...], seed: int) -> None:
    models = models_like(shape, k, seed)
    topology = topologies.exponential(k)
    stacked = np.stack([models[slot]["w"] for slot in range(k)])
    expected = np.tensordot(topology.matrix(1), stacked, axes=1)
    for slot in range(k):
        row = topology.weights(slot, 1)
        mixed = mix({r: models[r] for r in row}, row, local_slot=slot)["w"]
        assert isinstance(mixed, np.ndarray)
        assert (mixed.shape, mixed.dtype) == (shape, np.float64)
        np.testing.assert_allclose(mixed, expected[slot], rtol=1e-13, atol=1e-13)


@given(k=st.integers(1, 9), seed=st.integers(0, 1000), data=st.data())
def test_the_order_of_arrival_changes_no_bit(k: int, seed: int, data: st.DataObject) -> None:
    rng = np.random.default_rng(seed)
    models = {
        slot: {"a": rng.normal(size=7).astype("f4"), "b": rng.normal(size=7)} for slot in range(k)
    }
    weights = dict(enumerate(rng.dirichlet(np.ones(k)).tolist()))
    order = data.draw(st.permutations(range(k)))
    expected = mix(models, weights, local_slot=0)
    for other in (order, order[::-1]):
        mixed = mix({s: models[s] for s in order}, {s: weights[s] for s in other}, local_slot=0)
        assert all(mixed[name].tobytes() == expected[name].tobytes() for name in expected)


# --- dtypes and shapes ------------------------------------------------------------------------


def test_half_precision_accumulates_in_single() -> None:
    # In float16 1 + 1/2048 is 1: added one by one, the small terms would be lost.
    models = {0: single([1.0], "f2")} | {slot: single([2**-10], "f2") for slot in range(1, 33)}
    mixed = mix(models, dict.fromkeys(models, 1 / 33), local_slot=0)["w"]
    assert mixed.dtype == np.float16
    assert mixed[0] == np.float16((1 + 32 * 2**-10) / 33)
    big = {0: single([60000.0], "f2"), 1: single([60000.0], "f2")}
    assert mix(big, {0: 0.5, 1: 0.5}, local_slot=0)["w"][0] == np.float16(60000.0)


def test_float32_stays_float32_and_float64_keeps_its_digits() -> None:
    fine = 1 + 2.0**-50
    models = {slot: {"s": np.ones(2, "f4"), "d": np.full(2, fine)} for slot in range(2)}
    mixed = mix(models, {0: 0.5, 1: 0.5}, local_slot=0)
    assert [mixed[name].dtype.name for name in ("s", "d")] == ["float32", "float64"]
    assert mixed["d"].tolist() == [fine, fine]


@pytest.mark.parametrize("dtype", ["bool", "uint8", "int32", "int64"])
def test_integers_come_from_the_own_slot(dtype: str) -> None:
    models = {slot: single([slot == 1, 0], dtype) for slot in (0, 1, 2)}
    mixed = mix(models, dict.fromkeys(models, 1 / 3), local_slot=1)["w"]
    assert mixed.dtype == np.dtype(dtype)
    assert mixed.tolist() == [1, 0]


def test_without_the_own_model_integers_come_from_the_lowest_slot() -> None:
    models = {slot: single(slot, "int64") for slot in (7, 3, 5)}
    assert mix(models, dict.fromkeys(models, 1 / 3), local_slot=4)["w"] == 3
    for own, expected in ((4, 3), (5, 5)):
        mixture = Mixture(own)
        for slot, model in models.items():
            mixture.add(slot, model, 1 / 3)
        assert mixture.finish()["w"] == expected


def test_integers_are_kept_even_if_the_own_weight_is_zero() -> None:
    models = {slot: {"x": np.array([1.0 * slot]), "n": np.array(slot)} for slot in (1, 2)}
    mixed = mix(models, {1: 1.0, 2: 0.0}, local_slot=2)
    assert (mixed["x"].tolist(), mixed["n"].tolist()) == ([1.0], 2)


@pytest.mark.parametrize("shape", [(), (0,), (3, 0, 2), (1,), (2, 3)])
@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "int64", "bool"])
@pytest.mark.parametrize("k", [1, 3])
def test_shapes_stay(shape: tuple[int, ...], dtype: str, k: int) -> None:
    models = {slot: {"w": np.ones(shape, dtype)} for slot in range(k)}
    mixed = mix(models, dict.fromkeys(models, 1 / k), local_slot=0)
    assert all(isinstance(array, np.ndarray) for array in mixed.values())
    assert signature(mixed) == signature(models[0])
    np.testing.assert_allclose(mixed["w"].astype(float), 1.0)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "int64", "bool"])
def test_inputs_are_neither_changed_nor_returned(dtype: str) -> None:
    arrays = [np.ones(3, dtype), np.zeros(3, dtype)]
    for array in arrays:
        array.flags.writeable = False  # a change would raise
    for slots in ([0], [0, 1]):
        models = {slot: {"w": arrays[slot]} for slot in slots}
        mixed = mix(models, dict.fromkeys(slots, 1 / len(slots)), local_slot=0)["w"]
        mixed[...] = 1
        assert not any(np.shares_memory(mixed, array) for array in arrays)


def test_other_byte_orders_and_layouts_mix_by_value() -> None:
    models = {0: single([1.0, 2.0], ">f8"), 1: {"w": np.array([[3.0, 9.0], [5.0, 9.0]])[:, 0]}}
    assert mix(models, {0: 0.5, 1: 0.5}, local_slot=0)["w"].tolist() == [2.0, 3.5]


# --- tensors and slots that are missing -------------------------------------------------------


def test_a_tensor_that_some_lack_is_averaged_over_those_that_have_it() -> None:
    models = {
        0: {"w": np.array([0.0])},
        1: {"w": np.array([4.0]), "m": np.array([10.0]), "n": np.array(1)},
        2: {"w": np.array([8.0]), "m": np.array([20.0]), "n": np.array(2)},
    }
    mixed = mix(models, {0: 0.5, 1: 0.125, 2: 0.375}, local_slot=0)
    assert list(mixed) == ["w", "m", "n"]
    assert [mixed[name].tolist() for name in mixed] == [[3.5], [17.5], 1]


def test_names_come_in_the_order_of_the_own_model() -> None:
    models = {0: {"b": np.ones(1), "a": np.ones(1)}, 1: {"a": np.ones(1), "b": np.ones(1)}}
    assert list(mix(models, {0: 0.5, 1: 0.5}, local_slot=1)) == ["a", "b"]
    assert list(mix(models, {0: 0.5, 1: 0.5}, local_slot=9)) == ["b", "a"]


@pytest.mark.parametrize("order", ["CF", "FC", "FF"])
def test_large_arrays_in_any_memory_order(order: str) -> None:
    models = {i: {"w": np.full((200, 300), i + 1.0, order=o)} for i, o in enumerate(order)}
    assert (mix(models, {0: 0.5, 1: 0.5}, local_slot=0)["w"] == 1.5).all()


def test_the_own_slot_gets_the_weight_of_missing_models() -> None:
    models = {0: single(1.0, "f8"), 2: single(9.0, "f8")}
    assert mix(models, {0: 0.25, 2: 0.5}, local_slot=0)["w"] == 0.5 * 1.0 + 0.5 * 9.0
    assert mix(models, {0: 0.0, 2: 0.0}, local_slot=2)["w"] == 9.0


def test_without_the_own_model_the_others_share_the_weight_of_missing_ones() -> None:
    models = {0: single(1.0, "f8"), 2: single(9.0, "f8")}
    assert mix(models, {0: 0.25, 2: 0.25}, local_slot=1)["w"] == 5.0


@pytest.mark.parametrize(
    ("slots", "weights"), [([], {}), ([0, 1], {0: 1.0}), ([0], {0: 0.5, 1: 0.5})]
)
def test_models_and_weights_must_be_of_the_same_slots(
    slots: list[int], weights: dict[int, float]
) -> None:
    with pytest.raises(ModelError) as caught:
        mix({slot: single(1.0, "f4") for slot in slots}, weights, local_slot=0)
    assert str(slots) in str(caught.value)
    assert str(list(weights)) in str(caught.value)


@pytest.mark.parametrize(
    ("count", "shape", "dtype"),
    [(3, (2, 20_000), "f4"), (200, (170,), "f4"), (9, (), "f2"), (9, (5,), "c8"), (11, (5,), "i8")],
)
def test_sums_in_turn_have_the_bits_of_mixtures(count: int, shape: tuple, dtype: str) -> None:
    rng = np.random.default_rng(0)
    arrays = [np.asarray(rng.normal(0, 50, shape), dtype) for _ in range(count)]
    sums = rotated_sums(arrays)
    for own in (0, 1, count - 1):
        mixture = Mixture(own, roles=Roles({"w": Role.WEIGHTS}))
        for slot in np.roll(range(count), -own):
            mixture.add(slot, {"w": arrays[slot]}, 1 / count)
        assert sums[own].tobytes() == mixture.finish()["w"].tobytes()


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
def test_a_mean_by_number_has_the_same_bits_whole_and_in_slices(dtype):
    arrays = np.random.default_rng(0).normal(size=(5, 40_000)).astype(dtype)
    arrays[0, :3] = -np.inf, -0.0, np.finfo(dtype).max
    arrays[:, :1000] = arrays[0, :1000]
    arrays[:3, :2000] = arrays[0, :2000]
    weights = [0.1, 0.3, 0.05, 0.2, 0.15]

    def mean(terms):
        mixture = Mixture(0, local_gets_rest=False, by_number=True)
        for slot, term in enumerate(terms):
            mixture.add(slot, {"w": term}, weights[slot])
        return mixture.finish()["w"]

    whole = mean(arrays)
    slices = [mean(part) for part in np.split(arrays, [500, 1500], axis=1)]
    assert whole.tobytes() == np.concatenate(slices).tobytes()
    assert whole[:1000].tobytes() == arrays[0, :1000].tobytes()
    right = np.average(arrays[:, 3:], axis=0, weights=weights)
    np.testing.assert_allclose(whole[3:], right, rtol=0, atol=8 * np.finfo(dtype).eps)


@pytest.mark.parametrize("by_number", [False, True])
@pytest.mark.parametrize("kind", [np.float32, np.float16, np.asarray])
def test_scalars_are_averaged_like_arrays(kind, by_number):
    mixture = Mixture(0, by_number=by_number)
    for slot, value in enumerate([1.0, 4.0]):
        mixture.add(slot, {"scale": kind(value)}, 0.5)
    assert mixture.finish()["scale"] == 2.5
