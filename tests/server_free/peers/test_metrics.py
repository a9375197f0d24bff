"""A peer's Prometheus metrics and its log lines."""

from __future__ import annotations

import logging
import socket
import threading
import time
import urllib.request
from collections.abc import Iterator

import numpy as np
import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.prometheus import MAX_TRAININGS
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, ModelId, RunContext

pytestmark = pytest.mark.usefixtures("running_clock")

FIRST, SECOND = ModelId(1, 0, 0), ModelId(2, 0, 0)
MODEL = {"layer.weight": np.arange(1000, dtype=np.float32)}
HASTY = FetchTimeouts(silence_s=30, start_s=0.1, ceiling_s=5)


def member(host: PeerHost, node: int, **changes: object) -> RunContext:
    fields = {"training": "t", "key": b"k" * 32, "segment": "s", **changes}
    return RunContext(node=node, addresses=(host.address, host.address), **fields)  # type: ignore[arg-type]


@pytest.fixture
def host() -> Iterator[PeerHost]:
    pytest.importorskip("prometheus_client")
    with PeerHost(metrics="0") as host:
        yield host


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """Capture Flower's logger, which does not propagate its records by default."""
    logger = logging.getLogger("flwr")
    before, logger.propagate = logger.propagate, True
    yield caplog
    logger.propagate = before


def settled(host: PeerHost) -> dict[str, float]:
    """Return the metrics once all requests have ended, which is a moment after their answers."""
    deadline = time.monotonic() + 60.0
    while scraped(host)["waiting_fetches"]:
        assert time.monotonic() < deadline, "a request does not end"
        time.sleep(0.01)
    return scraped(host)


def scraped(host: PeerHost) -> dict[str, float]:
    url = f"http://{host.metrics_address}/metrics"
    with urllib.request.urlopen(url, timeout=60) as reply:
        text = reply.read().decode()
    assert "layer.weight" not in text
    lines = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    return {name.removeprefix("flwr_gossip_peer_"): float(value) for name, value in lines}


def test_dashboards_find_their_metrics_and_labels(host: PeerHost) -> None:
    outcomes = ("challenged", "dropped", "gone", "later", "left", "refused", "served")
    bounds = (0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0, "+Inf")
    assert scraped(host).keys() >= {
        *(f'fetches_total{{outcome="{outcome}"}}' for outcome in outcomes),
        *(f'wait_seconds_bucket{{le="{bound}"}}' for bound in bounds),
        *("mailbox_bytes", "mailbox_limit_bytes", "mailbox_models", "waiting_fetches"),
        *("published_bytes_total", "sent_bytes_total", "wait_seconds_count", "wait_seconds_sum"),
    }


def test_counters_and_gauges(host: PeerHost) -> None:
    with connect(host.local_address, member(host, 0, last=3)) as holder:
        holder.publish(INITIAL, MODEL, readers=[])
        holder.publish(FIRST, MODEL, readers=[1])
        with connect(host.local_address, member(host, 1)) as reader:
            assert reader.fetch([FIRST], HASTY) != []
            seen = settled(host)
    assert seen["published_bytes_total"] == 8000
    assert seen["sent_bytes_total"] == 4000
    assert seen["mailbox_bytes"] == 8000
    assert seen["mailbox_limit_bytes"] == host.info.max_bytes
    assert seen["mailbox_models"] == 2
    assert seen['round{training="t"}'] == 1
    assert seen['fetches_total{outcome="served"}'] == 1
    assert seen['fetches_total{outcome="challenged"}'] == 1
    assert seen['fetches_total{outcome="refused"}'] == 0
    assert seen["wait_seconds_count"] == 1
    assert seen["waiting_fetches"] == 0


def test_fetches_without_a_model(host: PeerHost, log: pytest.LogCaptureFixture) -> None:
    log.set_level("DEBUG", "flwr")
    holder = connect(host.local_address, member(host, 0, last=3))
    holder.close("the disk is full")
    with connect(host.local_address, member(host, 1)) as reader:
        reader.fetch([FIRST], HASTY)
    seen = settled(host)
    assert seen['fetches_total{outcome="gone"}'] == 1
    assert seen['fetches_total{outcome="served"}'] == 0
    [line] = [line for line in log.messages if line.startswith("gossip peer: ")]
    assert line.startswith("gossip peer: gone training=t key=")
    assert line.endswith("segment=s round=1 slot=0 node=0 requester=1: the disk is full")
    assert not any(record.levelname == "WARNING" for record in log.records)


def test_the_number_of_labels_is_bounded(host: PeerHost) -> None:
    for number in range(MAX_TRAININGS + 5):
        host.mailbox.open(f"training-{number:02}", b"k" * 32)
    rounds = [name for name in scraped(host) if name.startswith("round{")]
    assert len(rounds) == MAX_TRAININGS
    assert f'round{{training="training-{MAX_TRAININGS + 4}"}}' in rounds


def test_without_the_option_there_is_no_metrics_server() -> None:
    pytest.importorskip("prometheus_client")
    for options in ({}, {"metrics": "0"}):
        # Threads of earlier tests may end at any time, so count only the new ones.
        before = set(threading.enumerate())
        with PeerHost(**options) as host:  # type: ignore[arg-type]
            started = set(threading.enumerate()) - before
            assert bool(host.metrics_address) == bool(options)
            assert sum("serve_forever" in thread.name for thread in started) == len(options)


def test_the_metrics_server_ends_with_the_peer(host: PeerHost) -> None:
    name, port = host.metrics_address.split(":")
    assert name == "127.0.0.1"
    host.stop()
    with pytest.raises(OSError):
        socket.create_connection((name, int(port)), timeout=1)


def test_an_address_that_is_taken(host: PeerHost) -> None:
    with pytest.raises(PeerError, match=r"metrics is .* Address already in use"):
        PeerHost(metrics=host.metrics_address).start()
    with pytest.raises(ValueError, match=r"metrics must be HOST:PORT.*got 'x'"):
        PeerHost(metrics="x")


def test_without_the_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "prometheus_client", None)
    with pytest.raises(PeerError, match=r"pip install 'flwr-gossip\[metrics\]'"):
        PeerHost(metrics="0")
