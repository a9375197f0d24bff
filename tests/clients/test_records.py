"""Conversion between Flower's records and numpy arrays, compared with Flower's own."""

from __future__ import annotations

import gc
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_gossip.clients.user import records
from flwr_gossip.clients.user.records import display_name, join, split
from flwr_gossip.server_free.flower_internals import from_record, to_record

RNG = np.random.default_rng(0)
ARRAYS = [
    RNG.normal(size=(3, 4)).astype(np.float32),
    np.asarray(3.0),
    np.zeros((0, 2)),
    np.zeros((2, 0, 3), np.int8),
    np.arange(5),
    np.array(True),
    np.asfortranarray(RNG.normal(size=(3, 4))),
    RNG.normal(size=(4, 6))[::2, 1::2],
    RNG.normal(size=7).astype(np.float16),
    np.arange(6, dtype=">i4").reshape(2, 3),
]


@pytest.mark.parametrize("array", ARRAYS, ids=lambda a: f"{a.dtype}{a.shape}")
def test_flower_reads_what_we_write_and_we_what_flower_writes(array: np.ndarray) -> None:
    written = to_record({"x": array})["x"]
    assert (written.dtype, written.shape) == (array.dtype.name, array.shape)
    for back in (written.numpy(), from_record(ArrayRecord({"x": Array(array)}))["x"]):
        assert (back.dtype, back.shape) == (array.dtype, array.shape)
        np.testing.assert_array_equal(back, array)


def test_a_written_record_does_not_share_memory_with_the_model() -> None:
    model = {"x": np.zeros(3)}
    record = to_record(model)
    model["x"][:] = 1
    np.testing.assert_array_equal(record["x"].numpy(), np.zeros(3))


def test_objects_are_not_read() -> None:
    pickled = Array("object", (1,), "numpy.ndarray", _npy_header("|O") + b"\x80\x04N.")
    with pytest.raises(ValueError, match=r"(?i)object"):
        from_record(ArrayRecord({"x": pickled}))


def _npy_header(descr: str) -> bytes:
    text = f"{{'descr': '{descr}', 'fortran_order': False, 'shape': (1,), }}".ljust(117) + "\n"
    return b"\x93NUMPY\x01\x00" + len(text).to_bytes(2, "little") + text.encode()


def test_joined_records_can_be_split_again() -> None:
    main, beside = {"w": np.ones(2)}, {"optimizer": {"w": np.zeros(2)}}
    joined = join(main, beside)
    assert [display_name(name) for name in joined] == ["w", "optimizer/w"]
    back, others = split(joined, ["optimizer", "absent"])
    assert list(back) == ["w"]
    assert {k: list(v) for k, v in others.items()} == {"optimizer": ["w"]}


def test_a_large_model_is_freed_although_flower_keeps_it_in_a_reference_cycle(monkeypatch) -> None:
    monkeypatch.setattr(records, "MIN_COLLECTED_BYTES", 1000)
    msg = SimpleNamespace(content=RecordDict({"arrays": ArrayRecord([np.ones(1000)])}))
    gc.disable()
    try:
        given = weakref.ref(msg.content.array_records["arrays"])
        records.free_content(msg)
        assert given() is None
    finally:
        gc.enable()
