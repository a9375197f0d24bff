"""A small version of ``benchmarks/converted.py``."""

import numpy as np
import pytest
from safetensors.numpy import load_file

import converted
from flwr_gossip.server_free.runs import MODEL


@pytest.mark.slow
def test_a_short_weighted_run_has_fedavgs_model_and_relieves_the_server(tmp_path):
    config = {"data": converted.write_data(tmp_path), "num-server-rounds": 2, "learning-rate": 0.01}
    fedavg, gossip = (
        converted.simulate(converted.prepare(method, tmp_path), 4, config)
        for method in (converted.FEDAVG_ALL, converted.WEIGHTED)
    )
    model = load_file(gossip.folder / MODEL)
    for name, expected in load_file(fedavg.folder / MODEL).items():
        np.testing.assert_allclose(model[name], expected, atol=1e-3)
    assert converted.accuracies([gossip]) == pytest.approx(converted.accuracies([fedavg]), abs=0.5)
    assert converted.megabytes([gossip])[1] < converted.megabytes([fedavg])[1] / 2
