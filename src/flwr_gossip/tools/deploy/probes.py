"""The watchdog's liveness probes for this machine's programs; a failed probe raises ``OSError``.

A connection alone proves nothing, since the kernel accepts it for a program that hangs.
"""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

import grpc

from flwr_gossip.server_free.peers.addresses import HostPort

_TIMEOUT_S = 90.0
_LIST_NODES = (
    b"POST /v1/control/list-nodes HTTP/1.0\r\n"
    b"Content-Type: application/protobuf\r\nContent-Length: 0\r\n\r\n"
)


def connect(address: HostPort, timeout_s: float = _TIMEOUT_S) -> socket.socket:
    """Connect to the address on which a server of this machine listens."""
    host = "127.0.0.1" if address.is_wildcard else address.host
    return socket.create_connection((host, address.port), timeout_s)


def ask_server(address: HostPort) -> None:
    """Hang up, and wait until the server's event loop does so too."""
    with connect(address) as connection:
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)


def ask_superlink(ca: Path, address: HostPort) -> None:
    """Send a request that needs a worker thread and the database."""
    context = ssl.create_default_context(cafile=ca)
    with context.wrap_socket(connect(address), server_hostname="localhost") as connection:
        connection.sendall(_LIST_NODES)
        if connection.recv(4096).startswith(b"HTTP/1.1 5"):
            raise ConnectionError("the SuperLink answers with a server error")


def ask_peer(address: str) -> None:
    """Call a method that the peer's local server lacks. Its event loop has to refuse that."""
    if not address:
        raise ConnectionError("the peer is still starting")
    with grpc.insecure_channel(address) as channel:
        try:
            channel.unary_unary("/probe/Probe")(b"", timeout=_TIMEOUT_S)
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNIMPLEMENTED:
                raise ConnectionError(address) from error
