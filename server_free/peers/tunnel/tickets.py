"""Authentication at a relay, the server that connects sites without open ports.

The relay's operator gives the ServerApp a *token*: the hash of the relay's certificate and a
secret. With it, the ServerApp signs *tickets* (HMAC), each valid for one node of one run, for seven
days.

After a node is removed, the other nodes' new tickets name it. The relay then closes its tunnels and
opens no more for it; members can still read its last model. A restarted relay learns of this when a
member registers. Tickets name at most 100 removed nodes, but peers refuse all removed nodes.
"""

from __future__ import annotations

import hmac
import os
import re
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta

from flwr_gossip.server_free.errors import PlanError, WireError
from flwr_gossip.server_free.files import flower_home, read_text
from flwr_gossip.server_free.peers.addresses import parse_host_port
from flwr_gossip.server_free.support.logs import sanitize

TOKEN_VARIABLE = "FLWR_GOSSIP_RELAY_TOKEN"
TOKEN_FILE = "token"
VALID_S = 7 * 24 * 3600
"""Every message brings a new ticket, so one has to outlast only the longest segment."""
MAX_REMOVED = 100
"""The most removed nodes in a ticket; more would not fit into a message to the relay."""

Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
Node = Annotated[int, Meta(ge=0, lt=1 << 31)]


class Ticket(msgspec.Struct, frozen=True, array_like=True):
    """One node's admission to one relay; ``pin`` is the SHA-256 of the relay's certificate.

    ``removed`` lists the nodes whose older tickets may open no more tunnels.
    """

    relay: Annotated[str, Meta(pattern=r"\A[!-~]{1,260}\Z")]
    pin: Digest
    run: Annotated[str, Meta(min_length=1, max_length=128)]
    node: Node
    expires: Annotated[int, Meta(ge=0, lt=1 << 62)]
    mac: Digest
    removed: Annotated[tuple[Node, ...], Meta(max_length=MAX_REMOVED)] = ()

    def __post_init__(self) -> None:
        parse_host_port(self.relay, "relay")

    def __repr__(self) -> str:
        return f"Ticket(relay={self.relay!r}, run={self.run!r}, node={self.node})"

    def encode(self) -> bytes:
        """Serialize the ticket."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, data: bytes) -> Ticket:
        """Deserialize a ticket; raises ``WireError``."""
        try:
            return msgspec.msgpack.decode(data, type=cls)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise WireError(f"a relay's ticket is malformed: {sanitize(str(error))}") from None


@dataclass(frozen=True, slots=True)
class Token:
    """The pin of a relay's certificate, and the secret with which it checks tickets."""

    pin: bytes
    secret: bytes = field(repr=False)

    @classmethod
    def parse(cls, text: str, source: str) -> Token:
        """Parse :attr:`text`; a ``PlanError`` names ``source``, but never shows the value."""
        if not re.fullmatch(r"[0-9a-f]{64}\.[0-9a-f]{64}", text.strip()):
            raise PlanError(
                f"{source} is not a relay's token, which has two groups of 64 hexadecimal digits "
                "with a dot between them. Copy it from `flwr-gossip relay` again."
            )
        return cls(*map(bytes.fromhex, text.strip().split(".")))

    @classmethod
    def read(cls, folder: Path) -> Token:
        """Return the token in a relay's folder; raises ``PlanError``."""
        return cls.parse(read_text(folder / TOKEN_FILE), str(folder / TOKEN_FILE))

    @property
    def text(self) -> str:
        """The token as its operator passes it on."""
        return f"{self.pin.hex()}.{self.secret.hex()}"

    def ticket(self, relay: str, run: str, node: int, removed: Collection[int] = ()) -> Ticket:
        """Return a ticket for ``node`` of ``run`` to the relay at the address ``relay``."""
        expires = int(time.time()) + VALID_S
        removed_nodes = tuple(sorted(removed)[-MAX_REMOVED:])
        mac = self._mac(run, node, expires, removed_nodes)
        return Ticket(relay, self.pin, run, node, expires, mac, removed_nodes)

    def has_issued(self, ticket: Ticket) -> bool:
        """Return True if ``ticket`` was made with this token; it may have expired."""
        mac = self._mac(ticket.run, ticket.node, ticket.expires, ticket.removed)
        return hmac.compare_digest(ticket.mac, mac)

    def _mac(self, run: str, node: int, expires: int, removed: tuple[int, ...]) -> bytes:
        return hmac.digest(
            self.secret, f"ticket {node} {expires} {removed} {run}".encode(), "sha256"
        )


def default_folder() -> Path:
    """Return the folder of this user's relays."""
    return flower_home() / "gossip-relay"


def find_token(relay: str, position: int = 0, count: int = 1) -> Token:
    """Return the token for ``relay``, which has ``position`` among the ``count`` relays of a run.

    ``TOKEN_VARIABLE`` has one token for all relays or one for each. An empty entry selects the
    token of this user's relay on this machine. Raises ``PlanError``.
    """
    tokens = os.environ.get(TOKEN_VARIABLE, "").split(",")
    if len(tokens) not in (1, count):
        raise PlanError(
            f"{TOKEN_VARIABLE} has {len(tokens)} tokens, but relay names {count}. Give one token "
            "for each relay, in the same order and separated by commas."
        )
    if text := tokens[position % len(tokens)].strip():
        return Token.parse(text, f"The entry for {relay} in {TOKEN_VARIABLE}")
    folder = default_folder()
    if not os.path.exists(folder / TOKEN_FILE):
        raise PlanError(
            f"There is no token for the relay {relay}. Start `flwr-gossip relay` as this user on "
            f"this machine, which writes it to {folder}, or set {TOKEN_VARIABLE} to the relay's "
            "token in the environment of the ServerApp."
        )
    return Token.read(folder)
