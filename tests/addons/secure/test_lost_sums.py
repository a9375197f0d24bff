"""A lost sum under the default masks leaves the model as it was, or stops the run."""

from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.secure.client.transport import Purpose, Transport
from flwr_gossip.addons.secure.protocol import Skipped
from flwr_gossip.server_free.errors import NoNodesLeft, PeerError
from flwr_gossip.strategies import serverless
from support.apps import deployed, local_update, to_record, to_vector
from support.secure_sites import fedavg, tls_peers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 3
ALL = range(NODES)
CAUSE = "needs a mean of round 2, but its masked sum was lost for nodes .*: the releases were lost"


@contextmanager
def losing_sums(*rounds):
    take_part = Transport.run

    def take_part_in_vain(transport, member, before_sending):
        end = take_part(transport, member, before_sending)
        is_lost = transport.round in rounds and transport.purpose == Purpose.UPDATE
        return Skipped("the releases were lost") if is_lost else end

    with patch.object(Transport, "run", take_part_in_vain):
        yield


def change(z, node, round):
    return local_update(z, node, round) - z


def added(model, step):
    return to_record(to_vector(model) + to_vector(step), "float64")


class OwnChoice(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        return super().configure_train(server_round, arrays, config, grid)


class OwnMean(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


class AddsChanges(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        self.model = arrays
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        step, metrics = super().aggregate_train(server_round, replies)
        return added(self.model, step), metrics


class AddsChangesLater(OwnMean):
    """Flower's loop carries the mean change, and the strategy has the model."""

    def configure_train(self, server_round, arrays, config, grid):
        self.model = added(self.model, arrays) if server_round > 1 else arrays
        return super().configure_train(server_round, self.model, config, grid)


@pytest.mark.parametrize("kind", [FedAvg, OwnChoice, OwnMean])
@pytest.mark.parametrize("round", [1, 2, 3])
def test_the_model_stays_as_it_was(hosts, kind, round, tmp_path):
    options = {"checkpoint": tmp_path} if round == 2 else {}
    with losing_sums(round):
        result = deployed(serverless(kind(), folder="", **options), hosts, None, 3)
    members = [() if other == round else ALL for other in (1, 2, 3)]
    np.testing.assert_allclose(to_vector(result.arrays), fedavg(members), atol=1e-9)
    assert result.secure_sums[round].lost == tuple(ALL)


@pytest.mark.parametrize("kind", [FedAvg, OwnChoice, OwnMean])
@pytest.mark.parametrize("rounds", [1, 3])
def test_a_run_that_loses_every_sum_is_an_error_and_no_site_saves_a_model(kind, rounds, tmp_path):
    models = tmp_path / "models"
    with (
        tls_peers(NODES, tmp_path, save_models=lambda node: models / str(node)) as hosts,
        losing_sums(1, 2, 3),
        pytest.raises(NoNodesLeft, match=r"every masked sum was lost.*the releases were lost"),
    ):
        deployed(serverless(kind(), folder=""), hosts, None, rounds)
    assert not list(models.rglob("*.safetensors"))


def test_a_strategy_that_computes_with_the_mean_stops_and_can_be_resumed(hosts, tmp_path):
    strategy = serverless(AddsChanges(), folder="", checkpoint=tmp_path)
    with losing_sums(2), pytest.raises(PeerError, match=f"{CAUSE}.\nTo go on after round 1"):
        deployed(strategy, hosts, None, 3, update=change)

    strategy = serverless(AddsChanges(), folder="", resume=tmp_path)
    result = deployed(strategy, hosts, None, 3, update=change)
    np.testing.assert_allclose(to_vector(result.arrays), fedavg([ALL] * 3), atol=1e-9)


def test_a_change_that_flowers_loop_passes_on_is_not_replaced_by_a_model(hosts):
    strategy = serverless(AddsChangesLater(fraction_evaluate=0.0), folder="")
    with losing_sums(2), pytest.raises(PeerError, match=CAUSE):
        deployed(strategy, hosts, None, 3, update=change)
