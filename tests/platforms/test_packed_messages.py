"""Flower's messages as bytes, as they travel over a lease."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.flower_internals import pack, set_message_id, unpack, unpack_reply
from flwr_gossip.server_free.simulation import InProcessGrid

CONFIG = {"z": True, "a": b"\0", "ints": [-(2**63), 2**63 - 1], "big": 2**64 - 1, "none": []}


@pytest.fixture(scope="module", autouse=True)
def _task_identity() -> Iterator[None]:
    with InProcessGrid(ClientApp(), 1):
        yield


def sample() -> Message:
    arrays = {"w": Array(np.eye(2)), "raw": Array("uint8", (3,), "own", b"abc")}
    content = {
        "config": ConfigRecord(dict(CONFIG)),
        "arrays": ArrayRecord(arrays),
        "metrics": MetricRecord({"loss": np.float64(0.1), "inf": [math.inf, 1.0], "n": 1}),
        "empty": ArrayRecord(),
    }
    message = Message(RecordDict(content), 2**64 - 1, "train.own", ttl=5.0, group_id="g")
    set_message_id(message, "asked")
    return message


def test_a_message_arrives_as_it_was_when_it_was_packed() -> None:
    message = sample()
    pieces = pack(message)
    message.content["config"]["z"] = False
    message.content["arrays"]["raw"].data = b"xyz"
    found = unpack(b"".join(pieces))
    assert vars(found.metadata) == vars(message.metadata)
    assert list(found.content) == ["config", "arrays", "metrics", "empty"]
    assert repr(dict(found.content["config"])) == repr(CONFIG)
    assert repr(dict(found.content["metrics"])) == "{'loss': 0.1, 'inf': [inf, 1.0], 'n': 1}"
    np.testing.assert_array_equal(found.content["arrays"]["w"].numpy(), np.eye(2))
    raw = found.content["arrays"]["raw"]
    assert (raw.dtype, raw.shape, raw.stype, raw.data) == ("uint8", (3,), "own", b"abc")


def test_a_node_cannot_reply_for_another_one() -> None:
    asked, other = sample(), Message(RecordDict(), 7, "query")
    found = unpack_reply(b"".join(pack(Message(Error(2, "no"), reply_to=other))), asked)
    assert (found.metadata.src_node_id, found.metadata.reply_to_message_id) == (2**64 - 1, "asked")
    assert (found.error.code, found.error.reason) == (2, "no")


@pytest.mark.slow
@given(st.integers(0, 10_000), st.binary(min_size=1, max_size=4))
def test_damaged_bytes_raise_only_our_error(place: int, wrong: bytes) -> None:
    asked = sample()
    data = b"".join(pack(asked))
    place %= len(data)
    with suppress(WireError):
        unpack_reply(data[:place] + wrong + data[place + len(wrong) :], asked)
    with pytest.raises(WireError):
        unpack_reply(data[:place], asked)


def test_a_head_that_is_longer_than_the_message_is_refused() -> None:
    packed = b"".join(pack(Message(RecordDict(), 1, "query")))
    with pytest.raises(WireError, match="its head announces"):
        unpack(len(packed).to_bytes(8, "little") + packed[8:])
