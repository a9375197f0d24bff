"""A masked run checks before round 1 that each peer has room for its models."""

import re

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip import gossip_mod, serverless
from flwr_gossip.server_free.errors import RosterError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.tools.cli.flags import parse_size
from support.apps import over_grpc, play, shifting_app
from support.secure_sites import tls_peers

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, ROUNDS = 4, 12
MODEL = [np.random.default_rng(seed).standard_normal(62_500, np.float32) for seed in range(4)]
MODEL_BYTES = 10**6


def train(strategy, folder, max_bytes, app=None, **options):
    options = {"evaluate_fn": lambda *_: None, **options}
    with tls_peers(NODES, folder, max_bytes=max_bytes) as hosts:
        grid, app = over_grpc(hosts), app or shifting_app()
        return play(strategy, app, NODES, ROUNDS, ArrayRecord(MODEL), grid=grid, **options)


@pytest.mark.parametrize(("machine", "limit"), [(2 << 30, 4 << 30), (64 << 30, 32 << 30)])
def test_the_default_limit_follows_from_the_machine(machine, limit, monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.peers.server.host.machine_bytes", lambda: machine)
    assert PeerHost().info.max_bytes == limit


@pytest.mark.parametrize("secure", [None, True])
def test_the_error_names_the_site_the_flag_and_the_size(secure, tmp_path):
    app = shifting_app(lambda node, round: pytest.fail("a site has trained"))
    text = r"7 models of 1 MB, but the limit is 6 MB at partition-id 1\. .* join --max-memory=8MB"
    with pytest.raises(RosterError, match=text):
        strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="", secure=secure)
        train(strategy, tmp_path, lambda node: (6 if node == 1 else 7) * MODEL_BYTES, app=app)


@pytest.mark.parametrize("kind", [FedAvg, FedAdam])
@pytest.mark.parametrize(
    "sampling",
    [{}, {"fraction_train": 0.75, "fraction_evaluate": 0.0}, {"fraction_train": 0.5}],
    ids=["all", "some", "some train and all evaluate"],
)
def test_the_size_that_the_error_names_is_enough(kind, sampling, tmp_path):
    app = shifting_app()

    @app.evaluate()
    def evaluate(message, context):
        metrics = MetricRecord({"num-examples": 1, "loss": 0.0})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    def strategy():
        return serverless(kind(**sampling), folder="", checkpoint=tmp_path / "saved")

    with pytest.raises(RosterError) as caught:
        train(strategy(), tmp_path, MODEL_BYTES, app)
    size = parse_size(re.search(r"--max-memory=(\w+)", str(caught.value))[1], "size")
    result = train(strategy(), tmp_path, size, app)
    assert not (result.failures or result.missing_models or result.secure_sums)


def test_a_site_that_joins_later_is_ignored_if_it_lacks_the_room(tmp_path, caplog):
    rounds = []

    class Growing(InProcessGrid):
        def get_node_ids(self):
            return list(super().get_node_ids())[: NODES if rounds else NODES - 1]

    def max_bytes(node):
        return (6 if node == NODES - 1 else 9) * MODEL_BYTES

    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="", join_timeout=5.0)
    result = train(
        strategy, tmp_path, max_bytes, grid_type=Growing, evaluate_fn=lambda t, _: rounds.append(t)
    )
    assert result.plan.num_nodes == NODES - 1
    assert re.search(r"Ignored partition-id 3 .* join --max-memory=8MB", caplog.text)


def test_the_room_is_checked_again_if_the_model_grows(tmp_path):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def widen(message, context):
        arrays = ArrayRecord([np.resize(array, 250_000) for array in MODEL])
        content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
        return Message(content, reply_to=message)

    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="")
    with pytest.raises(RosterError, match="7 models of 4 MB"):
        train(strategy, tmp_path, 20 * MODEL_BYTES, app=app)


def test_a_run_without_masks_may_have_less_room(tmp_path):
    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder="", secure=False)
    assert not train(strategy, tmp_path, int(6.9 * MODEL_BYTES)).failures
