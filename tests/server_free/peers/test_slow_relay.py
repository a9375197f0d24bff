"""Sites do not answer a slow relay with ever more requests."""

import asyncio
import socket
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.peers.tunnel import site
from flwr_gossip.server_free.peers.tunnel.connection import Connection, cancel
from flwr_gossip.server_free.peers.tunnel.protocol import Read
from support.tunnels import RUN, echo_site, running_relay, who_answers

from .test_tunnel import environment, in_loop  # noqa: F401


@pytest.fixture
def slow(monkeypatch):
    """Holds up all requests for tunnels until ``is_over`` is set, and lists their holders."""
    dial, slow = site.dial, SimpleNamespace(asked=[], is_over=asyncio.Event())

    async def held_up(hello, direct=False):
        if isinstance(hello, Read):
            slow.asked.append(hello.holder)
            await slow.is_over.wait()
        return await dial(hello)

    monkeypatch.setattr(site, "dial", held_up)
    monkeypatch.setattr(site, "REDIAL_S", 60.0)
    return slow


async def until(is_true):
    while not is_true():
        await asyncio.sleep(0.01)


@pytest.mark.parametrize(
    ("slow_s", "lost_s", "asked"), [(0, 60, [0, 1]), (0, 0, [0, 0, 1]), (60, 60, [0, 0, 0, 1])]
)
@in_loop
async def test_only_retries_wait_for_an_earlier_request(
    tmp_path, monkeypatch, slow, slow_s, lost_s, asked
):
    monkeypatch.setattr(site, "SLOW_S", slow_s)
    monkeypatch.setattr(site, "LOST_S", lost_s)
    async with (
        running_relay(tmp_path) as relay,
        echo_site(relay.ticket(0)) as (own, gateway),
        echo_site(relay.ticket(1)),
    ):
        await until(lambda: not own.lacks_relay(RUN))
        answers = asyncio.gather(*map(partial(who_answers, gateway), [0, 0, 0, 1]))
        await until(lambda: len(slow.asked) >= len(asked))
        await asyncio.sleep(0.05)
        assert sorted(slow.asked) == asked
        slow.is_over.set()
        assert await answers == [0, 0, 0, 1]


@in_loop
async def test_a_new_registration_forgets_the_earlier_requests(tmp_path, monkeypatch, slow):
    monkeypatch.setattr(site, "SLOW_S", 0.0)
    monkeypatch.setattr(site, "LOST_S", 600.0)
    monkeypatch.setattr(site, "REDIAL_S", 0.1)  # so the relay seems to fall silent
    async with running_relay(tmp_path) as relay, echo_site(relay.ticket(0)) as (_, gateway):
        readers = [asyncio.create_task(who_answers(gateway, 0)) for _ in range(2)]
        await until(lambda: len(slow.asked) == 2)
        assert not any(reader.done() for reader in readers)
        await cancel(readers)


@in_loop
async def test_nothing_is_dialled_for_a_client_that_has_left(tmp_path, slow):
    ours, theirs = socket.socketpair()
    theirs.close()
    async with running_relay(tmp_path) as relay, echo_site(relay.ticket(0)) as (own, _):
        with closing(Connection(ours)) as client:
            assert await own._runs[RUN]._reach(0, client) is None
    assert slow.asked == []
