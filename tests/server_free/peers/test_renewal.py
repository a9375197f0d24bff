"""Issued certificates are renewed while a peer runs, and their handshakes may be slow."""

from __future__ import annotations

import ssl
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tls import check_files
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from support.offices import Office
from support.proxies import Proxy

FIRST = ModelId(1, 0, 0)


def arrives(holder: PeerHost, reader: PeerHost, address: str = "") -> bool:
    addresses = (address or holder.address, reader.address)
    one, two = (RunContext("t", b"k" * 32, node, "s", addresses) for node in (0, 1))
    with connect(holder.local_address, one) as there, connect(reader.local_address, two) as here:
        there.publish(FIRST, {"w": np.ones(3)}, [1])
        return not isinstance(here.fetch([FIRST], FetchTimeouts(silence_s=30))[0], Missing)


def test_a_peer_serves_the_renewed_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def ends() -> datetime:
        pem = ssl.get_server_certificate(("127.0.0.1", int(peer.address.split(":")[1])))
        return x509.load_pem_x509_certificate(pem.encode()).not_valid_after_utc

    office, now = Office(tmp_path), datetime.now(UTC).replace(microsecond=0)
    soon, later = now + timedelta(days=40), now + timedelta(days=90)
    with PeerHost(tls=office.issue("127.0.0.1", ends=soon)) as peer:
        files = office.issue("127.0.0.1", ends=later)
        key = Path(files.keyfile).read_bytes()
        Path(files.keyfile).write_bytes(key[:20])  # the renewal is not complete yet
        assert ends() == soon
        assert caplog.text.count("keeps its previous certificate") == 1
        Path(files.keyfile).write_bytes(key)
        assert ends() == later


def test_the_ca_can_be_replaced_too(tmp_path: Path) -> None:
    old = Office(tmp_path, "old")
    files = old.issue("127.0.0.1", ca=old.ca)
    with PeerHost(tls=files) as holder, PeerHost(tls=files) as reader:
        assert arrives(holder, reader)
        Office(tmp_path, "new").issue("127.0.0.1")
        assert arrives(holder, reader)


@pytest.mark.parametrize("order", [1, -1])
def test_an_expired_ca_beside_its_renewal_is_no_error(tmp_path: Path, order: int) -> None:
    office, now = Office(tmp_path), datetime.now(UTC)
    files, valid = office.issue("127.0.0.1", ca=office.ca), Path(office.ca).read_bytes()
    ca = x509.load_pem_x509_certificate(valid)
    dates = now - timedelta(days=9), now - timedelta(days=1)
    builder = x509.CertificateBuilder(
        ca.subject, ca.subject, ca.public_key(), 1, *dates, list(ca.extensions)
    )
    key = serialization.load_pem_private_key(office._ca.private_key_pem.bytes(), None)
    expired = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    Path(office.ca).write_bytes(b"".join([expired, valid][::order]))
    with PeerHost(tls=files) as holder, PeerHost(tls=files) as reader:
        assert arrives(holder, reader)
    Path(office.ca).write_bytes(expired + Path(Office(tmp_path / "other", "other").ca).read_bytes())
    with pytest.raises(ValueError, match="holds an expired certificate"):
        check_files(files)


@pytest.mark.slow
def test_a_handshake_may_take_seconds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Without a redial, a second connection means that the first was given up.
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.redial.REDIAL_S", 60.0)
    office = Office(tmp_path)
    files = office.issue("127.0.0.1", ca=office.ca)
    with PeerHost(tls=files) as holder, PeerHost(tls=files) as reader:
        # The proxy calls this when it has connected both sides, before it forwards anything.
        proxy = Proxy(holder.address, lambda: time.sleep(4))
        try:
            assert arrives(holder, reader, proxy.address)
        finally:
            proxy.close()
    assert proxy.connections == 1
