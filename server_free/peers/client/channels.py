"""Opens the gRPC channel to the peer of a node: its address, the credentials and the pin."""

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
    # A restarted peer is found again soon.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, this is how long an attempt to connect may take, with all handshakes.
    ("grpc.min_reconnect_backoff_ms", 20_000),
    # The probe would widen the window far beyond LOOKAHEAD_BYTES while the reader is busy, and each
    # thread of gRPC would keep that much memory. Without it, frames have only 16 kB by default.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.max_frame_size", CHUNK_BYTES),
)


@dataclass(frozen=True, slots=True)
class Target:
    """The peer of a node; ``pin`` is its self-made certificate, or "" in a run without own keys.

    With the URL of a ``gateway``, the address is not dialled: the own peer opens a tunnel to
    ``node`` through a relay.
    """

    address: str
    pin: str = ""
    gateway: str = field(default="", repr=False)
    node: int = -1

    @property
    def label(self) -> str:
        """The peer's place in messages. Sites behind relays may all have the same address."""
        return f"the relay (node {self.node})" if self.gateway else self.address


def target_of(context: RunContext, node: int) -> Target:
    """Return the peer of ``node``."""
    return Target(context.address_of(node), context.members.certificate_of(node))


def open_channel(address: str) -> Any:
    """Return a channel in plain text, as to the own peer."""
    return grpc.aio.insecure_channel(grpc_target(address), options=CLIENT_OPTIONS)


def open_node_channel(target: Target, tls: TlsFiles | None) -> Any:
    """Return a channel to the peer of a node; ``tls`` are the files of the own peer.

    A site with its own key trusts the pin and nothing else. Other sites ignore the pin. Raises
    ``PeerError`` if the files cannot be read, or if the pin is needed and not valid.
    """
    if tls is None:
        return grpc.aio.insecure_channel(_node_target(target.address), _node_options())
    return open_secure_channel(target, _credentials(tls, target.pin), tls.self_made)


def open_secure_channel(
    target: Target, credentials: grpc.ChannelCredentials, is_pinned: bool
) -> Any:
    """Return a channel with TLS; the peer must have the name in its pin if it ``is_pinned``."""
    options: dict[str, int | str] = dict(_node_options())
    address = _node_target(target.address)
    if target.gateway:
        address, through_gateway = gateway_channel(target.gateway, target.node)
        options.update(through_gateway)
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
    except ValueError:  # a site has refused an order with it, so this is a simulation
        return grpc_target(address)


def _node_options() -> tuple[tuple[str, int], ...]:
    return (*CLIENT_OPTIONS, *keepalive_options())


def check_own_peer(info: PeerInfo, context: RunContext) -> None:
    """Raise ``PeerError`` unless this client can use the key by which the run knows its node."""
    # A message of the project has no member list, and its client calls only its own peer.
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
