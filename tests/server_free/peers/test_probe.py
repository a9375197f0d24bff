"""A probe names the problem between two peers: address, port, TLS, certificate, key or version."""

from __future__ import annotations

import datetime
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from flwr_gossip.server_free.peers.client import probe as probing
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.server import credentials, host
from flwr_gossip.server_free.peers.server import network_service as network
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext, TlsFiles
from flwr_gossip.server_free.reachability import Unreachable
from support.offices import Office
from support.proxies import Proxy, free_port, mute_socket

pytestmark = pytest.mark.usefixtures("patient_probes")

KEY = b"k" * 32


class Company(Office):
    """An office that issues each certificate into a new folder, with its own CA by default."""

    def issue(self, *hosts: str, **options: Any) -> TlsFiles:
        self.folder = self.folder / "next"
        self.folder.mkdir()
        return super().issue(*(hosts or ("127.0.0.1",)), **{"ca": self.ca, **options})


@pytest.fixture
def unchecked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let peers start with bad certificates, as if these had become invalid later."""
    monkeypatch.setattr(host, "check_files", lambda files, address=None: files)
    monkeypatch.setattr(credentials, "authority_of", lambda files: "")


@pytest.fixture
def ours(tmp_path: Path) -> Company:
    return Company(tmp_path / "ours")


@pytest.fixture
def theirs(tmp_path: Path) -> Company:
    return Company(tmp_path / "theirs")


def probe(stack: ExitStack, mine: TlsFiles | None, *addresses: str) -> list[Unreachable]:
    """Probe these addresses from node 0, whose peer has the files ``mine``."""
    own = stack.enter_context(PeerHost(tls=mine))
    context = RunContext("t", KEY, 0, "s", (own.address, *addresses))
    link = stack.enter_context(connect(own.local_address, context))
    found = link.probe(range(1, len(addresses) + 1))
    assert link.known_missing.keys() == {one.holder for one in found}
    return found


def peer(stack: ExitStack, files: TlsFiles | None, **options: Any) -> str:
    return stack.enter_context(PeerHost(tls=files, **options)).address


def test_a_probe_of_reachable_peers_returns_nothing(stack: ExitStack, ours: Company) -> None:
    addresses = [peer(stack, ours.issue()) for _ in range(3)]
    assert probe(stack, ours.issue(), *addresses) == []


def test_plain_peers_can_talk(stack: ExitStack) -> None:
    assert probe(stack, None, peer(stack, None)) == []


def test_a_line_that_breaks_once_is_tried_again(stack: ExitStack) -> None:
    limits = [1]  # of the first connection one byte of the answer comes through
    peers = peer(stack, None)
    proxy = stack.enter_context(closing(Proxy(peers, lambda: limits.pop() if limits else None)))
    assert probe(stack, None, proxy.address) == []
    assert not limits and proxy.connections > 1


@pytest.mark.slow
def test_all_that_can_be_wrong_with_an_address(
    stack: ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    def prober(context: RunContext, tls: Any, timeout_s: float, target: Any) -> probing.Prober:
        return probing.Prober(context, tls, 5.0 if target.address == mute else timeout_s, target)

    monkeypatch.setattr("flwr_gossip.server_free.peers.client.node_peers.Prober", prober)
    monkeypatch.setattr(probing, "DIAGNOSE_S", 1.0)
    closed = f"127.0.0.1:{free_port()}"
    mute = stack.enter_context(mute_socket())
    name = "x" * 64 + ".invalid"  # too long for DNS, so no name server is asked
    nowhere = f"{name}:9400"
    found = probe(stack, None, closed, mute, nowhere, "no address", peer(stack, None))
    assert [(one.reader, one.holder, one.address) for one in found] == [
        (0, 1, closed),
        (0, 2, mute),
        (0, 3, nowhere),
        (0, 4, "no address"),
    ]
    assert [one.kind for one in found] == ["refused", "timed-out", "no-such-name", "no-such-name"]
    assert "did not answer within 5 s" in found[1].reason
    assert f"'{name}' does not resolve" in found[2].reason


def expired() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=1)


@pytest.mark.usefixtures("unchecked")
def test_what_can_be_wrong_with_their_certificate(
    stack: ExitStack, ours: Company, theirs: Company
) -> None:
    found = probe(
        stack,
        ours.issue(),
        peer(stack, theirs.issue(ca=ours.ca)),
        peer(stack, ours.issue("10.0.0.9")),
        peer(stack, ours.issue(ends=expired())),
        peer(stack, None),
    )
    assert [one.kind for one in found] == [*["certificate"] * 3, "plain-text"]
    reasons = [one.reason for one in found]
    assert reasons[0] == f"unknown CA: {ours.ca} did not sign its certificate"
    assert reasons[1] == "wrong host name: its certificate is not for 127.0.0.1"
    assert reasons[2].startswith("expired: its certificate has expired")
    assert "it speaks plain text" in reasons[3]


@pytest.mark.usefixtures("unchecked")
@pytest.mark.parametrize(
    ("problem", "kind", "says"),
    [
        ("plain", "plain-text", "it speaks TLS and this peer does not"),
        ("other CA", "certificate", "no other peer would accept it"),
        ("expired", "certificate", "expired"),
        ("other host", "certificate", "is not valid for its own address 127.0.0.1:"),
    ],
)
def test_what_can_be_wrong_with_the_own_certificate(
    stack: ExitStack, ours: Company, theirs: Company, problem: str, kind: str, says: str
) -> None:
    mine = {
        "plain": None,
        "other CA": theirs.issue(ca=ours.ca),
        "expired": ours.issue(ends=expired()),
        "other host": ours.issue("10.0.0.9"),
    }[problem]
    (found,) = probe(stack, mine, peer(stack, ours.issue()))
    assert (found.kind, says in found.reason) == (kind, True), found


def test_no_client_certificate(
    stack: ExitStack, ours: Company, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", ours.ca)  # the system's CAs: then TLS is not mutual
    (found,) = probe(stack, ours.issue(ca=None), peer(stack, ours.issue()))
    assert found.kind == "certificate"
    assert "demands a client certificate" in found.reason


def test_another_key_of_the_run(stack: ExitStack) -> None:
    other = stack.enter_context(PeerHost())
    other.mailbox.open("t", KEY)
    stack.enter_context(_tokens_of(b"x" * 32))
    (found,) = probe(stack, None, other.address)
    assert (found.kind, found.reason) == ("token", "the token is not valid for this run")


def _tokens_of(key: bytes) -> Any:
    patch = pytest.MonkeyPatch()
    make = probing.make_token
    patch.setattr(probing, "make_token", lambda _, *signed: make(key, *signed))
    stack = ExitStack()
    stack.callback(patch.undo)
    return stack


def test_another_version(stack: ExitStack, monkeypatch: pytest.MonkeyPatch) -> None:
    address = peer(stack, None)
    request = probing.probe_request
    changed = [99]

    def from_the_future(*args: Any) -> Any:
        made = request(*args)
        made.protocol = changed[0]
        return made

    monkeypatch.setattr(probing, "probe_request", from_the_future)
    monkeypatch.setattr(probing, "WIRE_VERSION", 99)
    answer = network.answer_probe
    monkeypatch.setattr(
        "flwr_gossip.server_free.peers.server.network_service.answer_probe",
        lambda *args: _as_of_now(answer(*args)),
    )
    (found,) = probe(stack, None, address)
    assert found.kind == "version"
    assert "install the same version" in found.reason


def _as_of_now(reply: Any) -> Any:
    reply.protocol = 1
    return reply


def test_hosts_of_one_process_need_no_probe() -> None:
    with InProcessPeer() as own, InProcessPeer() as other:
        context = RunContext("t", KEY, 0, "s", (own.address, other.address))
        with connect(own.local_address, context) as link:
            assert link.probe([1]) == []


def test_nodes_that_only_one_client_cannot_reach_are_not_reported(stack: ExitStack) -> None:
    own = stack.enter_context(PeerHost())
    addresses = (own.address, f"127.0.0.1:{free_port()}", own.address)
    context = RunContext("t", KEY, 0, "s", addresses)
    reader = stack.enter_context(connect(own.local_address, context))
    assert [one.holder for one in reader.probe([1])] == [1]
    reader.report_missing({1: "no model", 2: "gone"})
    told = own.mailbox.known_missing("t", "s")
    assert dict(told) == {2: "gone"}
