"""HTTP CONNECT in both roles: as the client of a site's proxy, and as the site's gateway.

The *gateway* is a local proxy through which gRPC enters the tunnels to other sites.

The site's proxy comes from ``https_proxy``, or else from ``all_proxy`` unless that names SOCKS, in
upper or lower case. It is used only for relays, with Basic authentication, and its password is
never logged. ``no_proxy`` takes names with their subdomains, addresses, networks such as
``10.0.0.0/8``, and ``*``.
"""

from __future__ import annotations

import asyncio
import base64
import ipaddress
import urllib.request
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from urllib.parse import unquote_to_bytes, urlsplit

import h11

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers.addresses import HostPort

from .connection import Connection
from .protocol import TunnelError

MAX_HEAD_BYTES = 16 << 10
_AUTHORIZATION = b"proxy-authorization"


@dataclass(frozen=True, slots=True)
class Proxy:
    """An HTTP proxy; ``login`` is ``user:password``, or empty."""

    address: HostPort
    login: bytes = field(repr=False)

    async def connect(self, connection: Connection, target: HostPort) -> None:
        """Ask the proxy at the other end of ``connection`` for a tunnel to ``target``."""
        http = h11.Connection(h11.CLIENT, MAX_HEAD_BYTES)
        headers = [(b"Host", str(target).encode())]
        if self.login:
            headers.append((b"Proxy-Authorization", b"Basic " + base64.b64encode(self.login)))
        request = h11.Request(method="CONNECT", target=str(target), headers=headers)
        await connection.send(http.send(request) or b"")
        response = await _next_event(http, connection)
        while isinstance(response, h11.InformationalResponse):  # RFC 9110, section 15.2
            await asyncio.sleep(0)  # let the caller's timeout fire even if these never end
            response = await _next_event(http, connection)
        if not isinstance(response, h11.Response):
            raise WireError("the proxy's answer is not HTTP")
        # Show only the status code: the proxy's text could repeat the password.
        if response.status_code in (401, 407):
            raise TunnelError(
                f"the proxy wants another user or password (status {response.status_code}). Set "
                "https_proxy=http://USER:PASSWORD@HOST:PORT"
            )
        if response.status_code >= 300:
            raise TunnelError(
                f"the proxy cannot or may not connect to it (status {response.status_code}). Many "
                "proxies, such as Squid, allow only port 443: have this one allowed, or use that"
            )


def proxy_variable() -> str:
    """Return the variable that names the proxy for relays, in lower case, or "" if none does."""
    settings = urllib.request.getproxies_environment()
    if settings.get("https"):
        return "https_proxy"
    # all_proxy often names a SOCKS proxy for other programs. A direct connection may still work.
    url = settings.get("all", "")
    return "all_proxy" if url and not url.lower().startswith("socks") else ""


def find_proxy(target: HostPort) -> Proxy | None:
    """Return the proxy for ``target``, if any, from the variables that Flower's httpx reads."""
    settings = urllib.request.getproxies_environment()
    variable = proxy_variable()
    if not variable or _is_exempt(target, settings.get("no", "")):
        return None
    url = settings[variable.removesuffix("_proxy")]
    with suppress(ValueError):  # its message could show a part of the password
        parts = urlsplit(url if "://" in url else f"http://{url}")
        # With an unescaped "/" in the password, its first part would be taken for the port.
        if parts.scheme == "http" and parts.hostname and url.count("@") == parts.netloc.count("@"):
            user, password = parts.username or "", parts.password or ""
            login = f"{user}:{password}" if user or password else ""  # RFC 7617 needs the colon
            return Proxy(HostPort(parts.hostname, parts.port or 80), unquote_to_bytes(login))
    raise TunnelError(
        f"{variable} must be http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, with special "
        "characters percent-encoded. To reach a host without it, add that host to no_proxy"
    )


def _is_exempt(target: HostPort, no_proxy: str) -> bool:
    """Return whether ``no_proxy`` covers ``target``. Like gRPC, but not urllib, match networks."""
    host = target.host.lower()
    for raw_rule in no_proxy.lower().replace(",", " ").split():
        # Strip the scheme, as httpx does.
        rule = raw_rule.removeprefix("https://").removeprefix("all://").rstrip("/")
        if rule in ("*", str(target).lower()) or f".{host}".endswith(f".{rule.lstrip('*.')}"):
            return True
        with suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(rule.strip("[]"), strict=False):
                return True
    return False


class ConnectRequest:
    """The gateway's side of one CONNECT."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._http = h11.Connection(h11.SERVER, MAX_HEAD_BYTES)

    async def read(self) -> tuple[bytes, bytes]:
        """Return the target and the value of the header Proxy-Authorization."""
        request = await _next_event(self._http, self._connection)
        if not isinstance(request, h11.Request) or request.method != b"CONNECT":
            raise WireError("the request is no HTTP CONNECT")
        return request.target, dict(request.headers).get(_AUTHORIZATION, b"")

    async def reply(self, status: HTTPStatus) -> None:
        """Send the response."""
        response = h11.Response(status_code=status, reason=status.phrase, headers=[])
        await self._connection.send(self._http.send(response) or b"")


async def _next_event(http: h11.Connection, connection: Connection) -> object:
    """Return the head of a request or response, or None if it is malformed."""
    with suppress(h11.RemoteProtocolError):
        while (event := http.next_event()) is h11.NEED_DATA:
            http.receive_data(await connection.receive(MAX_HEAD_BYTES))
        return event
    return None
