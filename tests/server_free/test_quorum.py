"""The rules by which a side goes on when connections are lost."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip.server_free.connectivity.quorum import (
    NO_MAJORITY_S,
    Headcount,
    PauseState,
    Standstill,
    has_majority,
    is_cut_off,
    is_left_behind,
    may_go_on,
    side_to_go_on,
)


def nodes(digits: str) -> frozenset[int]:
    return frozenset(map(int, digits))


def standstill(voters: str, *sides: str, unheard: str = "", **fields: Any) -> Standstill:
    """Return the state in which the nodes of each side have paused, and hear each other."""
    pauses = {
        node: PauseState(round=3, awaited=nodes(voters) - side, heard=side)
        for side in map(nodes, sides)
        for node in side
    }
    state = Standstill(nodes(voters), nodes(voters) - nodes(unheard), pauses, True, True, 60.0)
    return replace(state, **fields)


@pytest.mark.parametrize(
    ("voters", "heard", "down", "goes_on"),
    [
        ("012", "01", "", True),
        ("012", "0", "", False),
        ("0123", "01", "", False),
        ("01", "0", "", False),
        ("0123", "01", "3", True),  # two of the three that may be at work
        ("01234", "0", "2", True),  # the holder itself refuses
        ("123", "01", "", False),  # the caller has no vote
        ("123", "013", "", True),
    ],
)
def test_a_client_needs_a_majority_or_a_refusal(
    voters: str, heard: str, down: str, goes_on: bool
) -> None:
    assert may_go_on(nodes(voters), Headcount(nodes(heard), nodes(down)), holder=2) == goes_on


@given(st.lists(st.sampled_from(["left", "right", "dead", "down", "down left", "down right"])))
def test_two_sides_never_both_have_a_majority(places: list[str]) -> None:
    def at(*wanted: str) -> set[int]:
        return {node for node, place in enumerate(places) if place in wanted}

    voters = set(range(len(places)))
    sides = ("left", "right")
    assert not all(has_majority(voters, at(one), at("down", f"down {one}")) for one in sides)


@pytest.mark.parametrize(
    ("gone_on", "in_step", "has_paused", "expected"),
    [
        ("1", "", False, True),
        ("23", "1", False, True),
        ("1", "2", False, False),
        ("1", "2", True, False),
        ("17", "23456", False, False),
        ("17", "23456", True, True),
        ("", "", True, False),
    ],
)
def test_no_single_node_leaves_another_behind(
    gone_on: str, in_step: str, has_paused: bool, expected: bool
) -> None:
    count = Headcount(nodes(f"0{gone_on}{in_step}"), gone_on=nodes(gone_on), in_step=nodes(in_step))
    assert is_left_behind(count, has_paused) == expected


@pytest.mark.parametrize(
    ("heard", "down", "expected"),
    [("3", "", True), ("34", "", True), ("23", "", False), ("3", "0", True), ("3", "01", False)],
)
def test_a_client_without_a_vote_needs_to_hear_one_voter(
    heard: str, down: str, expected: bool
) -> None:
    count = Headcount(nodes(heard), nodes(down))
    assert is_cut_off(nodes("012"), count, unreached=nodes("01")) == expected


LATER: Any = {"paused_s": NO_MAJORITY_S}


@pytest.mark.parametrize(
    ("state", "chosen"),
    [
        (standstill("0123", "01", "23"), "01"),
        (standstill("0123", "23", unheard="01"), "23"),
        (standstill("01", "1", unheard="0"), "1"),
        (standstill("0123", "0", "1", "23"), "23"),
        (standstill("0123", "01", "23", is_settled=False), None),
        (standstill("0123", "01"), None),  # the others may be training
        (standstill("0123", "01", **LATER), "23"),
        (standstill("012", "0"), None),
        (standstill("012", "0", **LATER), "12"),
        (standstill("012", "0", finished=nodes("12")), "12"),
        (standstill("012", "0", finished=nodes("1")), None),
        (standstill("01", "23", reached=nodes("0123")), None),  # those two have no vote
        (standstill("01", "23", reached=nodes("0123"), finished=nodes("01")), "01"),
        (standstill("012", "0", "1", "2"), None),
        (standstill("01234", "0", "12", "34", **LATER), "12"),
        (standstill("01234", "01", unheard="234", **LATER), None),
        (standstill("01234", "01", unheard="234", has_more_rounds=False), None),
        (standstill("01234", "01", unheard="234", has_more_rounds=False, **LATER), "01"),
        (standstill("01234", "01", "2", unheard="34", **LATER), "01"),
        (standstill("012", **LATER), None),
    ],
)
def test_the_server_app_chooses_at_most_one_side(state: Standstill, chosen: str | None) -> None:
    assert side_to_go_on(state) == (chosen and nodes(chosen))


def test_half_of_the_sites_wait_longer_for_a_relay() -> None:
    state = standstill("0123", "01", unheard="23")
    pauses = {
        node: PauseState(round=3, awaited=nodes("23"), heard=nodes("01"), lacks_relay=True)
        for node in (0, 1)
    }
    assert side_to_go_on(replace(state, pauses=pauses)) is None
    assert side_to_go_on(replace(state, pauses=pauses, **LATER)) == nodes("01")


def with_heard(*heard: str) -> Standstill:
    pauses = {
        n: PauseState(round=3, awaited=nodes("9"), heard=nodes(one)) for n, one in enumerate(heard)
    }
    return standstill("0123456789"[: len(heard)], pauses=pauses)


def test_the_server_app_counts_along_the_edges_of_a_sparse_graph() -> None:
    assert side_to_go_on(with_heard("01", "012", "123", "23", "45", "45")) == nodes("0123")


def test_a_side_needs_both_directions() -> None:
    assert side_to_go_on(with_heard("0", "01", "02")) is None
