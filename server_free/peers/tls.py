"""TLS between peers: checks certificates and creates the credentials for gRPC.

gRPC reports a bad certificate only as a failed connection, and often only to the other side. So the
files are checked when a peer starts, and the error names the option, the file and the problem.

A peer's options decide whom it trusts. Either all peers of a run have self-made keys, with
self-signed certificates, or none has.

- No option: it generates its own key, and trusts the members of its runs, and for orders their
  ServerApp.
- ``--ssl-certfile``, ``--ssl-keyfile`` and ``--ssl-ca-certfile``: it trusts that CA, and for orders
  the ServerApp. The CA file may hold expired certificates beside a valid one.
- Only the first two: it trusts the system's CAs. Readers present no certificate, so TLS is not
  mutual.
- ``--insecure``: models travel in plain text, to everybody who has the key of the run.

If the files are replaced by unusable ones, the peer warns and keeps the previous ones.
"""

from __future__ import annotations

import ipaddress
import os
import ssl
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from logging import WARNING
from pathlib import Path

import grpc
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.types import PrivateKeyTypes
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from flwr_gossip.server_free.support.logs import log

from .addresses import parse_host_port
from .own_keys import name_of
from .types import TlsFiles

WARN_BEFORE = timedelta(days=30)
"""A peer warns at its start if a certificate expires within this time."""
CERTFILE, KEYFILE, CA_CERTFILE = "--ssl-certfile", "--ssl-keyfile", "--ssl-ca-certfile"
"""The command-line options named in errors; they set the fields of ``TlsFiles``."""
USES = {
    "serverAuth": ExtendedKeyUsageOID.SERVER_AUTH,
    "clientAuth": ExtendedKeyUsageOID.CLIENT_AUTH,
}


def check_files(files: TlsFiles, address: str | None = None) -> TlsFiles:
    """Check that peers will accept these files; return them with absolute paths.

    Parameters
    ----------
    files : TlsFiles
        The files as the user gave them.
    address : str | None (default: None)
        The advertised ``host:port`` for which the certificate must be valid, if it is known.

    Raises
    ------
    ValueError
        If a file cannot be used; names the option, the file and the problem.
    """
    chain = _certificates(CERTFILE, files.certfile)
    key = _private_key(files.keyfile)
    _check_key(files, chain, key)
    for certificate in chain:
        _check_dates(CERTFILE, files.certfile, certificate)
    _check_uses(files, chain[0])
    if files.ca_certfile is not None:
        root = _root_of(files.certfile, chain, files.ca_certfile)
        _check_dates(CA_CERTFILE, files.ca_certfile, root)
    if address is not None:
        _check_host(files.certfile, chain[0], address)
    ca_certfile = None if files.ca_certfile is None else os.path.abspath(files.ca_certfile)
    return TlsFiles(os.path.abspath(files.certfile), os.path.abspath(files.keyfile), ca_certfile)


def own_certificate(files: TlsFiles) -> str:
    """Return the self-made certificate in these files; raises ``ValueError`` if it is damaged."""
    try:
        chain = _certificates(CERTFILE, files.certfile)
        _check_key(files, chain, _private_key(files.keyfile))
        pem = chain[0].public_bytes(Encoding.PEM).decode()
        name_of(pem)
    except ValueError:
        raise ValueError(
            f"the own key {files.keyfile!r} is damaged. Delete it, and the peer makes a new one"
        ) from None
    return pem


