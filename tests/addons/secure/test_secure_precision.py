"""A masked mean is as precise as a plain one, and hardly larger."""

import numpy as np
import pytest

from flwr_gossip.addons.secure.masks import SECRET_BYTES, WORD_BYTES, added_up
from flwr_gossip.addons.secure.messages import Part, SumMessage, from_model, to_model
from flwr_gossip.addons.secure.pooling import Bodies, open_mean, survey_of
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.server_free.arrays.layouts import MAX_ARRAYS
from flwr_gossip.server_free.arrays.roles import Roles, find_roles
from flwr_gossip.server_free.compression.quantizers import TAPERED_INT4, TAPERED_INT8
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.sections.secure_sums import Masks, Secure
from flwr_gossip.server_free.support.rng import random_words

SIZE = 100_000


def masked_mean(start, arrays, weights, update_bits=0):
    """Return the mean and its bits for each number; a ``start`` of None is no common one."""
    base = StartModel.unknown({"w": arrays[0]}) if start is None else StartModel({"w": start})
    members = [(node, {"w": array}, weights[node]) for node, array in enumerate(arrays)]
    roles = find_roles(base.model, {})
    options = ExchangeOptions(roles=roles, secure=Secure(count_key="n", update_bits=update_bits))
    mean = open_mean(base, lambda: members, len(members), options, 1)["w"]
    surveys = [base.survey(model, weight, update_bits, roles) for _, model, weight in members]
    scale = base.scale(list(map(sum, zip(*surveys, strict=True))), len(members), update_bits, roles)
    return mean, sum(bits * length for bits, length in scale.places()[0].items()) / mean.size


def assert_precise(start, arrays, weights):
    """Allow each number the bound for the rounding errors of a plain sum; return its bits."""
    mean, bits = masked_mean(start, arrays, weights)
    shares = np.array(weights, np.longdouble) / np.sum(weights, dtype=np.longdouble)
    terms = np.array(arrays) * shares[:, None]
    limits = np.finfo(mean.dtype)
    allowed = limits.eps * np.abs(terms).sum(axis=0) + limits.smallest_subnormal
    if start is not None and limits.bits <= 32:  # a light member must not use a finer grid
        allowed += limits.eps / 8 * np.minimum(np.abs(start), np.abs(arrays).max(axis=0))
    assert mean.dtype == arrays[0].dtype
    assert (np.abs(mean - terms.sum(axis=0)) / allowed).max() <= 2 + min(len(arrays), 64) / 2
    assert not mean[~np.any(arrays, axis=0)].any()
    return bits


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("start", ["none", "zero", "alike", "unrelated", "shuffled"])
@pytest.mark.parametrize("weights", [[1, 1], [0.3, 0, 1e-3, 0.7, 1e3]])
def test_numbers_from_a_millionth_to_a_million(dtype, start, weights):
    rng = np.random.default_rng(0)
    sizes = np.geomspace(1e-6, 1e6, SIZE)
    alike, *arrays = (sizes * rng.normal(size=(1 + len(weights), SIZE))).astype(dtype)
    starts = {
        "none": None,
        "zero": 0 * alike,
        "alike": alike,
        "unrelated": rng.normal(size=SIZE).astype(dtype),
        "shuffled": rng.permutation(alike),
    }
    assert_precise(starts[start], arrays, weights)


UPDATES = {
    "step": lambda z, noise: z + noise / 100,
    "outlier": lambda z, noise: np.append(3e5, (z + noise / 100)[1:]),
    "decay": lambda z, noise: z * np.geomspace(1e-30, 1, z.size) * (1 + noise / 10),
    "one vanishes": lambda z, noise: np.append(1e-20, (z + noise / 100)[1:]),
    "pruning": lambda z, noise: (z + noise / 100) * (np.abs(z) > 1),
    "gradient": lambda z, noise: 1e-7 * noise,
}


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64", "complex64"])
@pytest.mark.parametrize("update", UPDATES)
def test_kinds_of_updates(dtype, update):
    rng = np.random.default_rng(0)
    start, *noises = rng.normal(size=(4, 40_000))
    factor = {"float16": 0.1, "complex64": 1 + 2j}.get(dtype, 1)
    arrays = [(factor * UPDATES[update](start, noise)).astype(dtype) for noise in noises]
    assert_precise((factor * start).astype(dtype), arrays, [10, 25, 17])


