"""A sum under the default masks needs a majority of the round's sites, not of the survey's."""

from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from msgspec.structs import replace

from flwr_gossip.addons.secure.client.means import Lack, MaskedMeans
from flwr_gossip.addons.secure.client.transport import Transport
from flwr_gossip.addons.secure.messages import Pass, SumMessage
from flwr_gossip.addons.secure.protocol import Member
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.strategies import serverless
from support.apps import deployed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 5


def test_a_member_that_excludes_others_twice_is_not_left_alone_with_one(hosts):
    own_hello = Member._own_hello

    def excluding(member):
        hello, planned = own_hello(member), sorted(member.params.planned)
        if member.node or member.attempt or len(planned) < 3:
            return hello
        return replace(hello, excluded=tuple(planned[len(planned) // 2 + 1 :]))

    lost = pytest.raises(NoNodesLeft, match=r"every masked sum was lost.* only 2 of 3 nodes")
    with patch.object(Member, "_own_hello", excluding), lost:
        deployed(serverless(FedAvg(), folder=""), hosts, None, 1)


def test_a_roll_call_takes_one_valid_entry_from_each_node():
    peer_client = SimpleNamespace(context=SimpleNamespace(node=0))
    means = MaskedMeans(peer_client, None, SimpleNamespace(masks=None), Absences)
    entries = {1: [Lack.FAILED, Lack.NOTHING], 2: [], 3: [len(Lack)], 4: [Lack.UNTRAINED]}
    heard = {n: SumMessage(Pass(), (np.array(entries[n], np.uint32),)) for n in entries}
    with patch.object(Transport, "exchange", return_value=heard):
        roll = means.roll_call(1, range(NODES), own=Lack.NOTHING)
    assert roll == {0: Lack.NOTHING, 1: Lack.FAILED, 4: Lack.UNTRAINED}
