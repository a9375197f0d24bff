"""Orders reach a client through its peer and reports come back, each once, on every way."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from common.offices import Office
from flwr_gossip.server_free.peers.orders.desk import Desk, LeaseEnded
from flwr_gossip.server_free.peers.orders.lines import Arrived, Gone, Lines, Report
from flwr_gossip.server_free.peers.orders.ways import PeerAddress
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.peers.server.host import PeerHost

LONGEST_S = 120.0
NODE = 2**63 + 5
LARGE = os.urandom(700_000)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


def address_of(host: PeerHost) -> PeerAddress:
    info = host.info
    return PeerAddress(info.address, info.certificate, info.tls, info.closed, info.authority)


def open_line(stack: ExitStack, host: PeerHost, **options: Any) -> tuple[Lines, Desk]:
    lines = stack.enter_context(Lines(make_key(), **{"silence_s": LONGEST_S, **options}))
    desk = stack.enter_context(Desk(host.local_address, lines.invite(NODE, address_of(host))))
    assert lines.receive(LONGEST_S) == Arrived(NODE)
    return lines, desk


def exchange(lines: Lines, desk: Desk, data: bytes, between: Callable[[], Any] = bool) -> None:
    number = lines.send(NODE, data)
    between()
    assert desk.next(LONGEST_S) == (number, data)
    desk.report(number, b"", is_final=False)
    desk.report(number, data[::-1])
    between()
    assert lines.receive(LONGEST_S) == Report(NODE, number, b"", False)
    assert lines.receive(LONGEST_S) == Report(NODE, number, data[::-1], True)


@pytest.mark.parametrize("keys", ["none", "self-made", "issued"])
def test_orders_and_reports_travel(stack: ExitStack, tmp_path: Path, keys: str) -> None:
    office = Office(tmp_path)
    tls = office.issue("127.0.0.1", ca=office.ca) if keys == "issued" else None
    host = stack.enter_context(PeerHost(own_key=keys == "self-made", tls=tls))
    lines, desk = open_line(stack, host)
    for data in (b"", b"order", LARGE):
        exchange(lines, desk, data)
    assert (desk.next(0), lines.receive(0), lines.problem(NODE)) == (None, None, "")
    desk.report(0, b"last words", is_final=False)
    assert desk.close()
    assert lines.receive(LONGEST_S) == Report(NODE, 0, b"last words", False)
    assert lines.receive(LONGEST_S) == Gone(NODE, "its client has closed its desk", crashed=False)


def test_a_lease_ends_after_its_orders_and_the_next_one_counts_anew(stack: ExitStack) -> None:
    host = stack.enter_context(PeerHost(own_key=True))
    lines, desk = open_line(stack, host)
    lines.send(NODE, b"last")
    invitation = lines.invite(NODE, address_of(host))
    assert lines.send(NODE, b"early") == 1
    assert desk.next(LONGEST_S) == (1, b"last")
    with pytest.raises(LeaseEnded):
        desk.next(LONGEST_S)
    desk.report(1, b"too late")
    desk.close()
    with Desk(host.local_address, invitation) as second:
        assert second.next(LONGEST_S) == (1, b"early")
        assert lines.receive(LONGEST_S) == Arrived(NODE)
        lines.close()
        with pytest.raises(LeaseEnded):
            second.next(LONGEST_S)
    assert lines.receive() is None
