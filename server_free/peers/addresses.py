"""Parses and checks the network addresses of peers and relays, before they listen or are dialled.

An address is ``host:port``, ``[ipv6]:port`` or ``unix:/path``.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING
from urllib.parse import quote

from flwr_gossip.server_free.errors import PeerError

if TYPE_CHECKING:
    from flwr_gossip.server_free.messages import JoinReply

MAX_UNIX_PATH_BYTES = 107 if sys.platform == "linux" else 103
"""Linux allows 108 bytes, macOS and the BSDs 104, including the terminating zero."""


@dataclass(frozen=True, slots=True)
class HostPort:
    """A network address; port 0 stands for any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def is_wildcard(self) -> bool:
        """True if the host means all interfaces: usable for listening, not for connecting."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    @property
    def is_loopback(self) -> bool:
        """True if only this machine can reach it."""
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def for_listening(self) -> HostPort:
        """Return the wildcard address to bind, since a machine behind NAT lacks its public address.

        A loopback address is returned unchanged.
        """
        if self.is_loopback:
            return self
        return HostPort("::" if ":" in self.host else "0.0.0.0", self.port)


def parse_host_port(text: str, field: str) -> HostPort:
    """Parse ``text``, or raise a ``ValueError`` that names ``field``, the option it came from."""
    host, colon, port = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        host = ""
    if not (colon and host and port.isascii() and port.isdigit() and int(port) < 65536):
        raise ValueError(
            f"{field} must be HOST:PORT, such as 10.0.0.5:9400 or [::1]:9400, got {text!r}"
        )
    return HostPort(host, int(port))


def is_on_loopback(address: str) -> bool:
    """Return whether ``address`` is a ``host:port`` that only this machine can reach."""
    try:
        return parse_host_port(address, "the address").is_loopback
    except ValueError:
        return False


def is_local(address: str) -> bool:
    """Return whether a ``host:port`` is a loopback, link-local or wildcard address."""
    try:
        ip = ipaddress.ip_address(parse_host_port(address, "the address").host)
    except ValueError:
        return is_on_loopback(address)
    ip = getattr(ip, "ipv4_mapped", None) or ip
    return ip.is_loopback or ip.is_link_local or ip.is_unspecified


def is_closed_to(host: str, reply: JoinReply) -> bool:
    """Return whether the machine ``host`` must use the relay for the node that sent ``reply``.

    It must if that node's peer has no public port, or has a local address on another machine.
    """
    return reply.closed or (host != reply.host and is_local(reply.peer))


def open_port_of(address: str) -> int:
    """Return the port of a peer's ``host:port``, or 0 if other machines cannot use it."""
    try:
        return 0 if is_local(address) else parse_host_port(address, "the address").port
    except ValueError:
        return 0


def check_can_listen(address: HostPort, field: str) -> None:
    """Raise ``PeerError`` with the system's reason if ``address`` cannot be listened on now.

    gRPC itself would only report that it failed.
    """
    try:
        family, socket_type, protocol, _, sockaddr = socket.getaddrinfo(
            address.host, address.port, type=socket.SOCK_STREAM
        )[0]
        with socket.socket(family, socket_type, protocol) as probe:
            # As gRPC does: connections that were closed a moment ago do not block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(sockaddr)
    except OSError as error:
        raise PeerError(
            f"{field} is {str(address)!r}, which cannot be listened on: {error.strerror}. Choose "
            "another port or address of this machine, or stop what listens there"
        ) from None


def grpc_target(address: str) -> str:
    """Return ``address`` for gRPC, which parses a path as a URI: escape "%", "?" and "#"."""
    path = address.removeprefix("unix:")
    return address if path == address else f"unix:{quote(os.fsencode(path))}"


def check_unix_path(address: str, field: str) -> str:
    """Return the path in ``unix:PATH``; raises if it is too long or already in use."""
    path = os.path.abspath(address.removeprefix("unix:").removeprefix("//"))
    if (size := len(os.fsencode(path))) > MAX_UNIX_PATH_BYTES:
        raise ValueError(
            f"{field} is {address!r}: its path has {size} bytes, a unix socket's path may have "
            f"{MAX_UNIX_PATH_BYTES}. Choose a shorter one, for example unix:/tmp/peer.sock"
        )
    if not os.path.isdir(os.path.dirname(path)):
        raise ValueError(f"{field} is {address!r}: there is no folder {os.path.dirname(path)!r}")
    if _has_listener(path):
        raise PeerError(f"{field} is {address!r}: another process listens there already")
    return path


def _has_listener(path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(path)
        except OSError:
            return False
        return True
