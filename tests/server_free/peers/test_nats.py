"""Sites behind the NATs of Linux routers, in network namespaces; the kernel counts the bytes."""

import asyncio
import random
import socket
import threading
from contextlib import ExitStack, closing, contextmanager

import pytest

from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.tunnel import direct, open_port, punching
from support import nats
from support.machines import Link
from support.tunnels import echo_site, open_tunnel, running_relay

from .test_tunnel import environment  # noqa: F401

REASON = nats.why_not()
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(REASON is not None, reason=f"no NATs: {REASON}"),
]
KINDS = {
    "relay": nats.OPEN,
    "open": nats.OPEN,
    "paris": nats.ORDINARY,
    "lyon": "paris",
    "berlin": nats.ORDINARY,
    "oslo": nats.RANDOM,
}
DATA = random.Random(0).randbytes(1_000_000)


@pytest.fixture
def hosts():
    with nats.internet(KINDS) as made:
        yield made


@contextmanager
def on(host, manager):
    """Enter ``manager`` in an event loop of ``host``; yield its value, and a way to run more."""

    def run(work):
        return asyncio.run_coroutine_threadsafe(work, loop).result(120)

    with closing(asyncio.new_event_loop()) as loop, ExitStack() as stack:
        thread = threading.Thread(target=loop.run_forever)
        with host.machine.inside():
            thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        value = run(manager.__aenter__())
        stack.callback(lambda: run(manager.__aexit__(None, None, None)))
        yield value, run


async def echoed(gateway):
    with closing(await open_tunnel(gateway, 1)) as connection:
        echo = asyncio.create_task(connection.receive_exactly(1 + len(DATA)))
        await connection.send(DATA)
        return (await echo)[1:]


@pytest.mark.parametrize(
    ("reader", "holder", "is_direct"),
    [
        ("paris", "berlin", True),
        ("paris", "lyon", True),
        ("open", "oslo", True),
        ("oslo", "open", True),
        ("berlin", "oslo", False),
    ],
)
def test_the_relay_carries_only_what_the_routers_force_on_it(
    hosts, reader, holder, is_direct, tmp_path, monkeypatch
):
    monkeypatch.setattr(direct, "PUNCH_S", 60.0 if is_direct else 0.5)
    monkeypatch.setattr(punching, "VERDICT_S", 120.0)
    relayed = relayed_bytes(hosts, reader, holder, tmp_path)
    assert relayed < 0.05 * len(DATA) if is_direct else relayed > 2 * len(DATA)


def test_distant_sites_connect_through_routers_that_reset(tmp_path, monkeypatch):
    """Their requests have to cross on the way. A busy machine can delay one, hence the attempts."""
    monkeypatch.setattr(punching, "MAX_DIALS", 1)  # later ones may cross by chance
    kinds = {"relay": nats.OPEN, "paris": nats.RESETTING, "perth": nats.RESETTING}
    with nats.internet(kinds, Link("1gbit", delay_s=0.05)) as far:
        # This also fills the routers' ARP tables, which would delay the first request.
        with far["paris"].machine.inside(), pytest.raises(ConnectionRefusedError):
            socket.create_connection((far["perth"].public_address, 9), timeout=60)
        attempts = (relayed_bytes(far, "paris", "perth", tmp_path) for _ in range(8))
        assert any(relayed < 0.05 * len(DATA) for relayed in attempts)


@pytest.mark.parametrize(("reader", "holder"), [("oslo", "berlin"), ("berlin", "oslo")])
def test_a_forwarded_port_also_serves_what_its_site_reads(
    hosts, reader, holder, tmp_path, monkeypatch
):
    monkeypatch.setattr(direct, "PUNCH_S", 60.0)
    monkeypatch.setattr(punching, "VERDICT_S", 120.0)
    monkeypatch.setattr(open_port, "EARLY_S", 60.0)
    nats.forward_port(hosts[reader], 9400)
    assert relayed_bytes(hosts, reader, holder, tmp_path, port=9400) < 0.05 * len(DATA)


def relayed_bytes(hosts, reader, holder, folder, port=0):
    """Echo the data on a new connection, and return what the relay's machine has received."""
    listed = [f"{hosts[reader].public_address}:{port}"] if port else []
    address = HostPort(hosts["relay"].public_address, 0)
    before = hosts["relay"].traffic()
    with (
        on(hosts["relay"], running_relay(folder, address=address)) as (relay, _),
        on(hosts[holder], echo_site(relay.ticket(1), direct=True, addresses=listed)),
        on(hosts[reader], echo_site(relay.ticket(0), direct=True, port=port)) as (
            (_, gateway),
            run,
        ),
    ):
        assert run(echoed(gateway)) == DATA
    return (hosts["relay"].traffic() - before).received


def test_a_claimed_address_counts_only_in_the_own_subnet(hosts):
    own, neighbour = hosts["paris"].machine, hosts["lyon"].machine
    nats.run(own, "ip", "link", "add", "containers", "up", "type", "bridge")
    nats.run(own, "ip", "addr", "add", "172.17.0.1/16", "dev", "containers")
    claims = [neighbour.address, own.address, "192.168.1.255", "192.168.2.3", "172.17.0.1"]
    claims += ["172.17.0.2", hosts["open"].public_address, "fd00::1"]
    with own.inside():
        allowed = [host for host in claims if punching.is_in_subnet((host, 80), own.address)]
    assert allowed == [neighbour.address]