def _read(option: str, path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError as error:
        raise ValueError(f"{option} {path!r} cannot be read: {error.strerror}") from None


def _certificates(option: str, path: str) -> list[x509.Certificate]:
    """Return the certificates of a PEM file in their order, at least one."""
    content = _read(option, path)
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        hint = ""
        if b"PRIVATE KEY" in content:
            hint = f"; it holds a private key, which {KEYFILE} takes"
        raise ValueError(f"{option} {path!r} holds no PEM certificate{hint}") from None


def _private_key(path: str) -> PrivateKeyTypes:
    content = _read(KEYFILE, path)
    try:
        return load_pem_private_key(content, password=None)
    except TypeError:
        raise ValueError(
            f"{KEYFILE} {path!r} is encrypted, and a peer cannot ask for the password. Decrypt it "
            "(openssl pkey -in KEY -out PLAIN) and protect it with file permissions"
        ) from None
    except ValueError:
        hint = ""
        if b"CERTIFICATE" in content:
            hint = f"; it holds a certificate, which {CERTFILE} takes"
        raise ValueError(f"{KEYFILE} {path!r} holds no PEM private key{hint}") from None


def _check_key(files: TlsFiles, chain: Sequence[x509.Certificate], key: PrivateKeyTypes) -> None:
    public_key = key.public_key()
    matches = [i for i, certificate in enumerate(chain) if certificate.public_key() == public_key]
    if not matches:
        raise ValueError(
            f"{KEYFILE} {files.keyfile!r} is not the key of the certificate in {CERTFILE} "
            f"{files.certfile!r}"
        )
    if matches[0] != 0:
        raise ValueError(
            f"{CERTFILE} {files.certfile!r} is in the wrong order: the peer's own certificate "
            f"must come first, followed by its issuers, but is number {matches[0] + 1}"
        )


def _check_dates(option: str, path: str, certificate: x509.Certificate) -> None:
    now = datetime.now(UTC)
    start, expiry = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    name = certificate.subject.rfc4514_string()
    if now > expiry:
        raise ValueError(f"{option} {path!r} holds an expired certificate: {name} ended {expiry}")
    if now > expiry - WARN_BEFORE:
        log(
            WARNING,
            "%s %r: the certificate of %s expires on %s. Renew it; the peer needs no restart.",
            option,
            path,
            name,
            expiry.date(),
        )
    if now < start:
        raise ValueError(
            f"{option} {path!r} holds a certificate that is not valid yet: {name} begins {start} "
            f"and this machine's clock says {now:%Y-%m-%d %H:%M:%S%z}"
        )


def _check_uses(files: TlsFiles, certificate: x509.Certificate) -> None:
    """Raise unless the certificate allows all roles in which it is used.

    A peer is a TLS server. Under mutual TLS its clients present the same certificate to others.
    """
    try:
        extension = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage)
    except x509.ExtensionNotFound:
        return
    needed = list(USES) if files.ca_certfile is not None else ["serverAuth"]
    for use in needed:
        if USES[use] not in extension.value:
            raise ValueError(
                f"{CERTFILE} {files.certfile!r} is not made for {use}: its extended key usage "
                f"must have {' and '.join(needed)}"
            )


def authority_of(files: TlsFiles) -> str:
    """Return the PEM of the root CA of the peer's certificate, or "" without a CA file.

    Raises ``ValueError`` if the CA file has no such root.
    """
    if files.ca_certfile is None:
        return ""
    chain = _certificates(CERTFILE, files.certfile)
    return _root_of(files.certfile, chain, files.ca_certfile).public_bytes(Encoding.PEM).decode()


def _root_of(path: str, chain: Sequence[x509.Certificate], ca_path: str) -> x509.Certificate:
    """Return the newest certificate in the CA file that anchors ``chain``; ignore any others."""
    roots = _certificates(CA_CERTFILE, ca_path)
    roots.sort(key=lambda root: (_is_current(root), root.not_valid_after_utc), reverse=True)
    certificate = chain[0]
    for _ in chain:
        root = certificate if certificate in roots else _issuer(certificate, roots)
        if root is not None:
            return root
        if (issuer := _issuer(certificate, chain[1:])) is None:
            break
        certificate = issuer
    raise ValueError(
        f"{CERTFILE} {path!r} was not issued by the CA in {CA_CERTFILE} {ca_path!r} "
        f"({roots[0].subject.rfc4514_string()}): no other peer would accept it"
    )


