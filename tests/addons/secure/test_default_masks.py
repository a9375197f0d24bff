"""``serverless(strategy)`` on real peers with TLS, where it masks the updates by default."""

from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import RecordDict
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.protocol import Step
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import OWN_KINDS
from flwr_gossip.strategies import serverless
from support.apps import Calls, deployed, initial, local_update, play, quadratic_app, to_vector
from support.secure_sites import fedavg
from support.secure_stage import Death, dying

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 4
ALL = range(NODES)


class Directed(FedAvg):
    """FedAvg, but the ServerApp has to run every round."""

    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


both_kinds = pytest.mark.parametrize("kind", [FedAvg, Directed])


def masked(kind, **options):
    return serverless(kind(), **{"folder": "", **options})


def assert_model(result, members_by_round):
    np.testing.assert_allclose(to_vector(result.arrays), fedavg(members_by_round), atol=1e-9)


def simulated(strategy, nodes, rounds, **app):
    return play(strategy, quadratic_app(**app), nodes, rounds, initial("float64"))


def assert_same_bits(one, other):
    assert to_vector(one.arrays).tobytes() == to_vector(other.arrays).tobytes()


def failing(*trainings):
    def before_train(node, round):
        if (node, round) in trainings:
            raise ValueError("no data")

    return before_train


@both_kinds
@pytest.mark.parametrize("codec", ["none", "update:int8"])
def test_a_simulation_has_the_bits_of_a_deployment(hosts, kind, codec):
    result = deployed(masked(kind, codec=codec), hosts, None, 3)
    assert_same_bits(result, simulated(masked(kind, codec=codec), NODES, 3))
    if codec == "none":
        assert_model(result, [ALL] * 3)


@both_kinds
def test_a_failed_training_is_left_out(hosts, kind):
    app = {"before_train": failing((1, 2))}
    result = deployed(masked(kind), hosts, None, 3, **app)
    assert_model(result, [ALL, (0, 2, 3), ALL])
    assert_same_bits(result, simulated(masked(kind), NODES, 3, **app))


@both_kinds
@pytest.mark.parametrize(
    ("purpose", "step"),
    [
        (Purpose.SURVEY, Step.RELEASE),
        *((Purpose.UPDATE, step) for step in (Step.PARTS, Step.SUMS, Step.ACK, Step.RELEASE)),
    ],
)
def test_the_others_finish_the_round_if_a_site_dies_in_a_sum(hosts, kind, purpose, step):
    with dying([Death(1, 2, purpose, step, has_sent=False)], hosts) as pending:
        result = deployed(masked(kind), hosts, None, 2)
    assert not pending
    found = to_vector(result.arrays)
    assert any(np.allclose(found, fedavg([ALL, last]), atol=1e-9) for last in (ALL, (0, 2, 3)))


@both_kinds
def test_a_run_without_masks_is_resumed_with_them_but_not_the_reverse(hosts, kind, tmp_path):
    deployed(masked(kind, secure=False, checkpoint=tmp_path), hosts, None, 1)
    deployed(masked(kind, resume=tmp_path), hosts, None, 2)
    with pytest.raises(CheckpointError, match="has masked its updates"):
        deployed(masked(kind, secure=False, resume=tmp_path), hosts, None, 3)
    assert_model(deployed(masked(kind, resume=tmp_path), hosts, None, 3), [ALL] * 3)


@pytest.mark.parametrize(
    ("kind", "secure"), [(FedAvg, None), (FedAvgM, None), (Directed, None), (Directed, False)]
)
def test_no_peer_serves_a_trained_model(hosts, kind, secure):
    served, put, calls = [], Mailbox.put, Calls()

    def note(mailbox, training, id, model, *arguments, **options):
        if id.kind not in OWN_KINDS:
            served.extend(array.tobytes() for array in model.decoded().values())
        return put(mailbox, training, id, model, *arguments, **options)

    with patch.object(Mailbox, "put", note):
        deployed(masked(kind, secure=secure), hosts, calls, 2, before_train=failing((1, 2)))
    for (node, round), given in calls.given.items():
        first_number = local_update(given, node, round)[0].tobytes()
        assert (first_number in b"".join(served)) == (secure is False)


class Clusters(FedAvg):
    """Keeps a model for each parity of the partition, and drops a reply from the global mean."""

    def configure_train(self, server_round, arrays, config, grid):
        messages = list(super().configure_train(server_round, arrays, config, grid))
        for message in messages if server_round > 1 else ():
            model = self.models[self.cluster_of[message.metadata.dst_node_id]]
            message.content = RecordDict({"arrays": model, "config": config})
        return messages

    def aggregate_train(self, server_round, replies):
        replies = sorted(replies, key=lambda reply: reply.content["metrics"]["num-examples"])
        self.cluster_of = {one.metadata.src_node_id: n % 2 for n, one in enumerate(replies)}
        mean_of = super().aggregate_train
        self.models = [mean_of(server_round, replies[cluster::2])[0] for cluster in (0, 1)]
        return mean_of(server_round, replies[1:])


def test_a_strategy_may_take_several_means_and_drop_replies(hosts):
    result = deployed(masked(Clusters), hosts, None, 2)
    expected = simulated(Clusters(), NODES, 2)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-9)
    assert_same_bits(result, simulated(masked(Clusters), NODES, 2))
