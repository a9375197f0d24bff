"""Logs a peer's failed fetch requests, and exports its metrics to Prometheus.

The peer's gRPC services report each fetch to the :class:`Monitor`, which logs failures. With
``--metrics``, :class:`PeerMetrics` also counts fetches and bytes, and reports the size of the
*mailbox*, the peer's storage of models.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from logging import DEBUG
from typing import Any

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.addresses import HostPort, check_can_listen, parse_host_port
from flwr_gossip.server_free.peers.types import NotComing, Ready
from flwr_gossip.server_free.support.logs import RateLimitedLog, sanitize

from .limits import Refusal
from .mailbox import Mailbox

OUTCOMES = ("served", "gone", "dropped", "refused", "challenged", "later", "left")
"""The ways in which a request can end:

- ``served``: the model was sent
- ``gone``: the client of the model's node has ended or failed
- ``dropped``: the model is no longer stored
- ``refused``: the request was invalid, not allowed or beyond a limit
- ``challenged``: the receiver was asked for a new token
- ``later``: the receiver was told to ask again, as the model is not here yet or too large for now
- ``left``: the receiver disconnected before it had the answer
"""


@dataclass(slots=True)
class FetchEvent:
    """One request to the network or local server, from its start to its end.

    Parameters
    ----------
    request : pb.FetchRequest
        The request, not validated.
    outcome : str
        One of ``OUTCOMES``.
    reason : str
        Why no model was sent; "" if one was, or if the reader disconnected.
    waited_s : float | None
        Time until the answer was known, in seconds; None if there was no answer.
    nbytes : int
        Size of the model that was sent.
    """

    request: pb.FetchRequest
    outcome: str = "left"
    reason: str = ""
    waited_s: float | None = None
    nbytes: int = 0
    _started_at: float = field(default_factory=time.monotonic)

    def settle(self, answer: Ready | NotComing) -> None:
        """Record that the answer is known. A model only counts as served once it has been sent."""
        self.waited_s = time.monotonic() - self._started_at
        if isinstance(answer, NotComing):
            self.outcome, self.reason = answer.kind, answer.reason


@dataclass(frozen=True, slots=True)
class Monitor:
    """Logs each request that got no model, and passes all events to the ``metrics``.

    The event loop calls it, so it must return at once. The log has a rate limit, or else anyone who
    can reach the peer could fill the disk.
    """

    metrics: PeerMetrics | None
    _log: RateLimitedLog = field(default_factory=RateLimitedLog)
    _details: RateLimitedLog = field(default_factory=lambda: RateLimitedLog(DEBUG))

    @contextmanager
    def watch(self, request: pb.FetchRequest) -> Iterator[FetchEvent]:
        """Yield the event of a request; report it when the request ends, fails or is cancelled."""
        event = FetchEvent(request)
        if self.metrics:
            self.metrics.begun()
        try:
            yield event
        except Refusal as refusal:
            event.outcome, event.reason = "refused", str(refusal)
            raise
        finally:
            if self.metrics:
                self.metrics.fetched(event)
            if event.reason:
                # An absent model is logged only at debug level: its reader reports it to the
                # ServerApp, which informs the user.
                log = self._log if event.outcome == "refused" else self._details
                log.warning(
                    f"gossip peer: {event.outcome} training={sanitize(request.training)} "
                    f"key={request.run.hex()[:16]} segment={sanitize(request.segment)} "
                    f"round={request.id.round} slot={request.id.slot} node={request.id.node} "
                    f"requester={request.requester}: {sanitize(event.reason, 300)}"
                )


MAX_TRAININGS = 16
"""Only the most recently used trainings are exported. Prometheus keeps a time series for each label
value, so their number has to be limited."""
PREFIX = "flwr_gossip_peer_"
WAITS_S = (0.001, 0.01, 0.1, 0.5, 1, 5, 10, 30, 60, 120, 300, 900)
STOP_S = 5.0


class PeerMetrics:
    """Exposes Prometheus metrics at ``http://HOST:PORT/metrics`` (plain HTTP, no authentication).

    Therefore the metrics contain no weights and no names of nodes or tensors, only the ids of
    trainings.

    Parameters
    ----------
    mailbox : Mailbox
        The mailbox whose size, models and rounds are exported.
    address : str
        ``HOST:PORT``, or ``PORT`` alone for a port of 127.0.0.1.

    Raises
    ------
    ValueError
        If the address is invalid.
    PeerError
        If the package prometheus-client is not installed.
    """

    def __init__(self, mailbox: Mailbox, address: str) -> None:
        address = f"127.0.0.1:{address}" if address.isdigit() else address
        self._mailbox, self._address = mailbox, parse_host_port(address, "metrics")
        try:
            from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram
        except ImportError:
            raise PeerError(
                "--metrics needs an additional package: pip install 'flwr-gossip[metrics]'"
            ) from None
        registry = self.registry = CollectorRegistry()
        counter = partial(Counter, registry=registry)
        self._sent_bytes = counter(f"{PREFIX}sent_bytes", "Bytes of models sent to other peers.")
        self._published_bytes = counter(
            f"{PREFIX}published_bytes", "Bytes of models published by local clients."
        )
        fetches = counter(f"{PREFIX}fetches", "Requests by outcome.", ["outcome"])
        self._fetches = {outcome: fetches.labels(outcome) for outcome in OUTCOMES}
        self._waiting = Gauge(
            f"{PREFIX}waiting_fetches", "Requests in progress.", registry=registry
        )
        doc = "Time until a request had an answer."
        self._waits = Histogram(f"{PREFIX}wait_seconds", doc, buckets=WAITS_S, registry=registry)
        registry.register(self)  # the registry calls collect for each scrape
        self._server: Any = None
        self._thread: Any = None

    # ----- events

    def begun(self) -> None:
        """Count a request as in progress."""
        self._waiting.inc()

    def fetched(self, event: FetchEvent) -> None:
        """Count the outcome of a request."""
        self._waiting.dec()
        self._fetches[event.outcome].inc()
        self._sent_bytes.inc(event.nbytes)
        if event.waited_s is not None:
            self._waits.observe(event.waited_s)

    def published(self, nbytes: int) -> None:
        """Count a published model."""
        self._published_bytes.inc(nbytes)

    # ----- the HTTP server

    def start(self) -> str:
        """Serve in a thread and return the address; raises ``PeerError`` if it cannot be used."""
        from prometheus_client import start_http_server

        host, port = self._address.host, self._address.port
        check_can_listen(self._address, "metrics")
        self._server, self._thread = start_http_server(port, host, self.registry)
        return str(HostPort(host, self._server.server_port))

    def stop(self) -> None:
        """Stop serving; does nothing if it is not running."""
        server, self._server = self._server, None
        if server is not None:
            with suppress(OSError):
                server.shutdown()
            server.server_close()
            self._thread.join(STOP_S)

    def collect(self) -> Iterator[Any]:
        """Yield size, limit and number of models, and the newest round of recent trainings."""
        from prometheus_client.core import GaugeMetricFamily as Gauge

        trainings = self._mailbox.trainings
        yield Gauge(f"{PREFIX}mailbox_bytes", "Bytes of all stored models.", trainings.nbytes)
        yield Gauge(
            f"{PREFIX}mailbox_limit_bytes",
            "Memory limit for stored models.",
            self._mailbox.memory.max_bytes,
        )
        yield Gauge(f"{PREFIX}mailbox_models", "Number of stored models.", trainings.num_models)
        rounds = Gauge(f"{PREFIX}round", "Newest stored round.", labels=["training"])
        for training, round in trainings.newest_rounds(MAX_TRAININGS).items():
            rounds.add_metric([training], round)
        yield rounds
