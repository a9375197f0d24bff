"""Keys that peers make themselves, and the check of other members' certificates.

A self-made certificate only carries a public key. It is trusted because the ServerApp lists it for
a node, so it needs neither an issuer nor an end date, and no clock can make it invalid. Its only
name is the hash of its key, so it cannot stand in for another member's.

The key is the file ``own-key.pem``. It is in the peer's store, or with a fixed port or ``--local``
in a folder for these addresses under ``gossip/keys`` in Flower's home. Otherwise each start makes a
new one. If it is deleted during a run, the node fails once, and joins again with its new key.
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
"""Characters of a self-made certificate in PEM; ours have about 600."""
_BEGINS = datetime(2000, 1, 1, tzinfo=UTC)
_ENDS = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)  # "no expiration date" in RFC 5280
_CURVE = ec.SECP256R1()
_PEM = serialization.Encoding.PEM


def default_folder(*addresses: str | None) -> Path:
    """Return the folder for the key of this user's peer with these addresses."""
    name = hashlib.sha256(repr(addresses).encode()).hexdigest()[:16]
    return flower_home() / "gossip" / "keys" / name


def own_files(folder: Path) -> TlsFiles:
    """Return the file with the key and the certificate in ``folder``; make it if it is missing.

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
    """Return whether the key of a certificate that passed :func:`name_of` has signed ``text``."""
    key = cast(ec.EllipticCurvePublicKey, x509.load_pem_x509_certificate(pem.encode()).public_key())
    try:
        key.verify(signature, text, ec.ECDSA(hashes.SHA256()))
    except InvalidSignature:
        return False
    return True


def fingerprint_of(files: TlsFiles) -> str:
    """Return a digest of the key in a peer's certificate, or "" if that cannot be read.

    A client that cannot read it cannot call any peer, and says so when it tries.
    """
    try:
        key = x509.load_pem_x509_certificate(Path(files.certfile).read_bytes()).public_key()
    except (OSError, ValueError, UnsupportedAlgorithm):
        return ""
    public = key.public_bytes(_PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    return hashlib.sha256(public).hexdigest()


def name_of(pem: str) -> str:
    """Return the name in a self-made certificate, which may come from another machine.

    Raises ``ValueError`` unless it is exactly what :func:`make_key` makes for its key. So it is no
    CA, and has no other name.
    """
    if len(pem) > MAX_CERTIFICATE:
        raise ValueError(f"it has {len(pem)} characters, above the limit of {MAX_CERTIFICATE}")
    return _checked_name(pem)


@lru_cache(maxsize=4096)
def _checked_name(pem: str) -> str:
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
        x509.CertificateBuilder(subject, subject, key, 1, _BEGINS, _ENDS)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(_name(key))]), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
    )


def _is_canonical(certificate: x509.Certificate) -> bool:
    """Return whether the signature is the lower one of its two valid forms.

    Anyone can turn one into the other. TLS looks a trusted certificate up by its name, so such a
    copy of a member's certificate could hide the original and lock that member out.
    """
    return 2 * decode_dss_signature(certificate.signature)[1] < _CURVE.group_order
