"""The trees of an exact average: what they cost a node, and who gets the work."""

from collections import Counter

import pytest

from flwr_gossip.addons.serverless.holders import Holders
from flwr_gossip.server_free.arrays import parts, speeds
from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.arrays.trees import NOBODY, tree


def transfers(top):
    """Return (sender, receiver) for each part that travels, upwards and downwards."""
    edges = [
        (term, owner)
        for cell in top.subgroups()
        for part, owner in enumerate(cell.owners)
        for term in cell.contributors(part)
        if term != owner
    ]
    return edges + [(owner, term) for term, owner in edges]


@pytest.mark.parametrize("size", [3, 8, 16, 17, 50, 256, 257, 1000])
def test_a_group_sends_less_than_two_models_for_each_member(size):
    count = parts.count(size, 10**7)
    top = tree((1.0,) * size, count)
    sent = Counter(sender for sender, _ in transfers(top))
    assert sent.total() == 2 * (size - 1) * count
    assert max(sent.values()) <= (2 + top.level) * count  # at most one more for each level


def test_the_calls_of_a_member_hardly_grow():
    def most(size):
        return max(Counter(to for _, to in transfers(tree((1.0,) * size, 16))).values())

    assert most(16) == 30
    assert most(4096) <= 4 * 15


def test_equal_members_own_one_part_each():
    assert tree((1.0,) * 5, 5).owners == (0, 1, 2, 3, 4)


@pytest.mark.parametrize("size", [8, 100])
def test_a_slow_member_sends_one_model_and_receives_one(size):
    lines = tuple(0.125 if member == 2 else 1.0 for member in range(size))
    moved = transfers(tree(lines, 8))
    assert sum(sender == 2 for sender, _ in moved) == sum(to == 2 for _, to in moved) == 8


def test_a_fast_member_owns_more():
    assert Counter(tree((1.0, 8.0, 1.0, 1.0), 4).owners) == {1: 4}


def test_a_cell_without_able_members_has_no_owner():
    top = tree((0.0,) * 5 + (1.0,) * 20, 4)
    assert top.children[0].owners == (NOBODY,) * 4
    assert min(top.owners) >= 5


def test_a_flat_group_has_one_cell():
    assert not tree((1.0,) * 40, 16, is_flat=True).children


@pytest.mark.parametrize(
    ("slots", "size", "expected"),
    [(2, 10**9, 0), (4, 240_000, 0), (4, 10**6, 4), (8, 100_000, 6), (17, 40, 1), (500, 10**6, 16)],
)
def test_the_number_of_parts(slots, size, expected):
    assert parts.count(slots, size) == expected


@pytest.mark.parametrize(("slots", "size", "expected"), [(4, 80_000, 4), (40, 600_000, 0)])
def test_the_parts_of_an_earlier_release_are_found_again(slots, size, expected):
    assert parts.count(slots, size, one_each=True) == expected


def test_only_clear_differences_of_slow_lines_count():
    assert speeds.unusual({0: 1e6, 1: 1.5e6, 2: 1e5, 3: 1e6, 4: 4.2e6}) == {2: 0.125, 4: 4.0}
    assert speeds.unusual({0: 6e7, 1: 9e8, 2: 5e9}) == {}


def test_the_parts_stay_equal_if_only_some_large_arrays_travel():
    whole = (
        TensorSpec("backbone", (4_000_000,), "float32"),
        TensorSpec("bias", (10,), "float32"),
        TensorSpec("head", (400_000,), "float32"),
    )
    heads = [dict(parts.Part(whole, 4, place).slices())["head"] for place in range(4)]
    assert heads == [slice(start, start + 100_000) for start in range(0, 400_000, 100_000)]
    stored = [dict(parts.Part(whole, 4, place, one_each=True).slices()) for place in range(4)]
    assert [one.get("head") for one in stored] == [None, None, None, slice(0, 400_000)]


def test_a_slow_upload_is_blamed_on_its_holder_only():
    rates = {r: {h: 1e4 if h == 2 else 1e5 for h in range(4) if h != r} for r in range(4)}
    assert speeds.unusual(speeds.link_bandwidths(rates)) == {2: 0.125}
    assert speeds.link_bandwidths({0: rates[0]}) == {}


def test_a_line_that_was_timed_in_one_direction_does_not_count_as_fast():
    rates = {1: {0: 1e5}, 2: {0: 1e5, 1: 1e5}, 3: {0: 1e5, 1: 1e5, 2: 1e5}, 4: {0: 9e5}}
    assert speeds.link_bandwidths(rates) == dict.fromkeys(range(5), 3e5)


def test_readers_take_turns_among_the_holders_and_ask_slow_ones_last():
    holders = Holders.of([3, 5, 8], {3: 0.25, 8: 2.0})
    assert [holders.asked_by(turn) for turn in range(2)] == [[8, 5, 3], [5, 8, 3]]


LARGE, SMALL = speeds.MIN_STREAMED_BYTES, 16_000


@pytest.mark.parametrize(
    ("parts", "seconds"),
    [
        ([(LARGE, 0.0, 1.0), (LARGE, 5.0, 7.0)], 3.0),
        ([(LARGE, 1.0, 2.0), (LARGE, 1.5, 3.0), (LARGE, 0.5, 4.0)], 3.5),
        ([(SMALL, 0.0, 0.9), (SMALL, 0.0, 0.95), (SMALL, 0.0, 1.0)], 1.0),
        ([(SMALL, 0.0, 0.001), (SMALL, 0.0, 0.002)], 2 * speeds.MIN_TIMED_S),
    ],
    ids=["in-turn", "overlapping", "together", "too-quick"],
)
def test_parts_that_travel_together_share_their_time(parts, seconds) -> None:
    timed = speeds.TimedParts()
    for part in parts:
        timed = timed.plus(*part)
    assert timed.rate == pytest.approx(sum(size for size, _, _ in parts) / seconds)