def _issuer(
    certificate: x509.Certificate, candidates: Iterable[x509.Certificate]
) -> x509.Certificate | None:
    for candidate in candidates:
        with suppress(ValueError, TypeError, InvalidSignature):
            certificate.verify_directly_issued_by(candidate)
            return candidate
    return None


def _check_host(path: str, certificate: x509.Certificate, address: str) -> None:
    names = _names(certificate)
    if not covers(names, address):
        name_list = ", ".join(name.decode() for name in names) or "none"
        raise ValueError(
            f"{CERTFILE} {path!r} is not good for the advertised address {address}: its subject "
            f"alternative names are {name_list}. Issue it for that host, or advertise one of these "
            "(--advertise HOST:PORT)"
        )


def _names(certificate: x509.Certificate) -> list[bytes]:
    """Return the subject alternative names, in the form in which gRPC reports a caller's names."""
    try:
        extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except x509.ExtensionNotFound:
        return []
    hosts = extension.value.get_values_for_type(x509.DNSName)
    addresses = map(str, extension.value.get_values_for_type(x509.IPAddress))
    return [name.encode() for name in (*hosts, *addresses)]


def covers(names: Iterable[bytes], address: str) -> bool:
    """Return whether a certificate with these subject names is valid for the host of ``address``.

    Parameters
    ----------
    names : Iterable[bytes]
        The DNS names and IP addresses of the certificate.
    address : str
        An advertised ``host:port``.
    """
    host = parse_host_port(address, "address").host
    return any(_matches(name.decode(errors="replace"), host) for name in names)


def _matches(name: str, host: str) -> bool:
    try:
        return ipaddress.ip_address(name) == ipaddress.ip_address(host)
    except ValueError:
        pass
    if name.startswith("*."):
        return host.partition(".")[2].lower() == name[2:].lower()
    return name.lower() == host.lower()


def read_files(files: TlsFiles) -> tuple[bytes, bytes, bytes]:
    """Return the content of the key file, the certificate file, and the CA file or b""."""
    key, chain = Path(files.keyfile).read_bytes(), Path(files.certfile).read_bytes()
    roots = b"" if files.ca_certfile is None else Path(files.ca_certfile).read_bytes()
    return key, chain, roots


def current_roots(content: bytes) -> bytes:
    """Return the currently valid certificates of a CA file, or the whole file if none is valid.

    gRPC tries only one of the CAs that have the same name, and that may be an expired one.
    """
    current = filter(_is_current, _parse_certificates(content))
    return b"".join(root.public_bytes(Encoding.PEM) for root in current) or content


@lru_cache(maxsize=4)
def _parse_certificates(content: bytes) -> list[x509.Certificate]:
    with suppress(ValueError):
        return x509.load_pem_x509_certificates(content)
    return []


def _is_current(certificate: x509.Certificate) -> bool:
    return certificate.not_valid_before_utc <= datetime.now(UTC) <= certificate.not_valid_after_utc


def channel_credentials(files: TlsFiles, pin: str = "") -> grpc.ChannelCredentials:
    """Return a caller's credentials; with a self-made key they trust only the PEM ``pin``."""
    if not files.is_mutual:
        return grpc.ssl_channel_credentials(system_roots())
    key, chain, roots = read_files(files)
    trusted = pin.encode() if files.self_made else current_roots(roots)
    return grpc.ssl_channel_credentials(trusted, key, chain)


def system_roots() -> bytes | None:
    """Return the system's CA certificates, or None to use gRPC's bundled roots.

    gRPC itself would not find them if they are separate files in a folder.
    """
    defaults = ssl.get_default_verify_paths()
    if defaults.cafile:  # None if there is no such file
        return Path(defaults.cafile).read_bytes()
    ca_files = {path.resolve() for path in Path(defaults.capath or os.devnull).glob("*.[0-9]")}
    return b"\n".join(path.read_bytes() for path in sorted(ca_files) if path.is_file()) or None
