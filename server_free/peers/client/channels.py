"""Opens gRPC channels to peers: in plain text, with TLS, or through a relay tunnel.

A peer with a self-made key is authenticated by certificate pinning: its *pin* is the certificate
that the run's member list has for its node.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

import grpc

from flwr_gossip.server_free.arrays.serialization import CHUNK_BYTES
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.addresses import grpc_target, parse_host_port
from flwr_gossip.server_free.peers.own_keys import name_of
from flwr_gossip.server_free.peers.tls import channel_credentials
from flwr_gossip.server_free.peers.tunnel.site import gateway_channel
from flwr_gossip.server_free.peers.types import PeerInfo, RunContext, TlsFiles
from flwr_gossip.server_free.peers.wire import CHANNEL_OPTIONS, keepalive_options
from flwr_gossip.server_free.sites.membership import NO_MEMBERS

CLIENT_OPTIONS = (
    *CHANNEL_OPTIONS,
    # Peers are dialled directly: an http_proxy in the environment is not meant for them.
    ("grpc.enable_http_proxy", 0),
    # Otherwise all channels to an address share one connection, and a redial gets the dead one.
    ("grpc.use_local_subchannel_pool", 1),
    # A short backoff reconnects quickly to a restarted peer.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, this is how long an attempt to connect may take, with all handshakes.
    ("grpc.min_reconnect_backoff_ms", 20_000),
    # BDP probing would widen the flow-control window far beyond LOOKAHEAD_BYTES while the reader is
    # busy, and each gRPC thread would keep that much memory. Without it, frames default to 16 kB.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.max_frame_size", CHUNK_BYTES),
)


@dataclass(frozen=True, slots=True)
class Target:
    """How to reach a node's peer. ``pin`` is "" in a run without self-made keys.

    ``gateway`` is the URL of the local peer's proxy. If it is set, the address is not dialled, and
    the local peer opens a tunnel to ``node`` through a relay.
    """

    address: str
    pin: str = ""
    gateway: str = field(default="", repr=False)
    node: int = -1

    @property
    def label(self) -> str:
        """The peer's location in error texts. Sites behind relays may all have one address."""
        return f"the relay (node {self.node})" if self.gateway else self.address


def target_of(context: RunContext, node: int) -> Target:
    """Return the target for a direct connection to the peer of ``node``."""
    return Target(context.address_of(node), context.members.certificate_of(node))


def open_channel(address: str) -> Any:
    """Return a channel without TLS, as used for the local peer."""
    return grpc.aio.insecure_channel(grpc_target(address), options=CLIENT_OPTIONS)


def open_node_channel(target: Target, tls: TlsFiles | None) -> Any:
    """Return a channel to a node's peer, using the local peer's TLS files.

    A site with a self-made key trusts only the pin. Other sites ignore the pin. Raises
    ``PeerError`` if the files cannot be read, or if the pin is needed and not valid.
    """
    if tls is None:
        return grpc.aio.insecure_channel(_node_target(target.address), _node_options())
    return open_secure_channel(target, _credentials(tls, target.pin), tls.self_made)


def open_secure_channel(
    target: Target, credentials: grpc.ChannelCredentials, is_pinned: bool
) -> Any:
    """Return a TLS channel. With ``is_pinned``, the peer's name must match the name in the pin."""
    options: dict[str, int | str] = dict(_node_options())
    address = _node_target(target.address)
    if target.gateway:
        address, proxy_options = gateway_channel(target.gateway, target.node)
        options.update(proxy_options)
        options["grpc.default_authority"] = target.address  # an issued certificate names its host
    if is_pinned:
        try:
            options["grpc.default_authority"] = name_of(target.pin)
        except ValueError as error:
            raise PeerError(f"the run lists no valid certificate for it: {error}") from None
    return grpc.aio.secure_channel(address, credentials, tuple(options.items()))


def _node_target(address: str) -> str:
    """Return an address for gRPC, which would take a host such as "unix" for a scheme."""
    try:
        return f"dns:///{quote(str(parse_host_port(address, 'address')), safe='[]:')}"
    except ValueError:  # a site refuses orders with invalid addresses, so this is a simulation
        return grpc_target(address)


def _node_options() -> tuple[tuple[str, int], ...]:
    return (*CLIENT_OPTIONS, *keepalive_options())


def check_own_peer(info: PeerInfo, context: RunContext) -> None:
    """Raise ``PeerError`` unless the local peer's key is readable and matches the member list."""
    # The project's own messages have no member list, and their clients call only the local peer.
    has_members = context.members != NO_MEMBERS
    if has_members and info.certificate != context.members.certificate_of(context.node):
        raise PeerError(
            f"the peer of node {context.node} has another key than when it joined the run, so "
            "other peers refuse it until it has joined again"
        )
    if info.tls_files is not None:
        _credentials(info.tls_files, info.certificate)


def _credentials(files: TlsFiles, pin: str) -> grpc.ChannelCredentials:
    try:
        return channel_credentials(files, pin)
    except OSError as error:
        raise PeerError(
            f"the own peer uses TLS, but this client cannot read {error.filename!r} "
            f"({error.strerror}); run both as the same user, or give the peer --group"
        ) from None
