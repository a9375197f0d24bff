"""Damaged files and impossible descriptions of models are refused."""

import json
import zlib

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.layouts import ArrayLayout, check_shapes
from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.model_files import MAGIC, PREFIX, read_model, to_parts
from flwr_gossip.server_free.arrays.models import (
    TensorSpec,
    check_finite,
)
from flwr_gossip.server_free.arrays.roles import (
    Roles,
    check_option,
    checksum,
    find_roles,
)
from flwr_gossip.server_free.arrays.serialization import EncodedModel, decode, encode
from flwr_gossip.server_free.arrays.sketches import estimate
from flwr_gossip.server_free.errors import (
    ModelError,
    PeerError,
    PlanError,
    WireError,
)

ENCODED = encode({"w": np.arange(4.0)}, 16)
FILE = b"".join(to_parts(ENCODED, {"round": 1}))
FIRST = FILE[: FILE.index(b"\n") + 1]


def with_header(**changes):
    header = json.loads(FILE[len(FIRST) + PREFIX.size : -ENCODED.nbytes])
    text = json.dumps(header | changes).encode()
    return FIRST + PREFIX.pack(len(text), zlib.crc32(text)) + text + FILE[-ENCODED.nbytes :]


DAMAGED = {
    "not a model file": b"?" + FILE,
    "ends before its header": FIRST + b"\0",
    "too few for its header": FIRST + PREFIX.pack(1 << 20, 0),
    "header is damaged": FILE.replace(b"round", b"sound"),
    "header is invalid": with_header(nbytes="32"),
    "its header states": FILE + b"\0",
    "bytes, its header states": with_header(chunks=[]),
    "its tensors have 0": with_header(tensors=[]),
    "chunk at byte": FILE[:-1] + b"\1",
}


@pytest.mark.parametrize("says", DAMAGED)
def test_a_damaged_file_is_refused(tmp_path, says):
    (tmp_path / "model").write_bytes(DAMAGED[says])
    with pytest.raises(WireError, match=says):
        read_model(tmp_path / "model")


def test_a_file_of_a_later_release_does_not_count_as_damaged(tmp_path):
    (tmp_path / "model").write_bytes(MAGIC + b"999\n")
    with pytest.raises(PeerError, match="format 999"):
        read_model(tmp_path / "model")


@pytest.mark.parametrize(("shape", "dtype"), [((0,), "object"), ((0, 2**62, 2**62), "float64")])
def test_an_impossible_array_is_not_decoded(shape, dtype):
    with pytest.raises(WireError):
        decode(EncodedModel((TensorSpec("w", shape, dtype),), 0, ()))


def test_a_reply_cannot_have_any_number_of_arrays():
    with pytest.raises(ValueError, match="100001 arrays"):
        check_shapes((TensorSpec("w", (0,), "float32"),) * 100_001, 1 << 30)


def test_nan_is_found_at_the_end_of_a_large_array():
    array = np.zeros((1025, 1025), np.float32)
    array[-1, -1] = np.nan
    for one in (array, array.T):
        with pytest.raises(ModelError, match="NaN"):
            check_finite({"w": one}, "it")


def test_one_changed_number_makes_an_array_a_changed_one():
    array = np.arange(10_000.0)
    roles = find_roles({"w": array}, {})
    assert roles.is_unchanged("w", array)
    array[1] = 7
    assert not roles.is_unchanged("w", array)


def test_an_array_with_infinities_is_no_weight():
    array = np.array([0.0, np.inf])
    assert not find_roles({"w": array}, {}).is_trained("w", array)


def test_only_what_can_be_a_variance_is_kept_positive():
    roles, moved = Roles(positive=frozenset("v")), np.array([-1.0, 2.0])
    assert roles.kept_positive("v", moved, np.array([3.0, 3.0])).tolist() == [3, 2]
    assert roles.kept_positive("v", moved, np.array([3.0, -3.0])) is moved


def test_roles_must_be_a_dict():
    with pytest.raises(PlanError, match="must be a dict"):
        check_option(["w"])


def test_only_unchanged_integers_get_their_dtype_back():
    indices = np.arange(3.0)
    layout = ArrayLayout(integers={"i": ("int32", checksum(indices))})
    assert [layout.arranged({"i": indices + one})["i"].dtype for one in (0, 0.5)] == ["i4", "f8"]


def test_no_mean_and_no_distance_is_made_from_nothing():
    with pytest.raises(ModelError, match="no model with a positive weight"):
        mix({1: {"w": np.ones(2)}}, {1: 0.0}, 0)
    with pytest.raises(ModelError, match="at least one sketch, got none"):
        estimate([])
