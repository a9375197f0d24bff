"""Creates the coordinator's certificate authority (CA) and its TLS server certificate.

The sites' invitations carry the CA, so it never changes, and the certificate can be replaced at any
time. The certificate also names the coordinator's versions: a site reads them in the handshake,
which needs no endpoint, and an upgrade needs no new invitations.
"""

from __future__ import annotations

import ipaddress
import secrets
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import cast

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.support.versions import flower_version, plugin_version

CA = "ca.pem"
# Each of these has a key and its certificate, so that a crash cannot leave one without the other.
AUTHORITY = "ca-key.pem"
SERVER = "server-key.pem"

LIFETIME = timedelta(days=825)
_CA_LIFETIME = timedelta(days=36_500)
_PEM = serialization.Encoding.PEM
_VERSION = x509.NameOID.ORGANIZATIONAL_UNIT_NAME
_SIGNS_CERTIFICATES = x509.KeyUsage(False, False, False, False, False, True, True, False, False)


def own_versions() -> dict[str, str]:
    """Return the packages that must agree on all machines, with their versions here."""
    return {"flwr-gossip": plugin_version(), "flwr": flower_version()}


def versions_in(certificate: x509.Certificate) -> dict[str, str]:
    """Return the :func:`own_versions` of the machine that has made a certificate."""
    named = certificate.subject.get_attributes_for_oid(_VERSION)
    pairs = (str(attribute.value).partition(" ") for attribute in named)
    return {package: version for package, _, version in pairs}


def create_authority(folder: Path) -> None:
    """Write a new CA into a folder."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name(f"flwr-gossip coordinator {secrets.token_hex(4)}")
    certificate = (
        _template(name, name, key, _CA_LIFETIME)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_SIGNS_CERTIFICATES, critical=True)
        .sign(key, hashes.SHA256())
    )
    _write(folder / AUTHORITY, key, certificate)
    write_atomic(folder / CA, [certificate.public_bytes(_PEM)], durable=True)
    (folder / SERVER).unlink(missing_ok=True)


def renew(folder: Path, host: str, margin: timedelta) -> bool:
    """Make a certificate for ``host``, unless the old one lasts for ``margin``; True if made."""
    now = datetime.now(UTC)
    if (folder / SERVER).exists():
        _, present = _read(folder / SERVER)
        lasts = present.not_valid_before_utc < now < present.not_valid_after_utc - margin
        if lasts and versions_in(present) == own_versions():
            return False
    ca_key, ca = _read(folder / AUTHORITY)
    key = ec.generate_private_key(ec.SECP256R1())
    # nginx calls the SuperLink as localhost, and Flower's programs as 127.0.0.1.
    hosts = x509.SubjectAlternativeName(map(_host, {host, "localhost", "127.0.0.1"}))
    versions = [f"{package} {version}" for package, version in own_versions().items()]
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    certificate = (
        _template(ca.subject, _name("SuperLink", *versions), key, LIFETIME)
        .add_extension(hosts, critical=False)
        .add_extension(issuer, critical=False)
        .add_extension(x509.ExtendedKeyUsage([x509.OID_SERVER_AUTH]), critical=False)
        .sign(ca_key, hashes.SHA256())
    )
    _write(folder / SERVER, key, certificate)
    return True


def _name(common: str, *versions: str) -> x509.Name:
    named = [x509.NameAttribute(_VERSION, version) for version in versions]
    return x509.Name([*named, x509.NameAttribute(x509.NameOID.COMMON_NAME, common)])


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _template(
    issuer: x509.Name, subject: x509.Name, key: ec.EllipticCurvePrivateKey, lifetime: timedelta
) -> x509.CertificateBuilder:
    begins = datetime.now(UTC) - timedelta(days=1)  # clocks differ
    public, number = key.public_key(), x509.random_serial_number()
    builder = x509.CertificateBuilder(issuer, subject, public, number, begins, begins + lifetime)
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)


def _write(path: Path, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> None:
    secret = key.private_bytes(
        _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    write_atomic(path, [certificate.public_bytes(_PEM), secret], durable=True)


def _read(path: Path) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    try:
        content = path.read_bytes()
        key = serialization.load_pem_private_key(content, None)
        return cast(ec.EllipticCurvePrivateKey, key), x509.load_pem_x509_certificate(content)
    except (OSError, ValueError):
        advice = "Delete it" if path.name == SERVER else "Restore it from a copy"
        raise RunError(f"{path} is missing or damaged. {advice}, and start again.") from None
