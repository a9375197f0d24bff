"""Connectivity checks: probes other nodes' peers, and diagnoses why one cannot be reached.

A probe is an RPC that asks a peer whether it would serve this client, without transferring a model.
A failed gRPC call hardly says more than "unavailable". So after a failure, :func:`diagnose` repeats
the steps of a connection with plain sockets: DNS, TCP, TLS, certificates.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
import time
from base64 import b64encode
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from http.client import HTTPConnection
from typing import Any
from urllib.parse import urlsplit

import grpc

from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.addresses import HostPort, parse_host_port
from flwr_gossip.server_free.peers.auth import fingerprint, make_nonce, make_token
from flwr_gossip.server_free.peers.own_keys import name_of
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.tls import check_files
from flwr_gossip.server_free.peers.tunnel.proxies import proxy_variable
from flwr_gossip.server_free.peers.tunnel.site import gateway_channel
from flwr_gossip.server_free.peers.types import WIRE_VERSION, ModelId, RunContext, TlsFiles
from flwr_gossip.server_free.peers.wire import status_text
from flwr_gossip.server_free.reachability import KINDS, NO_WAY, Unreachable
from flwr_gossip.server_free.support.versions import mixed_versions, plugin_version

from .channels import Target

_HTTP2 = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""The first bytes of every HTTP/2 client, with empty settings; any gRPC server answers them."""

_UNKNOWN_CA = {2, 18, 19, 20, 21}  # X509_V_ERR_...: issuer not found, self-signed, unverifiable
_EXPIRED, _NOT_YET, _HOST_NAME, _IP_ADDRESS = 10, 9, 62, 64

NOT_INTRODUCED = "not-introduced"
"""The diagnosis of a peer that has the pinned key, but no member list with our certificate yet."""


def diagnose(target: Target, tls: TlsFiles | None, timeout_s: float) -> tuple[str, str]:
    """Try the steps of a connection one by one; return the kind and reason of the first failure.

    Parameters
    ----------
    target : Target
        The peer and the route to it. For a tunnel, the address is not even looked up.
    tls : TlsFiles | None
        The certificates of this side, None for plain text.
    timeout_s : float
        The limit for each step that waits for the network.

    Returns
    -------
    tuple[str, str]
        A kind of :class:`...reachability.Unreachable`; ``"failed"`` if all steps succeed, or with
        self-made keys ``NOT_INTRODUCED``.
    """
    try:
        endpoint = parse_host_port(target.address, "address")
    except ValueError as error:
        return "no-such-name", str(error)
    try:
        if not target.gateway:
            socket.getaddrinfo(endpoint.host, endpoint.port, type=socket.SOCK_STREAM)
    except (socket.gaierror, UnicodeError) as error:
        detail = getattr(error, "strerror", None) or str(error)
        return "no-such-name", f"the name {endpoint.host!r} does not resolve: {detail}"
    try:
        with _open_socket(target, endpoint, timeout_s) as connection:
            if tls is not None and tls.self_made:
                return _check_pin(connection, tls, target.pin)
            return _check_protocol(connection, endpoint, tls)
    except ConnectionRefusedError:
        return "refused", f"nobody listens on port {endpoint.port} of {endpoint.host}"
    except TimeoutError:
        return "timed-out", (
            f"no connection within {timeout_s:g} s: a firewall drops it, or the address is wrong"
        )
    except OSError as error:
        return "no-route", f"{endpoint.host} cannot be reached: {error.strerror or error}"


def _open_socket(target: Target, endpoint: HostPort, timeout_s: float) -> socket.socket:
    """Connect to ``endpoint``, or through a tunnel if ``target`` has a gateway."""
    if not target.gateway:
        return socket.create_connection((endpoint.host, endpoint.port), timeout=timeout_s)
    gateway = urlsplit(target.gateway)
    login = b64encode(f"{gateway.username}:{gateway.password}".encode()).decode()
    name, _ = gateway_channel(target.gateway, target.node)
    with closing(HTTPConnection(gateway.hostname or "", gateway.port, timeout_s)) as connection:
        connection.set_tunnel(name, headers={"Host": name, "Proxy-Authorization": f"Basic {login}"})
        connection.connect()
        tunnel: socket.socket = connection.sock.dup()
    return tunnel


