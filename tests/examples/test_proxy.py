"""Test the example's nginx.conf in front of a server that records what reaches it."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPSConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from harness.local_processes import free_port, private_folder
from support.local_servers import ONE_PORT
from support.needs_nginx import require_nginx
from support.services import Services, issue

FLEET = "/v1/fleet/push-object"


@pytest.fixture(scope="module")
def services() -> Iterator[Services]:
    require_nginx()
    with private_folder() as folder:
        services = Services(folder, f"127.0.0.1:{free_port()}", free_port())
        issue(services.keys, "superlink", "localhost", "127.0.0.1")
        with services.proxy():
            yield services


@contextmanager
def behind(services: Services, files: Path | None = None) -> Iterator[list[tuple[str, int]]]:
    """Listen in the SuperLink's place, and yield the paths and body sizes of the requests."""
    seen = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            seen.append((self.path, len(body)))
            self.send_response(204)
            self.end_headers()

    files = files or services.keys / "superlink"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{files}.pem", f"{files}.key")
    with HTTPServer(("127.0.0.1", services.port), Handler) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield seen
        finally:
            server.shutdown()


def post(services: Services, path: str, size: int = 0) -> int:
    """Send a request to the public port, with the path as it is, and return the status."""
    context = ssl.create_default_context(cafile=services.keys / "ca.pem")
    with closing(HTTPSConnection(services.public, timeout=100.0, context=context)) as connection:
        connection.request("POST", path, bytes(size))
        return connection.getresponse().status


@pytest.mark.skipif(not ONE_PORT, reason="the SuperNodes of this Flower use gRPC, without a proxy")
@pytest.mark.slow
def test_of_flowers_routes_only_those_for_supernodes_pass(services: Services) -> None:
    from flwr.superlink.routers.control.router import router as control
    from flwr.superlink.routers.fleet.router import router as fleet

    with behind(services) as seen:
        assert {post(services, route.path) for route in control.routes} == {403}
        assert {post(services, route.path) for route in fleet.routes} == {204}
    assert seen == [(route.path, 0) for route in fleet.routes]


@pytest.mark.slow
@pytest.mark.parametrize(
    "path",
    [
        "/docs",
        "/v1/runtime/pull-object",
        "/v1/fleet/../control/start-run",
        "/v1/fleet/%2e%2e%2fcontrol/start-run",
        "/v1/fleet/%252e%252e%252fcontrol",
        f"{FLEET}%0a",
        f"/other{FLEET}",
    ],
)
def test_other_paths_are_refused(services: Services, path: str) -> None:
    with behind(services) as seen:
        assert post(services, path) == 403
    assert seen == []


@pytest.mark.parametrize(
    "path", ["/v1/control/../fleet/push-object", "/v1//fleet%2fpush-object", f"{FLEET}?a=b"]
)
def test_the_path_that_was_matched_is_forwarded(services: Services, path: str) -> None:
    with behind(services) as seen:
        assert post(services, path) == 204
    assert seen == [(FLEET, 0)]


def test_a_body_may_be_larger_than_flowers_chunks(services: Services) -> None:
    from flwr.common.constant import FLWR_PRIVATE_MAX_ARRAY_CHUNK_SIZE as CHUNK

    with behind(services) as seen:
        assert post(services, FLEET, 2 * CHUNK) == 204
    assert seen == [(FLEET, 2 * CHUNK)]


@pytest.mark.parametrize(("ca", "host"), [("other-ca", "localhost"), ("keys", "hospital-a")])
@pytest.mark.slow
def test_the_certificate_of_the_superlink_is_verified(
    services: Services, ca: str, host: str
) -> None:
    issue(services.folder / ca, "other", host)
    with behind(services, services.folder / ca / "other") as seen:
        assert post(services, FLEET) == 502
    assert seen == []
