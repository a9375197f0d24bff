"""What a strategy may do without masks, it may also do with them, on real peers."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip import serverless
from flwr_gossip.server_free.peers.server.host import PeerHost
from support.apps import Calls, deployed, initial, play, quadratic_app, to_vector
from support.secure_sites import fedavg
from support.stateful_sites import Killed, Sites, deployed_sites, mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, ROUNDS = 6, 4


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("rounds_per_message", [1, ROUNDS])
def test_a_seeded_sample_is_kept(hosts, rounds_per_message):
    def strategy(**options):
        return serverless(FedAvg(fraction_train=0.5), folder="", seed=1, **options)

    calls, unmasked = Calls(), Calls()
    result = deployed(strategy(rounds_per_message=rounds_per_message), hosts, calls, ROUNDS)
    play(strategy(secure=False), quadratic_app(unmasked), NODES, ROUNDS, initial("float64"))
    assert sorted(calls.trained) == sorted(unmasked.trained)
    members = [[n for n, t in calls.trained if t == round] for round in range(1, ROUNDS + 1)]
    np.testing.assert_allclose(to_vector(result.arrays), fedavg(members), atol=1e-9)


def test_an_adaptive_optimizer_is_resumed_with_an_update_codec(hosts, tmp_path):
    def strategy(**options):
        return serverless(FedAdam(), folder="", codec="update:int8", **options)

    deployed(strategy(checkpoint=tmp_path), hosts, None, 2)
    resumed = deployed(strategy(resume=tmp_path), hosts, None, ROUNDS)
    unbroken = play(strategy(), quadratic_app(), NODES, ROUNDS, initial("float64"))
    assert resumed.digest == unbroken.digest


@pytest.mark.parametrize("has_lost_store", [False, True])
def test_sites_with_a_state_are_resumed_after_a_kill(has_lost_store, tmp_path, caplog):
    """The others have the mean, so even the site with most examples may lose its models."""

    def strategy(**options):
        return serverless(Directed(), folder="", **options)

    with deployed_sites(4, own_key=True, examples=lambda node: 88 if node == 2 else 4) as sites:
        expected = Sites(4, examples=sites.examples).start(strategy(), 2)
        with mortal(lambda step: step == "before line segment 2"), pytest.raises(Killed):
            sites.start(strategy(checkpoint=tmp_path), 2)
        with PeerHost(own_key=True) as empty:
            sites.hosts[2] = empty if has_lost_store else sites.hosts[2]
            result = sites.start(strategy(resume=tmp_path), 2)
    assert not (result.failures or result.missing_models)
    # The loss only depends on the model from which the sites have trained.
    assert result.train_metrics_clientapp[2] == expected.train_metrics_clientapp[2]
    assert ("has lost what its client had saved" in caplog.text) == has_lost_store
    assert result.digest == expected.digest  # the stored sum has the lost update
