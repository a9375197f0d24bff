"""A sum under the default masks needs a majority of the round's sites, not of the survey's."""

from unittest.mock import patch

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from msgspec.structs import replace

from flwr_gossip.addons.secure.protocol import Member
from flwr_gossip.strategies import serverless
from support.apps import deployed, to_vector
from support.secure_sites import fedavg

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 5


def test_a_member_that_excludes_others_twice_is_not_left_alone_with_one(hosts):
    own_hello = Member._own_hello

    def excluding(member):
        hello, planned = own_hello(member), sorted(member.params.planned)
        if member.node or member.attempt or len(planned) < 3:
            return hello
        return replace(hello, excluded=tuple(planned[len(planned) // 2 + 1 :]))

    with patch.object(Member, "_own_hello", excluding):
        result = deployed(serverless(FedAvg(), folder=""), hosts, None, 1)
    np.testing.assert_array_equal(to_vector(result.arrays), fedavg([()]))
    assert result.secure_sums[1].lost