@pytest.mark.parametrize(("change", "most_bits"), [(0.01, 32.1), (1.0, 34)])
@pytest.mark.parametrize("size", [4, 32])
def test_an_ordinary_network_takes_about_32_bits(change, most_bits, size):
    start, *noises = np.random.default_rng(0).standard_normal((1 + size, SIZE), np.float32) / 20
    arrays = [start + change * noise for noise in noises]
    assert assert_precise(start, arrays, list(range(100, 100 + size))) < most_bits


def test_dead_weights_make_only_themselves_larger():
    start, *noises = np.random.default_rng(0).standard_normal((4, SIZE), np.float32)
    start[::100] *= 1e-30
    assert assert_precise(start, [start * (1 + noise / 100) for noise in noises], [1, 2, 3]) < 34


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("weights", [[1e-9, 1e-9, 3e-9], [1e15, 1, 1e9]])
@pytest.mark.parametrize("size", [1, 2000])
def test_numbers_near_the_limits_of_their_dtype(dtype, weights, size):
    limits = np.finfo(dtype)
    extremes = np.array(
        [limits.max, limits.min, limits.tiny, limits.smallest_subnormal, 0, 1], dtype
    )
    for numbers in (extremes, extremes[2:5]):
        array = np.tile(numbers, size)
        for start in (None, -array, np.roll(array, 1), np.where(array == 0, limits.tiny, array)):
            assert_precise(start, [array] * 3, weights)


@pytest.mark.slow
def test_the_largest_group():
    rng = np.random.default_rng(0)
    start, *arrays = np.geomspace(1e-6, 1e6, 20) * rng.uniform(1, 2, (4097, 20))
    assert_precise(start, arrays, [1.0] * 4096)


@pytest.mark.parametrize("start", [None, np.float32([-np.inf, -np.inf, 0, 0, np.inf])])
def test_an_infinity_at_any_member_is_in_the_mean(start):
    arrays = np.float32([[-np.inf, 1, -np.inf, 1e-9, 2], [-np.inf, 3, 5, 1e-9, np.inf]])
    mean, _ = masked_mean(start, list(arrays), [1, 1])
    np.testing.assert_array_equal(mean, arrays.mean(axis=0))


@pytest.mark.parametrize(
    ("update_bits", "size", "bits"), [(4, 3, 8), (4, 5, 8), (4, 12, 16), (8, 3, 16), (8, 32, 16)]
)
@pytest.mark.parametrize("outlier", [0, 1e4])
def test_a_codec_loses_no_more_than_without_masks(update_bits, size, bits, outlier):
    start, *changes = np.random.default_rng(0).standard_normal((1 + size, 2**15), np.float32)
    changes = np.array(changes) / 100
    changes[0, 0] += outlier
    codec = TAPERED_INT8 if update_bits == 8 else TAPERED_INT4
    coded = (
        codec.encode(change, random_words(0, n, "test"), start + change)
        for n, change in enumerate(changes)
    )
    plain = np.mean([codec.decode(each, start.size, start.dtype) for each in coded], axis=0)
    mean, used = masked_mean(start, list(start + changes), [100] * size, update_bits)
    assert np.std(mean - start - changes.mean(axis=0)) <= np.std(plain - changes.mean(axis=0))
    assert outlier or bits <= used < 1.01 * bits


@pytest.mark.parametrize(("ratio", "bits"), [(100, 16), (250, 16), (1000, 32)])
def test_int8_compresses_a_layer_whose_rows_change_unequally(ratio, bits):
    start, *changes = np.random.default_rng(0).standard_normal((13, 2**17), np.float32)
    changes = np.array(changes) / 1e5
    changes[:, :256] *= ratio
    mean, used = masked_mean(start, list(start + changes), [100] * 12, 8)
    error = (mean - start - changes.mean(axis=0))[256:]
    assert bits <= used < 1.1 * bits
    assert np.std(error) < 0.15 * np.std(changes.mean(axis=0)[256:])  # that of int4


def mean_in_blocks(start, arrays, weights):
    """Return the mean of int4 under the default masks, and its bits for each number."""
    base = StartModel({"w": start})
    members = [(node, {"w": array}, weights[node]) for node, array in enumerate(arrays)]
    options = ExchangeOptions(roles=find_roles(base.model, {}), masks=Masks(update_bits=4))
    survey = added_up([survey_of(base, *member[1:], options) for member in members])
    scale = Bodies.after_survey(base, survey, len(members), options, 1).scale
    mean = open_mean(base, lambda: members, len(members), options, 1)["w"]
    return mean, 8 * scale.nbytes / mean.size


