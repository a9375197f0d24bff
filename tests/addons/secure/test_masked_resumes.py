"""A run that ends in a masked sum is resumed without losing that round."""

import threading
from unittest.mock import patch

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.secure.client.means import MaskedMeans
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.strategies import serverless
from support.apps import Crash, to_vector
from support.stateful_sites import Killed, Sites, deployed_sites, mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]


def examples(node):
    return node  # so the first site has none


def test_a_round_that_only_a_site_without_a_term_has_finished_is_not_lost(tmp_path):
    mean, publish, has_finished = MaskedMeans.mean, Exchange.publish_failure, threading.Event()

    def note(exchange, slot, round, *rest):
        publish(exchange, slot, round, *rest)
        if round == 2:
            has_finished.set()

    def die_in_sum(means, round, *rest):
        if round < 2:
            return mean(means, round, *rest)
        assert has_finished.wait(100)
        is_dead.set()
        raise Crash("the machine is off")

    with deployed_sites(4, own_key=True, examples=examples) as sites:
        with (
            patch.object(Exchange, "publish_failure", note),
            patch.object(MaskedMeans, "mean", die_in_sum),
            mortal(lambda _: False) as is_dead,
            pytest.raises(Killed),
        ):
            sites.start(serverless(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path), 2)
        result = sites.start(serverless(FedAvg(fraction_evaluate=0.0), resume=tmp_path), 2)
    expected = Sites(4, examples=examples).start(serverless(FedAvg(fraction_evaluate=0.0)), 2)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-9)
