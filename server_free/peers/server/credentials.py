"""The TLS credentials of a peer's network server, which are reloaded without a restart.

A peer presents either a certificate that a CA has issued, or a *self-made* (self-signed) one. In
the second case it trusts the certificates in its runs' member lists instead of a CA. Both its own
certificate and the trusted ones can change while the peer runs.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from logging import WARNING
from pathlib import Path

import grpc

from flwr_gossip.server_free.peers.own_keys import own_files
from flwr_gossip.server_free.peers.tls import (
    authority_of,
    check_files,
    current_roots,
    own_certificate,
    read_files,
)
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.server_free.support.logs import log


@dataclass(frozen=True, slots=True)
class Served:
    """The validated contents of a peer's TLS files.

    ``certificate`` is "" unless it is self-made.
    ``authority`` is the issuing CA's certificate under mutual TLS.
    """

    key: bytes
    chain: bytes
    roots: bytes
    certificate: str = ""
    authority: str = ""


class ServerCredentials:
    """Rereads a peer's TLS files for each new connection, so that a renewal needs no restart.

    Parameters
    ----------
    files : TlsFiles
        The result of ``check_files`` or ``own_files``.
    address : str
        The advertised ``host:port``, for which an issued certificate must be valid.
    members : Callable[[], Collection[str]]
        Returns the self-made certificates of the members of all trainings.
    servers : Callable[[], Collection[str]]
        Returns the ServerApps' self-made certificates, which are trusted even with a CA.
    """

    def __init__(
        self,
        files: TlsFiles,
        address: str,
        members: Callable[[], Collection[str]],
        servers: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self.files, self._address, self._members = files, address, members
        self._servers = servers
        self._lock = threading.Lock()  # gRPC calls from its own threads
        self._served = self._load(is_checked=True)
        self._problem = ""
        self._configured: tuple[Served, bytes] | None = None

    def served(self) -> Served:
        """Return the files' contents, or the last valid contents while the files are unusable."""
        with self._lock:
            cached = self._served
            with suppress(OSError):
                if read_files(self.files) == (cached.key, cached.chain, cached.roots):
                    return cached
            try:
                self._served, self._problem = self._load(), ""
            except ValueError as error:  # perhaps only one of the files is renewed so far
                if self._problem != str(error):
                    log(WARNING, "gossip peer: keeps its previous certificate: %s", error)
                self._problem = str(error)
            return self._served

    def for_grpc(self) -> grpc.ServerCredentials:
        """Return the credentials of the network server."""
        self._configured = None
        return grpc.dynamic_ssl_server_credentials(
            self._configuration(), self._configuration, self.files.is_mutual
        )

    def _load(self, is_checked: bool = False) -> Served:
        files = self.files
        if files.self_made:
            own_files(Path(files.keyfile).parent)  # generates a new key if the file was deleted
        try:
            content = read_files(files)
            if files.self_made:
                served = Served(*content, certificate=own_certificate(files))
            else:
                if not is_checked:  # checking again would log the warnings twice
                    check_files(files, self._address)
                served = Served(*content, authority=authority_of(files))
            if read_files(files) == content:
                return served
        except OSError as error:
            raise ValueError(f"{error.filename!r} cannot be read: {error.strerror}") from None
        return self._load()  # the files were replaced during the check

    def _configuration(self) -> grpc.ServerCertificateConfiguration | None:
        """Return what gRPC uses for the next handshake, or None if that has not changed."""
        served = self.served()
        roots = current_roots(served.roots)
        if self.files.self_made:  # include this peer's certificate: gRPC needs at least one
            roots = "".join(sorted({served.certificate, *self._members()})).encode()
        if self.files.is_mutual:  # a self-made certificate is no CA, so it admits nobody else
            roots += b"\n" + "".join(sorted(self._servers())).encode()
        if self._configured == (served, roots):
            return None
        self._configured = served, roots
        pairs = [(served.key, served.chain)]
        return grpc.ssl_server_certificate_configuration(pairs, roots or None)
