"""A server's link gives the times of the plain ``Flows``, with far fewer updates."""

from __future__ import annotations

from math import inf
from unittest.mock import patch

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.mean_steps import SERVER, Move
from flwr_gossip.server_free.simulation import LogNormal, Network, OnOff
from flwr_gossip.server_free.simulation.network.jobs import Flows
from flwr_gossip.server_free.simulation.network.server_clock import RoundTrip, ServerClock
from flwr_gossip.server_free.simulation.network.transfer_clock import TransferClock


def play(network, nodes, flows=None):
    """Return the end, the failure and the bytes of each exchange; two waves of them overlap."""
    found = {}

    def ended(one):
        found[one.id] = clock.now, one.failure, sum(part.sent for part in one.transfers)

    clock = ServerClock(network, nodes, inf, ended)
    clock.flows = flows or clock.flows
    sizes = np.random.default_rng(0).integers(10**6, 10**7, nodes).tolist()
    for wave in range(2):
        clock.send([RoundTrip(f"{wave}-{i}", i, size, True, size) for i, size in enumerate(sizes)])
        clock.run_until(clock.now + 3)
    clock.run_until(inf, lambda: len(found) == 2 * nodes)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("rate", [None, 1e6, 3e7, 1e8])
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"availability": OnOff(20, 8), "loss_probability": 0.1, "message_s": 2},
        {"upload_bytes_per_s": inf, "download_bytes_per_s": 2e6},
    ],
)
def test_the_times_are_those_of_plain_flows(rate, more):
    network = Network.home(server_bytes_per_s=rate, compute_s=LogNormal(1, 0.5), **more)
    fast, plain = play(network, 30), play(network, 30, Flows())
    for key, (seconds, failure, sent) in plain.items():
        assert fast[key] == (pytest.approx(seconds, rel=1e-9), failure, pytest.approx(sent, abs=2))


@pytest.mark.slow
def test_the_work_is_linear_in_the_nodes():
    network = Network.home(server_bytes_per_s=125e6)
    with patch.object(Flows, "_update_left", autospec=True, side_effect=Flows._update_left) as spy:
        play(network, 200)
    assert spy.call_count < 10 * 4 * 200  # for each of four transfers; plain flows need over 200


@pytest.mark.parametrize("availability", [None, OnOff(20, 8)])
def test_transfers_between_devices_share_their_lines_with_those_of_the_server(availability):
    network = Network.home(server_bytes_per_s=5e6, availability=availability)
    pairs = [(SERVER, n) for n in range(8)] + [(n, SERVER) for n in range(8)]
    pairs += [(n, (n + step) % 8) for n in range(8) for step in (1, 3)]
    moves = [Move(*pair, 10**6 * (1 + place % 7)) for place, pair in enumerate(pairs)]

    def ends(flows=None):
        clock = TransferClock(network, 8, lambda _: None)
        clock.flows = flows or clock.flows
        return {move: one.since for move, one in clock.move_all(moves, 1).items()}

    assert ends() == pytest.approx(ends(Flows()))
