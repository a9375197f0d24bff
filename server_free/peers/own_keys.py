"""Creates a peer's self-signed ("self-made") TLS certificate, and validates other members'.

A peer without TLS options generates its own key. Trust comes from certificate pinning: the
ServerApp lists each node's certificate. A certificate thus only carries a public key. It needs no
CA or expiry date, so a wrong clock cannot invalidate it. Its only subject name is the hash of its
key, so it cannot impersonate another member.

The key is in the file ``own-key.pem``, in the peer's on-disk store. A ``PeerHost`` without a
store, but with a fixed port or ``local``, uses a folder for its addresses under ``gossip/keys`` in
Flower's home. Otherwise each start generates a new key. If the file is deleted during a run, the
node fails once and rejoins with its new key.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from functools import lru_cache
from pathlib import Path
from typing import cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from flwr_gossip.server_free.files import flower_home, private_folder, write_atomic

from .types import TlsFiles

KEY_FILE = "own-key.pem"
MAX_CERTIFICATE = 1000
"""The maximum length of a self-made certificate in PEM; ours have about 600 characters."""
_NOT_BEFORE = datetime(2000, 1, 1, tzinfo=UTC)
_NOT_AFTER = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # "no expiration date" in RFC 5280
_CURVE = ec.SECP256R1()
_PEM = serialization.Encoding.PEM


def default_folder(*addresses: str | None) -> Path:
    """Return the folder for the key of this user's peer with these addresses."""
    name = hashlib.sha256(repr(addresses).encode()).hexdigest()[:16]
    return flower_home() / "gossip" / "keys" / name


def own_files(folder: Path) -> TlsFiles:
    """Return the paths of the key and the certificate in ``folder``; create them if missing.

    They share one file, so that nobody can read a new key together with an old certificate. Raises
    ``ValueError`` if the folder cannot be used.
    """
    path = private_folder(folder.expanduser().absolute(), "the folder for the own key") / KEY_FILE
    try:
        if not path.exists():
            write_atomic(path, make_key(), durable=True)
    except OSError as error:
        raise ValueError(f"the own key {str(path)!r} cannot be written: {error.strerror}") from None
    return TlsFiles(str(path), str(path), self_made=True)


def make_key() -> tuple[bytes, bytes]:
    """Return a new private key and its certificate, in PEM."""
    key = ec.generate_private_key(_CURVE)
    template = _template(key.public_key())
    while not _is_canonical(certificate := template.sign(key, hashes.SHA256())):
        pass  # signatures are random, and half of them are canonical
    secret = key.private_bytes(
        _PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return secret, certificate.public_bytes(_PEM)


def sign(secret: bytes, text: bytes) -> bytes:
    """Return the signature of ``text`` with a private key from :func:`make_key`."""
    key = cast(ec.EllipticCurvePrivateKey, serialization.load_pem_private_key(secret, None))
    return key.sign(text, ec.ECDSA(hashes.SHA256()))


def has_signed(pem: str, signature: bytes, text: bytes) -> bool:
    """Return whether the key in ``pem``, which must pass :func:`name_of`, has signed ``text``."""
    key = cast(ec.EllipticCurvePublicKey, x509.load_pem_x509_certificate(pem.encode()).public_key())
    try:
        key.verify(signature, text, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def fingerprint_of(files: TlsFiles) -> str:
    """Return a digest of the key in a peer's certificate, or "" if that cannot be read.

    A client that cannot read the certificate cannot call any peer, and reports that when it tries.
    """
    try:
        key = x509.load_pem_x509_certificate(Path(files.certfile).read_bytes()).public_key()
    except (OSError, ValueError, UnsupportedAlgorithm):
        return ""
    public = key.public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(public).hexdigest()


def name_of(pem: str) -> str:
    """Validate an untrusted self-made certificate, and return its subject name.

    Raises ``ValueError`` unless the certificate is exactly what :func:`make_key` creates for its
    key. This rules out CA certificates and additional names.
    """
    if len(pem) > MAX_CERTIFICATE:
        raise ValueError(f"it has {len(pem)} characters, above the limit of {MAX_CERTIFICATE}")
    return _validate_certificate(pem)


@lru_cache(maxsize=4096)
def _validate_certificate(pem: str) -> str:
    try:
        certificate = x509.load_pem_x509_certificate(pem.encode())
        key = certificate.public_key()
        certificate.verify_directly_issued_by(certificate)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm, x509.InvalidVersion):
        raise ValueError("it is not a self-signed certificate in PEM") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or key.curve.name != _CURVE.name:
        raise ValueError(f"its key is not on the curve {_CURVE.name}")
    # The signed part does not depend on who signs, so any key yields the bytes to compare with.
    expected = _template(key).sign(ec.generate_private_key(_CURVE), hashes.SHA256())
    if certificate.tbs_certificate_bytes != expected.tbs_certificate_bytes:
        raise ValueError("it has other names, dates or extensions than a peer gives its key")
    if not _is_canonical(certificate) or certificate.public_bytes(_PEM).decode() != pem:
        raise ValueError("it is not in the form in which a peer writes it")
    return _name(key)


def _name(key: ec.EllipticCurvePublicKey) -> str:
    der = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return f"{hashlib.sha256(der).hexdigest()[:32]}.invalid"


def _template(key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, _name(key))])
    return (
        x509.CertificateBuilder(subject, subject, key, 1, _NOT_BEFORE, _NOT_AFTER)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(_name(key))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    )


def _is_canonical(certificate: x509.Certificate) -> bool:
    """Return whether the ECDSA signature is the lower ("low-S") of its two valid forms.

    Anyone can turn one form into the other. TLS looks up a trusted certificate by name, so such a
    copy of a member's certificate could shadow the original and lock that member out.
    """
    return 2 * decode_dss_signature(certificate.signature)[1] < _CURVE.group_order