def _check_protocol(
    connection: socket.socket, endpoint: HostPort, tls: TlsFiles | None
) -> tuple[str, str]:
    if tls is None:
        return _check_plain_text(connection)
    try:
        return _check_tls(connection, endpoint, _client_context(tls))
    except ssl.SSLCertVerificationError as error:
        our_ca = tls.ca_certfile or "no CA of the system"
        return "certificate", _explain_rejection(error, endpoint.host, our_ca)
    except ssl.SSLError as error:
        if "WRONG_VERSION_NUMBER" in (error.reason or ""):
            return "plain-text", "it speaks plain text (--insecure) and this peer TLS"
        return "certificate", f"the TLS handshake failed: {error.reason or error}"
    except ConnectionError:
        return "certificate", _check_own_certificate(tls)


def _check_pin(connection: socket.socket, tls: TlsFiles, pin: str) -> tuple[str, str]:
    """Check that the peer has the pinned key, which TLS 1.3 proves before the peer checks ours."""
    context = ssl.create_default_context(cadata=pin)
    context.set_alpn_protocols(["h2"])
    context.load_cert_chain(tls.certfile, tls.keyfile)
    try:
        context.wrap_socket(connection, server_hostname=name_of(pin)).close()
    except ssl.SSLCertVerificationError:
        return "certificate", "it has another key than the one with which its node joined the run"
    except (ssl.SSLError, ConnectionError) as error:
        return "certificate", f"the TLS handshake failed: {error.strerror}"
    return NOT_INTRODUCED, "it is alive, and may not have got the member list yet"


