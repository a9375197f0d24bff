"""A resumed run does not add the updates of a masked sum again, perhaps without one of them."""

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.strategies import serverless
from support.stateful_sites import Killed, deployed_sites, mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]


class Directed(FedAvg):
    def configure_train(self, *arguments):
        return super().configure_train(*arguments)


def test_a_training_that_was_in_a_sum_is_not_added_again(tmp_path):
    with deployed_sites(4, own_key=True) as sites:
        with mortal(lambda step: step == "after tasks 1"), pytest.raises(Killed):
            sites.start(serverless(Directed(), checkpoint=tmp_path), 1)
        sites.start(serverless(Directed(), resume=tmp_path), 1)
    assert sites.twice() == [(node, 1) for node in range(4)]
