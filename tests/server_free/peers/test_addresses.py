"""Addresses that a peer must not take, or must not take for private."""

import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.addresses import is_on_loopback, parse_host_port
from flwr_gossip.server_free.peers.server.host import PeerHost


def test_only_addresses_of_this_machine_are_private_and_they_stay_so():
    for address in ("localhost:1", "127.0.0.1:1", "[::1]:1"):
        assert is_on_loopback(address)
        assert str(parse_host_port(address, "").for_listening()) == address
    assert not any(map(is_on_loopback, ("site.invalid:1", "0.0.0.0:1", "no address")))


def test_a_peer_does_not_listen_twice():
    with PeerHost() as host:
        with pytest.raises(PeerError, match="already started"):
            host.start()
        assert host.is_serving
    assert not host.is_serving
