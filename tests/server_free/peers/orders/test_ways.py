"""The ServerApp's choice between a peer's open port and a relay."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from flwr_gossip.server_free.peers.orders import channel_factory as ways


@pytest.mark.parametrize(
    ("reason", "expected"), [("handshake failed", "direct"), ("connection refused", "relay")]
)
def test_an_open_port_wins_although_the_relay_was_asked_first(reason, expected, monkeypatch):
    """A peer accepts the ServerApp only once its client has started, and then on both ways."""

    async def connect():
        was_asked, has_answered = asyncio.Event(), asyncio.Event()

        async def why_no_answer(channel):
            if channel.way == "relay":
                await was_asked.wait()
                has_answered.set()
                return ""
            was_asked.set()
            return "" if has_answered.is_set() else reason

        monkeypatch.setattr(ways, "_why_no_answer", why_no_answer)
        own = ways.ChannelFactory((b"", b""), tickets=["ticket"])
        own._site.join = AsyncMock(return_value="gateway")
        own._open = lambda peer, target: AsyncMock(way="relay" if target.gateway else "direct")
        return await own.connect(ways.PeerAddress("10.0.0.2:9400", "certificate"), 0, str)

    for name, seconds in {"HEAD_START_S": 0.0, "GRACE_S": 200.0, "KNOCK_S": 200.0}.items():
        monkeypatch.setattr(ways, name, seconds)
    assert asyncio.run(connect()).way == expected