def _check_plain_text(connection: socket.socket) -> tuple[str, str]:
    """Detect a TLS mismatch: a peer that accepts a TLS handshake hangs up on plain text."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with suppress(OSError), context.wrap_socket(connection):
        return "plain-text", "it speaks TLS and this peer does not (--insecure)"
    return "failed", "it accepts connections"


def _check_tls(
    connection: socket.socket, endpoint: HostPort, context: ssl.SSLContext
) -> tuple[str, str]:
    with context.wrap_socket(connection, server_hostname=endpoint.host) as tls_socket:
        tls_socket.sendall(_HTTP2)
        # In TLS 1.3 the handshake ends before the server has checked our certificate, so a
        # rejection shows only now, as a closed connection.
        if not tls_socket.recv(1):
            raise ConnectionResetError
    return "failed", "it accepts connections and certificates"


def _client_context(tls: TlsFiles) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=tls.ca_certfile)
    context.set_alpn_protocols(["h2"])
    if tls.ca_certfile is not None:
        context.load_cert_chain(tls.certfile, tls.keyfile)
    return context


def _explain_rejection(error: ssl.SSLCertVerificationError, host: str, ca: str) -> str:
    code = error.verify_code
    if code in _UNKNOWN_CA:
        return f"unknown CA: {ca} did not sign its certificate"
    if code in (_HOST_NAME, _IP_ADDRESS):
        return f"wrong host name: its certificate is not for {host}"
    if code == _EXPIRED:
        return "expired: its certificate has expired by the clock of this machine"
    if code == _NOT_YET:
        return "not valid yet: its certificate begins later by the clock of this machine"
    return f"its certificate is not accepted: {error.verify_message}"


def _check_own_certificate(tls: TlsFiles) -> str:
    """Return why the other side, which has hung up, may have rejected our certificate."""
    if tls.ca_certfile is None:
        return (
            "it demands a client certificate and this peer has none to present: give "
            "--ssl-ca-certfile here too"
        )
    try:
        check_files(tls)
    except ValueError as error:
        return f"it hangs up: {error}"
    return "it hangs up: it does not accept this peer's certificate (perhaps it has another CA)"


PROBE_S = 5.0
"""How long a peer may take to answer, including the connection."""
DIAGNOSE_S = 3.0
_PAUSE_S = 0.1


async def awaits_members(error: grpc.aio.AioRpcError, target: Target, tls: TlsFiles | None) -> bool:
    """Return whether a call has failed only because the peer does not know our self-made key yet.

    A peer gets the member list when its client starts. Until then it aborts the handshake, which to
    gRPC looks like a dead peer.
    """
    if tls is None or not tls.self_made or error.code() != grpc.StatusCode.UNAVAILABLE:
        return False
    kind, _ = await asyncio.to_thread(diagnose, target, tls, DIAGNOSE_S)
    return kind == NOT_INTRODUCED


@dataclass(frozen=True, slots=True)
class Prober:
    """Probes another peer on behalf of one client.

    Parameters
    ----------
    context : RunContext
        The client.
    tls_files : TlsFiles | None
        The local peer's certificates, None for plain text.
    timeout_s : float
        How long a peer may take to answer.
    target : Target
        The peer and the route of the channel, which a diagnosis takes too.
    """

    context: RunContext
    tls_files: TlsFiles | None
    timeout_s: float
    target: Target

    async def probe(self, channel: Any, node: int) -> Unreachable | None:
        """Return why the peer of ``node`` cannot be reached, None if it can.

        If a call fails and the diagnosis finds nothing wrong, the problem may be transient: a busy
        peer cancels requests. The probe is then retried, at least once and until the timeout.
        """
        started_at, is_retry = time.monotonic(), False
        while True:
            try:
                request = probe_request(self.context, node)
                reply: pb.ProbeReply = await PeerStub(channel).Probe(
                    request, timeout=self.timeout_s, wait_for_ready=is_retry
                )
                break
            except grpc.aio.AioRpcError as error:
                kind, reason, persists = await self._explain(error)
                if kind == NOT_INTRODUCED:  # like a peer at which the run is not registered yet
                    return None
                is_late = time.monotonic() - started_at > self.timeout_s
                if persists or (is_retry and is_late):
                    return self._unreachable(node, kind, reason)
                is_retry = True
                await asyncio.sleep(_PAUSE_S)
        if reply.protocol != WIRE_VERSION:
            our_name = f"node {self.context.node}"
            text = mixed_versions(
                "that peer", reply.version, reply.protocol, our_name, WIRE_VERSION
            )
            return self._unreachable(node, "version", text)
        if not reply.kind:
            return None
        return self._unreachable(
            node, reply.kind if reply.kind in KINDS else "failed", reply.reason
        )

    async def _explain(self, error: grpc.aio.AioRpcError) -> tuple[str, str, bool]:
        """Return the kind and reason of a failed call, and whether the cause persists."""
        code, details = error.code(), error.details() or ""
        if code == grpc.StatusCode.UNIMPLEMENTED:
            older = "it runs an older flwr-gossip, which knows no probes"
            return "version", f"{older}; upgrade it to {plugin_version()}", True
        kind, reason = await asyncio.to_thread(diagnose, self.target, self.tls_files, DIAGNOSE_S)
        if kind != "failed":
            return kind, reason, True
        if code == grpc.StatusCode.DEADLINE_EXCEEDED:
            waited = f"{self.timeout_s:g} s"
            return "timed-out", f"it accepts connections and did not answer within {waited}", False
        return "failed", status_text(code, details), False

    def _unreachable(self, node: int, kind: str, reason: str) -> Unreachable:
        return Unreachable(self.context.node, node, self.target.address, kind, reason)


def with_proxy_note(failure: Unreachable) -> Unreachable:
    """If a relay could bypass the failure (``NO_WAY``), note that the site's proxy was not used."""
    variable = proxy_variable()
    if failure.kind not in NO_WAY or not variable:
        return failure
    note = f'{variable} is set, but is used only to reach a relay (relay="HOST:PORT")'
    return replace(failure, reason=f"{failure.reason}; {note}")


def probe_request(context: RunContext, node: int) -> pb.ProbeRequest:
    """Return a probe for the peer of ``node``."""
    nonce = make_nonce()
    # This token fetches no model, since its challenge (the last argument) is empty.
    token = make_token(context.key, context.training, ModelId(0, 0, node), context.node, nonce, b"")
    return pb.ProbeRequest(
        protocol=WIRE_VERSION,
        training=context.training,
        requester=context.node,
        holder=node,
        run=fingerprint(context.key),
        nonce=nonce,
        token=token,
        members_version=context.members.version,
        address=context.address_of(context.node),
    )
