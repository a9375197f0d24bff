"""An invitation: all that a site needs to join a coordinator, as text that survives being mailed.

Between its two marks is Base64 of a JSON object, followed by that object's CRC-32. A reader ignores
the text around the marks, and all characters between them that Base64 does not have.
"""

from __future__ import annotations

import base64
import hashlib
import ipaddress
import re
import textwrap
import unicodedata
import zlib
from pathlib import Path
from typing import Annotated

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.files import read_text
from flwr_gossip.server_free.migrations.formats import INVITATION
from flwr_gossip.server_free.peers.addresses import HostPort, parse_host_port
from flwr_gossip.server_free.runs.ignore_files import hide_files
from flwr_gossip.server_free.support.logs import sanitize

_NAME = re.compile(r"[^\W_][\w.-]{0,39}")
_HOST_NAME = re.compile(r"(?=.{1,253}$)([A-Za-z0-9][\w-]*\.)*(?!\d+$)[A-Za-z0-9][\w-]*", re.ASCII)
_MARKED = re.compile(r"BEGIN\W+FLWR\W+GOSSIP\W+INVITATION(.*?)END\W+FLWR\W+GOSSIP", re.DOTALL)
_MAX_BYTES = 1 << 16

_TEXT = """\
KEEP THIS FILE SECRET. Whoever has it can train as its site, and read the
models of the other sites. Send it over a private channel. At the site, run:

    flwr-gossip join FILE --app DIR

DIR is the site's own copy of the project. With --any-app instead, the site
runs whatever code the coordinator sends.

-----BEGIN FLWR-GOSSIP INVITATION-----
{}
-----END FLWR-GOSSIP INVITATION-----
"""

Number = Annotated[int, msgspec.Meta(ge=0)]


def check_name(name: str) -> str:
    """Return the name of a site; raise ``ValueError`` unless it is harmless in a path."""
    # Scripts such as Devanagari write vowels as combining marks, which \w does not match.
    unmarked = "".join("_" if unicodedata.category(char)[0] == "M" else char for char in name)
    if not _NAME.fullmatch(unmarked):
        raise ValueError(
            "a site's name must have at most 40 letters, digits, dots, hyphens and underscores, "
            f"and start with a letter or digit, got {sanitize(name)!r}."
        )
    return name


def public_address(text: str, field: str, default_port: int = 0) -> HostPort:
    """Return an address for other machines; raise ``ValueError`` if they cannot connect to it."""
    if default_port and not re.search(r"^[^:]*:\d+$|\]:", text):
        address = HostPort(text.strip("[]"), default_port)
    else:
        address = parse_host_port(text, field)
    try:
        is_valid = "%" not in str(ipaddress.ip_address(address.host))  # a zone is this machine's
    except ValueError:
        is_valid = bool(_HOST_NAME.fullmatch(address.host))
    if not is_valid or address.is_wildcard or not address.port:
        raise ValueError(
            f"{field} is {sanitize(text)!r}; give the name or IP address, and the port, at which "
            "other machines reach this one, such as 10.0.0.1:9400."
        )
    return address


class Invitation(msgspec.Struct, frozen=True):
    """A site's name, its partition, its key in OpenSSH's format, and its coordinator."""

    name: str
    partition: Number
    num_partitions: Number
    node_id: Number
    key: str
    address: str
    relay: str
    ca: str
    format: int = INVITATION.number

    def __post_init__(self) -> None:
        check_name(self.name)
        public_address(self.address, "address")
        public_address(self.relay, "relay")
        x509.load_pem_x509_certificate(self.ca.encode("ascii"))
        self.private_key()

    def __repr__(self) -> str:
        return f"Invitation(name={self.name!r})"

    @property
    def folder_name(self) -> str:
        """A name for the site's folder, which differs between coordinators."""
        return f"{self.name}-{hashlib.sha256(self.ca.encode()).hexdigest()[:8]}"

    def private_key(self) -> ec.EllipticCurvePrivateKey:
        """Return the key with which the SuperNode authenticates itself."""
        key = serialization.load_ssh_private_key(self.key.encode(), None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise ValueError("its key is not on an elliptic curve")
        return key

    def text(self) -> str:
        """Return the content of its file."""
        content = msgspec.json.encode(self)
        encoded = base64.b64encode(content + zlib.crc32(content).to_bytes(4)).decode()
        return _TEXT.format(textwrap.fill(encoded, 64))


def new_key() -> tuple[str, bytes]:
    """Return the private and the public key of a SuperNode, in the formats that Flower reads."""
    key, formats = ec.generate_private_key(ec.SECP384R1()), serialization.Encoding
    secret = key.private_bytes(
        formats.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
    )
    public = key.public_key().public_bytes(formats.OpenSSH, serialization.PublicFormat.OpenSSH)
    return secret.decode(), public


def hide_invitations(folder: Path) -> None:
    """Keep Git from taking the invitations in a folder."""
    hide_files(folder, ["*.invite"])


def read_invitation(path: Path) -> Invitation:
    """Return the invitation in a file; raise ``RunError``, which never shows the content."""
    advice = "Ask the coordinator for the file NAME.invite."
    try:
        text = read_text(path, _MAX_BYTES)
    except PlanError as error:
        raise RunError(f"{error} {advice}") from None
    marked = _MARKED.findall(text)
    if len(marked) != 1:
        contents = f"{len(marked)} invitations, not one" if marked else "no whole invitation"
        raise RunError(f"{path} has {contents}. {advice}")
    encoded = re.sub(r"[^A-Za-z0-9+/]", "", marked[0])
    try:
        decoded = base64.b64decode(f"{encoded}==")
        content, checksum = decoded[:-4], decoded[-4:]
        if zlib.crc32(content).to_bytes(4) != checksum:
            raise ValueError
        fields = msgspec.json.decode(content, type=dict)
        return msgspec.convert(INVITATION.upgrade(fields, fields.get("format"), path), Invitation)
    except RunError:
        raise
    except (ValueError, TypeError, msgspec.DecodeError, RecursionError, UnsupportedAlgorithm):
        raise RunError(f"the invitation in {path} is damaged. {advice}") from None
