"""CHOCO: the nodes reach exact consensus on the mean, which other lossy codecs do not."""

from __future__ import annotations

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS, BY_NAME
from flwr_gossip.server_free.compression import Base, Compressor, Direct, NoBase, get_quantizer
from flwr_gossip.server_free.compression.choco import Choco, with_residual
from flwr_gossip.server_free.topologies import Topology, from_spec

SIZE = 1024  # shorter arrays get more bits


def gossip(
    topology: Topology, coders: list[Compressor], start: np.ndarray, rounds: int
) -> np.ndarray:
    """Return the nodes' models after rounds of mixing alone, each node with its own coder."""
    h, zeros = start.copy(), Base("initial", {})
    for t in range(1, rounds + 1):
        written = [
            c.encode(s, t, {"w": h[s]}, whole=False, handling=ALL_WEIGHTS, base=zeros)
            for s, c in enumerate(coders)
        ]
        mixed = []
        for s, coder in enumerate(coders):
            row = {s: 0.0} | topology.weights(s, t)
            seen = {r: coder.decode(r, t, written[r].message) for r in row if r != s}
            seen[s] = written[s].decoded
            z = coder.corrected(mix(seen, row, local_slot=s), written[s].residual, seen[s], BY_NAME)
            mixed.append(z["w"])
        h = np.stack(mixed)
    return h


def choco(name: str, count: int, dtype: str = "float64") -> list[Compressor]:
    zeros = {"w": np.zeros(SIZE, dtype)}
    return [Choco(get_quantizer(name), initial=lambda: zeros) for _ in range(count)]


@pytest.mark.parametrize(
    ("spec", "name", "rounds"),
    [
        ("exponential", "fp16", 70),
        ("ring", "bf16", 70),
        ("star", "tapered-int8", 130),
        ("directed-ring", "tapered-int8", 160),
    ],
)
@pytest.mark.slow
def test_all_agree_on_the_exact_mean(spec: str, name: str, rounds: int) -> None:
    """The rounds are enough for exact models, and include one with whole copies."""
    topology = from_spec(spec, num_nodes=6)
    start = np.random.default_rng(0).normal(size=(6, SIZE))
    end = gossip(topology, choco(name, 6), start, rounds)
    np.testing.assert_allclose(end, np.tile(start.mean(axis=0), (6, 1)), rtol=0, atol=1e-9)


@pytest.mark.slow
def test_lossy_models_without_feedback_do_not_agree_on_the_mean() -> None:
    """What error feedback is for: the same codec on whole models leaves an error."""
    topology, start = (
        from_spec("ring", num_nodes=6),
        np.random.default_rng(0).normal(size=(6, SIZE)),
    )
    plain: list[Compressor] = [Direct(get_quantizer("tapered-int8"), seed=1) for _ in range(6)]
    end = gossip(topology, plain, start, 70)
    assert np.abs(end - start.mean(axis=0)).max() > 1e-2


@pytest.mark.parametrize("dtype", ["float16", "float32"])
@pytest.mark.slow
def test_models_keep_their_dtype_and_their_mean(dtype: str) -> None:
    start = np.random.default_rng(0).normal(size=(6, SIZE)).astype(dtype)
    end = gossip(from_spec("ring", num_nodes=6), choco("tapered-int8", 6, dtype), start, 150)
    assert end.dtype == dtype
    atol = {"float16": 1e-2, "float32": 1e-5}[dtype]
    np.testing.assert_allclose(end, np.tile(start.mean(axis=0), (6, 1)), atol=atol)


@pytest.mark.slow
def test_a_large_ring_agrees_as_fast_as_with_exact_models() -> None:
    topology, n = from_spec("ring", num_nodes=32), 32
    start = np.random.default_rng(0).normal(size=(n, SIZE))
    end = gossip(topology, choco("tapered-int8", n), start, 70)
    exact = np.linalg.matrix_power(topology.matrix(1), 70) @ start
    spread = np.linalg.norm(exact - start.mean(axis=0))
    assert np.linalg.norm(end - exact) < 0.05 * spread


def test_a_difference_needs_the_previous_copy() -> None:
    zeros = {"w": np.zeros(SIZE)}
    writer, reader = (Choco(get_quantizer("bf16"), initial=lambda: zeros) for _ in range(2))
    models = [{"w": np.random.default_rng(t).normal(size=SIZE)} for t in range(5)]
    one, copy, _ = writer.encode(3, 1, models[1], whole=False, handling=ALL_WEIGHTS, base=None)
    np.testing.assert_array_equal(reader.decode(3, 1, one)["w"], copy["w"])
    writer.encode(3, 2, models[2], whole=False, handling=ALL_WEIGHTS, base=None)  # lost on the way
    three, _, _ = writer.encode(3, 3, models[3], whole=False, handling=ALL_WEIGHTS, base=None)
    with pytest.raises(NoBase, match=r"slot 3 in round 3, but its model of round 2 is missing"):
        reader.decode(3, 3, three)
    four, copy, _ = writer.encode(3, 4, models[4], whole=True, handling=ALL_WEIGHTS, base=None)
    np.testing.assert_array_equal(reader.decode(3, 4, four)["w"], copy["w"])


def test_a_whole_copy_equals_the_result_of_the_differences() -> None:
    zeros = {"w": np.zeros(SIZE)}
    whole, pieces = (Choco(get_quantizer("tapered-int8"), initial=lambda: zeros) for _ in range(2))
    for t in range(1, 6):
        model = {"w": np.random.default_rng(t).normal(size=SIZE)}
        sent, copy, _ = whole.encode(0, t, model, whole=True, handling=ALL_WEIGHTS, base=None)
        _, other, _ = pieces.encode(0, t, model, whole=False, handling=ALL_WEIGHTS, base=None)
        assert sent is copy
        np.testing.assert_array_equal(copy["w"], other["w"])
        assert not np.array_equal(copy["w"], model["w"])


def test_a_slot_without_a_copy_starts_again_with_its_exact_model() -> None:
    copies = Choco(get_quantizer("tapered-int8"), initial=lambda: {"w": np.zeros(SIZE)})
    model = {"w": np.random.default_rng(0).normal(size=SIZE)}
    assert copies.encode(0, 5, model, whole=False, handling=ALL_WEIGHTS, base=None) == (
        model,
        model,
        model,
    )


def test_integers_are_those_of_the_own_model() -> None:
    mixed, h = {"n": np.array(1), "w": np.zeros(2)}, {"n": np.array(7), "w": np.ones(2)}
    copy = {"n": np.array(5), "w": np.full(2, 0.75)}
    fixed = with_residual(mixed, h, copy)
    assert fixed["n"] == 7
    np.testing.assert_array_equal(fixed["w"], [0.25, 0.25])