@pytest.mark.parametrize("dtype", ["f4", "f8"])
@pytest.mark.parametrize(("share", "size", "bits"), [(1, 12, 8), (0.05, 12, 8), (1, 40, 16)])
def test_int4_has_a_scale_for_each_block(dtype, share, size, bits):
    rng = np.random.default_rng(0)
    start, common, *own = rng.standard_normal((size + 2, SIZE + 7)).astype(dtype)
    rows = np.resize(np.repeat(10.0 ** rng.uniform(-5, -2, 400), 256), start.size)
    rows[:1024] = 0
    changes = ((common + own) * rows * (rng.random(start.size) < share)).astype(dtype)
    weights = list(range(100, 100 + size))
    mean, used = mean_in_blocks(start, list(start + changes), weights)
    step = np.average(changes, axis=0, weights=weights)
    assert bits <= used < 1.02 * bits
    assert (mean == start)[step == 0].all()
    for chosen in (rows > 1e-3, rows < 1e-4):
        assert np.std((mean - start - step)[chosen]) < 0.1 * np.std(step[chosen])


@pytest.mark.parametrize(
    ("start_size", "change", "weight"),
    [
        (1, 1e-3, 1e15),
        (1, 1e-3, 1e-9),
        (1e-12, 1, 10),
        (0, 1e-3, 10),
        (1e20, 1e16, 10),
        (1, 2e-7, 10),
    ],
)
def test_int4_is_right_where_the_bounds_of_blocks_run_out(start_size, change, weight):
    start, common, *own = np.random.default_rng(0).standard_normal((14, SIZE), np.float32)
    start *= start_size
    arrays = start + np.float32(change) * (common + own)
    mean, _ = mean_in_blocks(start, list(arrays), [weight] * 12)
    exact = arrays.mean(axis=0, dtype=float)
    assert np.std(mean - exact) < 0.2 * np.std(exact - start)


def test_int4_takes_more_bits_for_blocks_that_cancel():
    start, *changes = np.random.default_rng(0).standard_normal((13, SIZE), np.float32)
    changes = (np.array(changes) - 0.9 * np.mean(changes, axis=0)) / 1000
    mean, used = mean_in_blocks(start, list(start + changes), [100] * 12)
    assert 16 <= used < 17
    assert np.std(mean - start - changes.mean(axis=0)) < 0.2 * np.std(changes.mean(axis=0))


