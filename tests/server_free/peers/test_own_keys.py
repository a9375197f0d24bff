"""Peers that make their own keys: who is served, who waits, and what a restart keeps."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import numpy as np
import pytest
import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import own_keys
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client import fetch
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.credentials import ServerCredentials
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.tls import channel_credentials
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.peers.wire import CHANNEL_OPTIONS, fetch_request, raw_fetch
from flwr_gossip.server_free.sites.membership import Membership
from support.offices import Office

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

FIRST = ModelId(1, 0, 0)
MODEL = {"w": np.arange(1000, dtype=np.float32)}
PATIENT = FetchTimeouts(silence_s=30)
HASTY = FetchTimeouts(silence_s=30, start_s=0.3)
"""Gives up soon on a live peer that does not know the reader."""
DEAF = FetchTimeouts(silence_s=0.5, start_s=0.3)
"""Gives up soon on a peer that never answers."""
Start = Callable[..., PeerHost]


@pytest.fixture
def start() -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(PeerHost(**(options or {"own_key": True})))


def run_of(*hosts: PeerHost, version: int = 1, removed: tuple[int, ...] = ()) -> RunContext:
    certificates = tuple(host.info.certificate for host in hosts)
    members = Membership(version, certificates if any(certificates) else (), frozenset(removed))
    return RunContext("t", b"k" * 32, 0, "s", tuple(h.address for h in hosts), members=members)


def publish(host: PeerHost, run: RunContext, model: Any = MODEL) -> None:
    with connect(host.local_address, run) as link:
        link.publish(FIRST, model, (), keep=True)


def read(host: PeerHost, run: RunContext, node: int, timeouts: FetchTimeouts = PATIENT) -> str:
    """Return "served", or the kind and the reason why not."""
    with connect(host.local_address, replace(run, node=node)) as link:
        (found,) = link.fetch([FIRST], timeouts)
    if isinstance(found, Missing):
        return f"{found.kind}: {found.reason}"
    np.testing.assert_array_equal(found["w"], MODEL["w"])
    return "served"


def test_members_are_served_and_nobody_under_their_name(start: Start) -> None:
    holder, one, two, outsider = (start() for _ in range(4))
    run = run_of(holder, one, two)
    publish(holder, run)
    assert read(one, run, 1) == "served"
    assert "not that of node 1" in read(two, run_of(holder, two, one), 1)
    # Even with the key of the run, a stranger does not get through the handshake.
    assert read(outsider, run_of(holder, outsider), 1, HASTY).startswith("not-started")
    # A member of another run does, and is refused then.
    publish(holder, replace(run_of(holder, outsider), training="other"))
    assert "not that of node 1" in read(outsider, run_of(holder, outsider), 1)
    assert read(outsider, run_of(holder, outsider, version=9), 1, HASTY).startswith("not-started")


@pytest.mark.slow
def test_a_run_may_have_more_members_than_a_handshake_can_name(start: Start) -> None:
    """Older releases of gRPC list all trusted names, for which TLS has only 65,535 bytes."""
    holder, reader = start(), start()
    run = run_of(holder, reader)
    others = tuple(own_keys.make_key()[1].decode() for _ in range(1500))
    members = Membership(1, run.members.certificates + others, frozenset())
    run = replace(run, members=members, addresses=run.addresses + ("127.0.0.1:1",) * len(others))
    publish(holder, run)
    assert read(reader, run, 1, FetchTimeouts(silence_s=10, start_s=10)) == "served"


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_channel_accepts_only_the_pinned_peer(start: Start) -> None:
    holder, reader, other = start(), start(), start()
    run = run_of(holder, reader, other)
    publish(other, replace(run, node=2))
    swapped = replace(run, node=1, addresses=(other.address, reader.address, holder.address))
    assert read(reader, swapped, 1, FetchTimeouts(silence_s=5, start_s=0.3)).startswith(
        "unreachable"
    )
    with connect(reader.local_address, swapped) as link:
        (found,) = link.probe([0])
    assert found.kind == "certificate" and "another key" in found.reason


def test_a_site_with_a_ca_accepts_no_self_made_certificate(start: Start, tmp_path: Path) -> None:
    office = Office(tmp_path)
    issued, own = start(tls=office.issue("127.0.0.1", ca=office.ca)), start()
    for holder, reader in ((issued, own), (own, issued)):
        run = replace(run_of(holder, reader), training=holder.address)
        publish(holder, run)
        assert read(reader, run, 1, DEAF).startswith(("unreachable", "refused", "silent"))


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_reader_waits_until_the_holder_has_the_list(
    start: Start, in_background: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    holder, reader = start(), start()
    run, waited, not_started = run_of(holder, reader), threading.Event(), fetch.Fetch._not_started

    def watch(self: fetch.Fetch) -> Missing | None:
        if (
            self.deadline.last_seen_at > self.deadline.started_at + 5
        ):  # longer than a dead peer gets
            waited.set()
        return not_started(self)

    monkeypatch.setattr(fetch.Fetch, "_not_started", watch)
    with connect(reader.local_address, replace(run, node=1)) as link:
        assert link.probe([0]) == []
    result = in_background(lambda: read(reader, run, 1, FetchTimeouts(silence_s=5)))
    assert waited.wait(60)
    publish(holder, run)
    assert result() == "served"
    holder.stop()
    assert read(reader, run, 1, DEAF).startswith("unreachable")


@pytest.mark.parametrize("kind", ["own key", "CA"])
def test_a_removed_site_is_cut_off_within_a_stream(start: Start, tmp_path: Path, kind: str) -> None:
    office = Office(tmp_path)
    options = {"tls": office.issue("127.0.0.1", ca=office.ca)} if kind == "CA" else {}
    holder, reader = start(**options), start(**options)
    run, size = run_of(holder, reader), 48 << 20
    publish(holder, run, {"w": np.zeros(size, np.uint8)})
    pin, files, asking = holder.info.certificate, reader.info.tls_files, replace(run, node=1)
    assert files is not None
    name = [("grpc.default_authority", own_keys.name_of(pin))] if pin else []
    settings = [*CHANNEL_OPTIONS, ("grpc.http2.bdp_probe", 0), ("grpc.enable_http_proxy", 0), *name]
    with grpc.secure_channel(holder.address, channel_credentials(files, pin), settings) as channel:
        call = raw_fetch(channel)
        challenge = pb.FetchFrame.FromString(next(call(fetch_request(asking, FIRST, 30)))).challenge
        stream = call(fetch_request(asking, FIRST, 30, challenge))
        received = len(next(stream)) + len(next(stream))
        connect(holder.local_address, run_of(holder, reader, version=2, removed=(1,))).close()
        with pytest.raises(grpc.RpcError, match="node 1 was removed"):
            for message in stream:
                received += len(message)
        assert received < size / 2
        connect(holder.local_address, run).close()  # a late client with the older list
        with pytest.raises(grpc.RpcError, match="node 1 was removed"):
            next(call(fetch_request(asking, FIRST, 30, challenge)))


def test_a_store_keeps_the_key_and_the_members(start: Start, tmp_path: Path) -> None:
    reader, removed = start(), start()
    with PeerHost(own_key=True, store=Store(tmp_path)) as holder:
        run = run_of(holder, reader, removed, removed=(2,))
        publish(holder, run)
    assert (tmp_path / own_keys.KEY_FILE).stat().st_mode & 0o077 == 0
    again = start(own_key=True, store=Store(tmp_path))
    run = replace(run, addresses=(again.address, *run.addresses[1:]))
    assert read(reader, run, 1) == "served"
    assert read(removed, run, 2, HASTY) != "served"


def test_without_a_store_each_peer_finds_its_key_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))

    def certificate(port: int) -> str:
        with PeerHost(advertise=f"127.0.0.1:{port}", own_key=True) as host:
            return host.info.certificate

    assert certificate(9400) == certificate(9400) != certificate(9401)
    for path in tmp_path.rglob(own_keys.KEY_FILE):
        path.write_text("damaged")
    with pytest.raises(ValueError, match="is damaged"):
        certificate(9400)


def test_deleting_the_key_renews_it_without_a_restart(start: Start, tmp_path: Path) -> None:
    holder, reader = start(own_key=str(tmp_path)), start()
    old = run_of(holder, reader)
    publish(holder, old)
    (tmp_path / own_keys.KEY_FILE).unlink()
    with pytest.raises(PeerError, match="another key than when it joined"):
        publish(holder, old)
    new = run_of(holder, reader, version=2)
    publish(holder, new)
    assert read(reader, new, 1) == "served"


def signed(change: Callable[[ec.EllipticCurvePublicKey], Any], canonical: bool = True) -> str:
    key = ec.generate_private_key(ec.SECP256R1())
    while True:
        certificate = change(key.public_key()).sign(key, hashes.SHA256())
        if own_keys._is_canonical(certificate) == canonical:
            return str(certificate.public_bytes(serialization.Encoding.PEM).decode())


def with_extensions(key: ec.EllipticCurvePublicKey, *names: str, ca: bool = False) -> Any:
    builder = own_keys._template(key)
    builder._extensions = []
    alternatives = x509.SubjectAlternativeName(map(x509.DNSName, [own_keys._name(key), *names]))
    constraints = x509.BasicConstraints(ca, None)
    return builder.add_extension(alternatives, False).add_extension(constraints, True)


def test_only_a_certificate_as_peers_make_it_is_accepted(start: Start) -> None:
    good = signed(with_extensions)
    name, other = own_keys.name_of(good), x509.load_pem_x509_certificate(good.encode())
    host = start()
    for bad in (
        "not a certificate",
        "x" * 10**6,
        good + "\n",
        good + good,
        trustme.CA().cert_pem.bytes().decode(),
        signed(lambda key: with_extensions(key, ca=True)),
        signed(lambda key: with_extensions(key, name)),
        signed(lambda key: own_keys._template(other.public_key())),
        signed(with_extensions, canonical=False),
    ):
        run = replace(run_of(host, host), members=Membership(1, (host.info.certificate, bad)))
        with pytest.raises(PeerError, match="certificate of node 1 is not valid"):
            connect(host.local_address, run)
    assert host.mailbox.trainings.certificates() == set()


def test_a_certificate_with_another_kind_of_key_is_refused() -> None:
    other_curve = ec.generate_private_key(ec.SECP384R1())
    for key, digest in ((other_curve, hashes.SHA256()), (Ed25519PrivateKey.generate(), None)):
        certificate = own_keys._template(key.public_key()).sign(key, digest)
        with pytest.raises(ValueError, match="not on the curve"):
            own_keys.name_of(certificate.public_bytes(serialization.Encoding.PEM).decode())


def test_a_key_that_cannot_be_used_or_written_is_not_served(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    files = own_keys.own_files(tmp_path)
    credentials, path = ServerCredentials(files, "", tuple), Path(files.keyfile)
    before = credentials.served()
    path.write_bytes(own_keys.make_key()[0] + before.certificate.encode())
    assert credentials.served() == before and "is damaged" in caplog.text
    path.unlink()
    monkeypatch.setattr(own_keys, "write_atomic", Mock(side_effect=PermissionError))
    assert credentials.served() == before and "cannot be written" in caplog.text
    path.mkdir()
    assert credentials.served() == before and "cannot be read" in caplog.text
    assert own_keys.fingerprint_of(files) == ""


def test_an_own_key_never_replaces_a_given_certificate(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="exclude each other"):
        PeerHost(own_key=True, tls=Office(tmp_path).issue("127.0.0.1"))


def test_a_long_certificate_is_not_even_parsed() -> None:
    with pytest.raises(ValueError, match="characters"):
        own_keys.name_of("x" * (own_keys.MAX_CERTIFICATE + 1))


@pytest.mark.parametrize("fixed", [{"listen": "127.0.0.1:9400"}, {"local": "unix:peer.sock"}])
def test_any_fixed_address_gives_the_key_a_lasting_folder(fixed: dict[str, str]) -> None:
    one, other = (PeerHost(own_key=True, advertise="127.0.0.1:0", **fixed) for _ in range(2))
    assert one._key_folder() == other._key_folder()
