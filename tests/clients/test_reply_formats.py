"""Replies in another precision or format than the initial model."""

import gzip
from functools import partial

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.client import Client, ClientApp, NumPyClient
from flwr.common import Code, FitRes, Parameters, Status, ndarrays_to_parameters
from flwr.server.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, gossip_mod, serverless
from flwr_gossip.server_free.errors import GossipError

FEDAVG = partial(FedAvg, fraction_evaluate=0.0)
GOSSIP = partial(Gossip, fraction_evaluate=0.0, folder="")


def run(strategy, client, initial):
    app = ClientApp(lambda context: client.to_client(), mods=[gossip_mod])
    with InProcessGrid(app, 3) as grid:
        return strategy.start(grid, initial, 2)


@pytest.mark.parametrize(
    ("make", "given", "returned", "kept"),
    [
        (GOSSIP, "float16", "float32", "float32"),
        (lambda: serverless(FEDAVG(), folder=""), "float16", "float64", "float64"),
        (lambda: serverless(FEDAVG(), folder=""), "float32", "float64", "float64"),
        (GOSSIP, "float16", "float16", "float16"),
        (GOSSIP, "float32", "float16", "float32"),
        (GOSSIP, "float32", "float64", "float32"),
    ],
)
def test_the_model_gets_the_precision_that_the_replies_need(make, given, returned, kept):
    class Training(NumPyClient):
        def fit(self, parameters, config):
            return [one.astype(returned) + 0.1 for one in parameters], 1, {}

    result = run(make(), Training(), ArrayRecord([np.ones(2, given)] * 2))
    for array in result.arrays.to_numpy_ndarrays():
        assert array.dtype == kept
        assert array == pytest.approx(1.2, abs=2e-3)


@pytest.mark.parametrize("data", [b'{"trees": []}', gzip.compress(b"weights", mtime=0), b""])
def test_a_first_model_with_own_bytes_is_refused(data):
    project = FEDAVG(initial_parameters=Parameters([data], "own"))
    with pytest.raises(GossipError, match=r"Parameters have .* only numpy arrays"):
        run(serverless(project, folder=""), NumPyClient(), None)


def test_a_reply_with_own_bytes_is_refused():
    class Trees(Client):
        def fit(self, ins):
            return FitRes(Status(Code.OK, ""), Parameters([b"[]"], "numpy.ndarray"), 1, {})

    project = FEDAVG(initial_parameters=ndarrays_to_parameters([np.zeros(2)]))
    with pytest.raises(GossipError, match="only numpy arrays"):
        run(serverless(project, folder=""), Trees(), None)