def test_frozen_and_tied_arrays_have_no_bounds_of_blocks():
    frozen, head = np.random.default_rng(0).standard_normal((2, SIZE), np.float32)
    options = ExchangeOptions(
        roles=find_roles({"frozen": frozen, "head": head, "tied": head}, {}),
        masks=Masks(update_bits=4),
    )
    base = StartModel({"frozen": frozen, "head": head + 1, "tied": head + 1})
    (bounds,) = survey_of(base, base.model, 1.0, options).body
    assert bounds.size == -(-SIZE // 256)


def test_a_run_with_secure_surveys_no_blocks():
    base = StartModel({"w": np.ones(SIZE, np.float32)})
    options = ExchangeOptions(secure=Secure(count_key="n", update_bits=4))
    assert survey_of(base, {"w": 2 * base.model["w"]}, 1.0, options).body == ()


def test_int4_spends_more_bits_on_changes_as_large_as_the_weights():
    start, *arrays = np.random.default_rng(0).standard_normal((4, SIZE), np.float32)
    assert 16 <= masked_mean(start, arrays, [1, 1, 1], 4)[1] < 16.2


def test_the_survey_of_the_most_arrays_fits_into_a_message():
    model = {"w": -np.ones(SIZE)}
    num_words = MAX_ARRAYS * (len(StartModel(model).survey(model, 0.0, 8, Roles())) - 1) + 2
    message = SumMessage(Part(bytes(SECRET_BYTES), bytes(WORD_BYTES * num_words)))
    assert from_model(to_model(message)) == message


@pytest.mark.parametrize(("update_bits", "share"), [(8, 0.05), (4, 0.2)])
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("factor", [0, 1, 1.1, 10])
@pytest.mark.parametrize("pad", [0, 3, 30, 300, 3e4])
def test_the_error_is_a_small_share_of_the_real_step(update_bits, share, dtype, factor, pad):
    """Replies are a multiple of the start, plus a change, plus pads that cancel in the mean."""
    rng = np.random.default_rng(0)
    start, weights = rng.normal(size=SIZE).astype(dtype), np.array([1.0, 2, 3, 5])
    changes, pads = 1e-3 * rng.normal(size=(2, 4, SIZE))
    changes += pad * (pads - np.roll(pads, 1, axis=0)) / weights[:, None]
    arrays = (factor * start + changes).astype(dtype)
    right = np.average(arrays, axis=0, weights=weights)
    mean, bits = masked_mean(start, list(arrays), weights, update_bits)
    assert np.linalg.norm(mean - right) < share * np.linalg.norm(right - factor * start)
    assert bits < 17 or pad > 3 or factor > 1


@pytest.mark.parametrize("update_bits", [4, 8])
@pytest.mark.parametrize("tiny_start", [0, 1e-6])
def test_tiny_coefficients_of_huge_columns_survive_a_codec(update_bits, tiny_start):
    start, *changes = np.random.default_rng(0).normal(size=(5, SIZE))
    arrays = start + np.array(changes) / 10
    start[:5], arrays[:, :5] = tiny_start, 2e-6
    mean, bits = masked_mean(start, list(arrays), [1, 2, 3, 4], update_bits)
    np.testing.assert_allclose(mean[:5], 2e-6, rtol=0.2 if update_bits == 4 else 0.05)
    assert bits < 17


def test_zeros_that_stay_cost_a_codec_no_further_bits():
    start, *changes = np.random.default_rng(0).standard_normal((4, SIZE), np.float32)
    is_kept = np.abs(start) > 1
    arrays = [(start + change / 100) * is_kept for change in changes]
    assert masked_mean(start * is_kept, arrays, [1, 2, 3], 8)[1] == 16


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("update_bits", [0, 8])
@pytest.mark.parametrize("weights", [[613, 1457, 2999, 4241], [1, 10, 100, 1000]])
def test_unequal_weights_do_not_tell_the_members_changes_apart(dtype, update_bits, weights):
    rng = np.random.default_rng(0)
    start = {"w": rng.choice([-1.5, 1.5], SIZE).astype(dtype)}
    ulps = rng.integers(-2, 3, (4, SIZE)) * float(np.finfo(dtype).eps)
    members = [({"w": (start["w"] + ulps[n]).astype(dtype)}, weights[n]) for n in range(4)]
    base = StartModel(start)
    surveys = [base.survey(*member, update_bits, Roles()) for member in members]
    scale = base.scale(list(map(sum, zip(*surveys, strict=True))), 4, update_bits, Roles())
    total = sum(base.body(*member, scale, (0, 1, n))[0] for n, member in enumerate(members))
    # There are 625 combinations of changes, and the mean has five values.
    assert len(np.unique(total[:SIZE][start["w"] > 0])) < 25
    right = start["w"] + np.average(ulps, axis=0, weights=weights)
    assert np.abs(base.mean((total,), sum(weights), scale)["w"] - right).max() < np.finfo(dtype).eps


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.parametrize("is_in_start", [False, True])
def test_an_infinity_does_not_expose_the_other_numbers_of_its_array(dtype, is_in_start):
    weights, eps = [613, 1457, 2999, 4241], float(np.finfo(dtype).eps)
    start = np.full(SIZE, 1.5, dtype)
    arrays = (start + np.random.default_rng(0).integers(-2, 3, (4, SIZE)) * eps).astype(dtype)
    arrays[:, 0] = -np.inf
    start[0] = -np.inf if is_in_start else 1.5
    base = StartModel({"w": start})
    members = [({"w": array}, weight) for array, weight in zip(arrays, weights, strict=True)]
    surveys = [base.survey(*member, 0, Roles()) for member in members]
    scale = base.scale(list(map(sum, zip(*surveys, strict=True))), 4, 0, Roles())
    total = sum(base.body(*member, scale, (0, 1, n))[0] for n, member in enumerate(members))
    assert len(np.unique(total[1:SIZE])) < 100  # there are 625 combinations of changes
    mean = base.mean((total,), sum(weights), scale)["w"]
    np.testing.assert_allclose(mean, np.average(arrays, 0, weights), rtol=0, atol=eps)


@pytest.mark.parametrize("dtype", ["float16", "float32"])
def test_numbers_that_all_members_clamp_or_keep_are_exact(dtype):
    start = np.random.default_rng(0).uniform(0.5, 3, SIZE).astype(dtype)
    clamped = np.clip(start, -1, 1)
    np.testing.assert_array_equal(masked_mean(start, [clamped] * 3, [7, 11, 30])[0], clamped)


@pytest.mark.parametrize("magnitude", [1e-44, 1e-30, 1e30, 1e44])
def test_weights_of_any_magnitude(magnitude):
    start, *noises = np.random.default_rng(0).standard_normal((4, SIZE), np.float32) / 20
    arrays = [start + noise / 50 for noise in noises]
    assert_precise(start, arrays, [magnitude, 2 * magnitude, 3 * magnitude])
