"""Under the default masks, all sites wait for the slowest one, which can still be told apart.

No test waits: a slow training or transfer only adds to the time that is read.
"""

import logging
import threading
import time
from contextlib import nullcontext
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import serverless
from flwr_gossip.addons.privacy.client import noise
from flwr_gossip.addons.secure.client.means import MaskedMeans
from flwr_gossip.clients import one_round, steps
from flwr_gossip.clients.user import adapters
from flwr_gossip.server_free.arrays.speeds import MIN_STREAMED_BYTES
from flwr_gossip.server_free.peers.client.fetch import TrafficMeter
from flwr_gossip.strategies.nodes import health
from flwr_gossip.strategies.records import run_log
from support.apps import by_flower, deployed, over_grpc, play, shifting_app

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, ROUNDS = 3, 5
SLOW_NODE, SLOW_S = 1, 3600.0


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


@pytest.fixture
def statuses(monkeypatch):
    """Return the latest status of each site, as ``flwr-gossip sites`` reads it."""
    latest = {}
    monkeypatch.setattr(health, "_REVIEW_INTERVAL_S", 0.0)
    monkeypatch.setattr(health, "note_status", lambda id, **status: latest.update({id: status}))
    return latest.values()


@pytest.fixture
def slow_training(monkeypatch):
    """Return a ``before_train`` that delays one site, for which the others wait in their sum."""
    thread, roll_call = threading.local(), MaskedMeans.roll_call

    def now():
        return time.monotonic() + getattr(thread, "delay_s", 0.0)

    def delay(applies):
        thread.delay_s = getattr(thread, "delay_s", 0.0) + SLOW_S * applies

    def waiting_roll_call(means, *arguments):
        delay(means.peer_client.context.node != SLOW_NODE)
        return roll_call(means, *arguments)

    for module in (adapters, noise, one_round, steps):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=now, perf_counter=now))
    monkeypatch.setattr(MaskedMeans, "roll_call", waiting_roll_call)
    return lambda node, round: delay(node == SLOW_NODE)


@pytest.mark.parametrize("carrier", [nullcontext, by_flower], ids=["leases", "messages"])
def test_only_the_slow_site_counts_as_slow(hosts, carrier, slow_training, statuses, caplog):
    caplog.set_level(logging.INFO, "flwr")
    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="", rounds_per_message=ROUNDS)
    with carrier():
        deployed(strategy, hosts, None, ROUNDS, before_train=slow_training)
    assert sorted(round(status["update_s"] / SLOW_S) for status in statuses) == [0, 0, 1]
    assert sum(status["is_slow"] for status in statuses) == 1
    assert f"Slow site: node {SLOW_NODE} needs 1 h" in caplog.text


def test_the_remaining_time_includes_the_wait(hosts, monkeypatch, caplog):
    trained = []

    def before_train(node, round):
        trained.extend([round] * (node == SLOW_NODE))

    caplog.set_level(logging.INFO, "flwr")
    monkeypatch.setattr(run_log, "time", SimpleNamespace(monotonic=lambda: 30.0 * len(trained)))
    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="", rounds_per_message=1)
    deployed(strategy, hosts, None, ROUNDS, before_train=before_train)
    assert "About 1 min left for 2 rounds, at 30 s per round." in caplog.messages


@pytest.fixture
def slow_link(monkeypatch):
    """Delay the large messages of one site, and return a model that has such messages."""
    add_model = TrafficMeter.add_model

    def add_slowly(meter, id, nbytes, seconds, is_relayed):
        if seconds is not None and id.node == SLOW_NODE and nbytes >= MIN_STREAMED_BYTES:
            seconds += SLOW_S
        add_model(meter, id, nbytes, seconds, is_relayed)

    monkeypatch.setattr(TrafficMeter, "add_model", add_slowly)
    return ArrayRecord([np.linspace(1, 2, NODES * MIN_STREAMED_BYTES // 4)])


@pytest.mark.parametrize("kind", [FedAvg, Directed])
def test_the_short_messages_of_a_sum_do_not_hide_a_slow_link(hosts, kind, statuses, slow_link):
    strategy = serverless(kind(fraction_evaluate=0.0), folder="")
    play(strategy, shifting_app(), NODES, 3, slow_link, grid=over_grpc(hosts))
    (link,) = [status["slowest_link"] for status in statuses if status["slowest_link"]]
    # In a round, a site gets a masked part and the sum of a part from each other site.
    assert link.seconds == pytest.approx(2 * SLOW_S, rel=0.1)


@pytest.mark.parametrize("kind", [FedAvg, Directed])
def test_a_slow_sum_leads_to_the_advice_on_a_codec(hosts, kind, slow_link, caplog):
    caplog.set_level(logging.INFO, "flwr")
    strategy = serverless(kind(fraction_evaluate=0.0), folder="", rounds_per_message=1)
    play(strategy, shifting_app(), NODES, 3, slow_link, grid=over_grpc(hosts))
    assert caplog.text.count('codec="update:int4" would be faster') == 1
