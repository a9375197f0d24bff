"""The stream of orders and reports: seeded fuzzing of its parser, a lossy line, and its limits."""

from __future__ import annotations

import random
from contextlib import suppress

import pytest

from flwr_gossip.server_free.errors import MailboxFull, WireError
from flwr_gossip.server_free.peers.orders import stream
from flwr_gossip.server_free.peers.orders.invitation import Invitation
from flwr_gossip.server_free.peers.orders.stream import (
    Content,
    FrameHeader,
    Seal,
    Stream,
    StreamMessage,
)

KEY = b"k" * 32
MAX_BYTES = 1000


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "ORDER_CHUNK_BYTES", 16)
    monkeypatch.setattr(stream, "REPORT_CHUNK_BYTES", 40)


def ends(max_bytes: int = MAX_BYTES) -> tuple[Stream, Stream]:
    return Stream(KEY, max_bytes, gives_orders=True), Stream(KEY, max_bytes, gives_orders=False)


def damaged(data: bytes, rng: random.Random) -> bytes:
    """Return other bytes, most of which are as before."""
    start = rng.randrange(len(data))
    stop = rng.choice([start, start + 1, rng.randint(start, len(data)), len(data)])
    result = data[:start] + rng.randbytes(rng.choice([0, 1, 1, 8, 100])) + data[stop:]
    return result if result != data else data + b"\0"


def deliver(sender: Stream, receiver: Stream) -> list[StreamMessage]:
    """Pass on all frames, a heartbeat and the answer to it; return the messages."""
    results = [receiver.accept(frame) for frame in iter(sender.next_frame, None)]
    results.append(receiver.accept(sender.next_frame(is_due=True)))
    sender.accept(receiver.next_frame(is_due=True))
    return [result.message for result in results if result.message]


@pytest.mark.parametrize("seed", range(10))
def test_a_line_that_loses_repeats_swaps_and_damages_frames_changes_nothing(seed: int) -> None:
    rng, sides = random.Random(seed), ends(10**6)
    sent = [[], []]
    got = [[], []]
    recorded = []
    for step in range(100_000):
        side = rng.randrange(2)
        if len(sent[side]) < 15 and rng.random() < 0.1:
            data = rng.randbytes(rng.choice([0, 1, 15, 16, 17, 40, 80, 200]))
            sent[side].append(StreamMessage(Content(rng.choice([1, 2])), step, data))
            sides[side].put(sent[side][-1])
        if rng.random() < 0.01:
            sides[side].rewind()
        frame = sides[side].next_frame(is_due=True)
        recorded.append(frame)  # of both directions, so that some are reflected
        assert sides[1 - side].accept(damaged(frame, rng)) is None
        for arriving in [rng.choice(recorded[-9:])] + [frame] * rng.choice([0, 1, 1, 1, 2]):
            accepted = sides[1 - side].accept(arriving)
            if accepted and accepted.message:
                got[side].append(accepted.message)
        if len(sent[0]) == len(sent[1]) == 15 and all(one.is_delivered for one in sides):
            break
    assert got == sent
    assert all(one.is_delivered for one in sides)


@pytest.mark.parametrize("direction", [b"orders", b"reports"])
def test_whatever_the_other_end_seals_is_taken_within_limits_or_refused(direction: bytes) -> None:
    rng, seal = random.Random(0), Seal(KEY, direction)
    numbers = [0, 0, 0, 1, 2, 16, MAX_BYTES, MAX_BYTES + 1, 2**63, 2**64 - 1]
    outcomes = set()
    for _ in range(400):
        receiver = Stream(KEY, MAX_BYTES, gives_orders=direction == b"reports")
        receiver.put(StreamMessage(Content.FINAL))
        try:
            for serial in range(1, 9):
                received = rng.choice([0] * 30 + numbers)
                position = rng.choice([serial - 1] * 10 + numbers)
                content = rng.choice([0, 1, 2, 3, 4, 5] * 4 + [6, 255])
                about = rng.random() < 0.5, content, rng.choice(numbers), rng.choice(numbers)
                chunk = rng.randbytes(rng.choice([0, 0, 1, 2, 16, MAX_BYTES]))
                frame = seal.close(FrameHeader(serial, received, position, *about), chunk)
                if parcel := receiver.accept(frame).message:
                    assert len(parcel.data) <= MAX_BYTES
                    outcomes.add(parcel.content)
                assert receiver.next_frame(is_due=True)
        except WireError as error:
            outcomes.add(" ".join(str(error).split()[1:4:2]).rstrip("0123456789"))
    refusals = {"acknowledges chunks,", "sent message", "sent chunk"}
    of_orders = [Content.STRIPED, Content.DISMISSAL] if direction == b"orders" else []
    assert outcomes == {Content.INTERIM, Content.FINAL, Content.END, *of_orders, *refusals}


def test_a_damaged_invitation_is_refused_or_valid() -> None:
    rng = random.Random(0)
    good = Invitation(bytes(16), KEY, "certificate", 5, (b"ticket",)).encode()
    num_valid = 0
    for _ in range(2000):
        with suppress(WireError):
            found = Invitation.decode(damaged(good, rng))
            assert (len(found.desk), len(found.key)) == (16, 32) and found.max_bytes > 0
            num_valid += 1
    assert 0 < num_valid < 1000
    assert KEY.decode() not in repr(Invitation.decode(good))


@pytest.mark.parametrize("size", [1, 2, 3, 7, 12, 13])
def test_pieces_are_cut_into_equal_parts(size: int) -> None:
    pieces, whole = [b"", b"abc", b"d", b"", b"efghijkl", b""], b"abcdefghijkl"
    parts = [b"".join(part) for part in stream.cut(pieces, size)]
    assert parts == [whole[start : start + size] for start in range(0, len(whole), size)]


def test_a_sender_holds_only_so_much() -> None:
    sender, receiver = ends()
    with pytest.raises(MailboxFull, match="1001 bytes, above the limit of 1000"):
        sender.put(StreamMessage(Content.FINAL, 1, bytes(MAX_BYTES + 1)))
    parcel = StreamMessage(Content.FINAL, 1, bytes(MAX_BYTES))
    sender.put(parcel)
    sender.put(parcel)
    with pytest.raises(MailboxFull, match="2000 bytes of earlier messages"):
        sender.put(parcel)
    assert deliver(sender, receiver) == [parcel] * 2
    sender.put(parcel)


@pytest.mark.parametrize(("size", "room"), [(0, 3), (600, 2)])
def test_a_flood_waits_at_its_sender(monkeypatch: pytest.MonkeyPatch, size: int, room: int) -> None:
    monkeypatch.setattr(stream, "MAX_WAITING", 3)
    sender, receiver = ends(10**6)[1], ends()[0]
    parcels = [StreamMessage(Content.INTERIM, number, bytes(size)) for number in range(9)]
    for parcel in parcels:
        sender.put(parcel)
    assert deliver(sender, receiver) == parcels[:room]
    assert deliver(sender, receiver) == []
    receiver.release(parcels[0])
    assert deliver(sender, receiver) == [parcels[room]]
